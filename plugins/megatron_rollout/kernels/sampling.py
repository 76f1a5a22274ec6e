"""Triton kernels that sample one token per row of logits and compute its logprob. They are safe in CUDA graphs."""

from __future__ import annotations

import torch
import triton
import triton.language as tl

from megatron_rollout.kernels.logprobs import VOCAB_CHUNK

# This is inverse-transform sampling in one pass over the logits. The first kernel reduces each chunk of a row to its
# maximum, sum of exponentials and argmax. The second finds the chunk in which the CDF crosses the row's uniform draw,
# and searches only that chunk. With Gumbel noise, the first kernel finds each chunk's winner, and the second the best.
# That noise takes two logarithms per token. As an option, the first kernel therefore only bounds each chunk's noisy logits
# from above, and `_draw_gumbel` draws the noise of the chunks that can hold the winner, mostly one.


@triton.jit
def _mix(x):
    """Apply the splitmix64 finalizer to a uint64."""
    x = (x ^ (x >> 30)) * tl.full([], 0xBF58476D1CE4E5B9, tl.uint64)
    x = (x ^ (x >> 27)) * tl.full([], 0x94D049BB133111EB, tl.uint64)
    return x ^ (x >> 31)


@triton.jit
def _random_bits(seed, index):
    return _mix(seed.to(tl.uint64) + index.to(tl.uint64) * tl.full([], 0x9E3779B97F4A7C15, tl.uint64))


@triton.jit
def _gumbel(bits):
    u = tl.minimum(((bits >> 24).to(tl.int64).to(tl.float32) + 0.5) / 1099511627776.0, 16777215.0 / 16777216.0)
    return -tl.log(tl.where(u < 0.03, u * (1 + u * (0.5 + u * (1 / 3 + u * 0.25))), -tl.log(1 - u)))


@triton.jit
def _gumbel_bound(bits):
    """Return a cheap upper bound on the Gumbel noise `_gumbel(bits)`. The bound is tight where the noise is large.

    The noise is below -log(u), and the bits of a float, read as an integer, are a lower bound on its scaled logarithm.
    """
    scaled_u = (bits >> 33).to(tl.int32).to(tl.float32)  # This is u * 2^31, rounded down.
    return (158 * 0.693147181 + 0.001) - scaled_u.to(tl.int32, bitcast=True).to(tl.float32) * (0.693147181 / 8388608)


@triton.jit
def token_noise(seed, drawn, tokens):
    """Return the Gumbel noise of `tokens` for a request that has `drawn` tokens already."""
    return _gumbel(_random_bits(_random_bits(seed, drawn), tokens))


@triton.jit
def _scaled(LOGITS, row, column, row_stride, temperature, VOCAB: tl.constexpr):
    x = tl.load(LOGITS + row * row_stride + column, mask=column < VOCAB, other=-float("inf")).to(tl.float32)
    return tl.div_rn(x, temperature)


@triton.jit
def _reduce_chunks(
    LOGITS, SLOT, TEMPERATURE, GREEDY, SEED, DRAW, AHEAD, LARGEST, TOTAL, PLACE, NOISY, BOUND, row_stride,
    VOCAB: tl.constexpr, CHUNK: tl.constexpr, CHUNKS: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    chunk = tl.program_id(1)
    slot = tl.load(SLOT + row)
    temperature = tl.load(TEMPERATURE + slot)
    column = chunk * CHUNK + tl.arange(0, CHUNK)
    x = _scaled(LOGITS, row, column, row_stride, temperature, VOCAB)
    largest = tl.max(x, 0)
    safe = tl.where(largest == -float("inf"), 0.0, largest)
    tl.store(LARGEST + row * CHUNKS + chunk, largest)
    tl.store(TOTAL + row * CHUNKS + chunk, tl.sum(tl.exp(x - safe), 0))
    if NOISY is not None or BOUND is not None:
        drawn = tl.load(DRAW + slot)
        if AHEAD is not None:
            drawn += tl.load(AHEAD + row)
    if NOISY is not None:
        noise = token_noise(tl.load(SEED + slot), drawn, column)
        x += tl.where(tl.load(GREEDY + slot) != 0, 0.0, noise)
        tl.store(NOISY + row * CHUNKS + chunk, tl.max(x, 0))
    if BOUND is not None:
        bound = tl.max(x + _gumbel_bound(_random_bits(_random_bits(tl.load(SEED + slot), drawn), column)), 0)
        tl.store(BOUND + row * CHUNKS + chunk, tl.where(tl.load(GREEDY + slot) != 0, largest, bound))
    else:
        tl.store(PLACE + row * CHUNKS + chunk, chunk * CHUNK + tl.argmax(x, 0, tie_break_left=True))


@triton.jit
def _weights(largest, total, top):
    """Return each chunk's sum of exponentials relative to the row's largest logit `top`."""
    # A chunk without a finite logit has the total 0, or NaN, which has to reach the logprob.
    return tl.where(largest == -float("inf"), total, total * tl.exp(largest - top))


@triton.jit
def _take_draw(DRAW, AHEAD, slot, row):
    """Return the index of a row's random number. Without AHEAD, also advance the request's RNG counter."""
    drawn = tl.load(DRAW + slot)
    if AHEAD is not None:
        drawn += tl.load(AHEAD + row)
    else:
        tl.debug_barrier()  # Every warp has to read the counter first.
        tl.store(DRAW + slot, drawn + 1)
    return drawn


@triton.jit
def _store_token(LOGITS, TOKEN, LOGPROB, row, row_stride, token, temperature, top, whole, VOCAB: tl.constexpr):
    token = tl.minimum(token, VOCAB - 1)  # Among NaN, a padding column can win.
    chosen_logit = tl.div_rn(tl.load(LOGITS + row * row_stride + token).to(tl.float32), temperature)
    tl.store(TOKEN + row, token.to(tl.int64))
    tl.store(LOGPROB + row, chosen_logit - top - tl.log(whole))


@triton.jit
def _draw(
    LOGITS, SLOT, TEMPERATURE, GREEDY, SEED, DRAW, AHEAD, LARGEST, TOTAL, PLACE, NOISY, TOKEN, LOGPROB, row_stride,
    VOCAB: tl.constexpr, CHUNK: tl.constexpr, CHUNKS: tl.constexpr, CHUNKS_PAD: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    slot = tl.load(SLOT + row)
    temperature = tl.load(TEMPERATURE + slot)
    chunks = tl.arange(0, CHUNKS_PAD)
    real = chunks < CHUNKS
    largest = tl.load(LARGEST + row * CHUNKS + chunks, mask=real, other=-float("inf"))
    total = tl.load(TOTAL + row * CHUNKS + chunks, mask=real, other=0.0)
    place = tl.load(PLACE + row * CHUNKS + chunks, mask=real, other=0)
    top = tl.max(largest, 0)
    weight = _weights(largest, total, top)
    cumulative = tl.cumsum(weight, 0)
    whole = tl.sum(weight, 0)

    drawn = _take_draw(DRAW, AHEAD, slot, row)
    noise = _random_bits(tl.load(SEED + slot), drawn)
    uniform = tl.minimum((noise >> 40).to(tl.int32).to(tl.float32) + 0.5, 16777215.0) / 16777216.0
    target = uniform * whole
    # Pick the first chunk with nonzero weight whose cumulative sum exceeds the target. If rounding leaves no such
    # chunk, pick the last one with nonzero weight.
    last = tl.max(tl.where(weight > 0, chunks, 0), 0)
    chosen = tl.min(tl.where((weight > 0) & (cumulative > target), chunks, last), 0)
    rest = target - tl.sum(tl.where(chunks < chosen, weight, 0.0), 0)

    column = chosen * CHUNK + tl.arange(0, CHUNK)
    x = _scaled(LOGITS, row, column, row_stride, temperature, VOCAB)
    mass = tl.exp(x - top)
    inside = tl.cumsum(mass, 0)
    last_inside = tl.max(tl.where(mass > 0, column, 0), 0)
    # A parallel scan can rise by a rounding error at a token that top-k or top-p has removed.
    sampled = tl.min(tl.where((mass > 0) & (inside > rest), column, last_inside), 0)
    most_likely = tl.min(tl.where(largest == top, place, VOCAB - 1), 0)
    token = tl.where(tl.load(GREEDY + slot) != 0, most_likely, sampled)
    if NOISY is not None:
        noisy = tl.load(NOISY + row * CHUNKS + chunks, mask=real, other=-float("inf"))
        token = tl.min(tl.where(noisy == tl.max(noisy, 0), place, VOCAB - 1), 0)
    _store_token(LOGITS, TOKEN, LOGPROB, row, row_stride, token, temperature, top, whole, VOCAB)


@triton.jit
def _draw_gumbel(
    LOGITS, SLOT, TEMPERATURE, GREEDY, SEED, DRAW, AHEAD, LARGEST, TOTAL, BOUND, TOKEN, LOGPROB, row_stride,
    VOCAB: tl.constexpr, CHUNK: tl.constexpr, CHUNKS: tl.constexpr, CHUNKS_PAD: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    slot = tl.load(SLOT + row)
    temperature, greedy, seed = tl.load(TEMPERATURE + slot), tl.load(GREEDY + slot) != 0, tl.load(SEED + slot)
    chunks = tl.arange(0, CHUNKS_PAD)
    real = chunks < CHUNKS
    largest = tl.load(LARGEST + row * CHUNKS + chunks, mask=real, other=-float("inf"))
    total = tl.load(TOTAL + row * CHUNKS + chunks, mask=real, other=0.0)
    bound = tl.load(BOUND + row * CHUNKS + chunks, mask=real, other=-float("inf"))
    top = tl.max(largest, 0)
    whole = tl.sum(_weights(largest, total, top), 0)
    drawn = _take_draw(DRAW, AHEAD, slot, row)

    # Begin with the chunk of the highest bound, and then search all that may still reach its winner. The reductions
    # skip NaN, so all threads agree on the loop.
    chunk = tl.min(tl.where(bound == tl.max(bound, 0), chunks, CHUNKS - 1), 0)
    best, token = _winner(LOGITS, row, row_stride, chunk, temperature, greedy, seed, drawn, VOCAB, CHUNK)
    pending = real & (bound >= best) & (chunks != chunk)
    for _ in range(tl.sum(pending.to(tl.int32), 0)):
        chunk = tl.min(tl.where(pending, chunks, CHUNKS - 1), 0)
        pending &= chunks != chunk
        noisy, other = _winner(LOGITS, row, row_stride, chunk, temperature, greedy, seed, drawn, VOCAB, CHUNK)
        token = tl.where((noisy > best) | ((noisy == best) & (other < token)), other, token)
        best = tl.maximum(best, noisy)
    _store_token(LOGITS, TOKEN, LOGPROB, row, row_stride, token, temperature, top, whole, VOCAB)


@triton.jit
def _winner(LOGITS, row, row_stride, chunk, temperature, greedy, seed, drawn, VOCAB: tl.constexpr, CHUNK: tl.constexpr):
    """Return the largest logit of a vocabulary chunk after adding Gumbel noise, and the first token with that value."""
    column = chunk * CHUNK + tl.arange(0, CHUNK)
    x = _scaled(LOGITS, row, column, row_stride, temperature, VOCAB)
    x += tl.where(greedy, 0.0, token_noise(seed, drawn, column))
    largest = tl.max(x, 0)
    return largest, tl.min(tl.where(x == largest, column, VOCAB - 1), 0)


def sample(
    logits: torch.Tensor,
    slots: torch.Tensor,
    temperature: torch.Tensor,
    greedy: torch.Tensor,
    seed: torch.Tensor,
    draw: torch.Tensor,
    tokens: torch.Tensor,
    vocab_size: int,
    ahead: torch.Tensor | None = None,
    gumbel: bool = False,
    *,
    bound_noise: bool = False,
) -> torch.Tensor:
    """Sample one token per row, and return the logprobs as float32 [n].

    Args:
        logits: [n, >= vocab_size].
        slots: int64 [n], each row's index into the four per-request tables that follow.
        temperature: float32 table.
        greedy: bool table.
        seed: int64 table.
        draw: int64 table of RNG counters, which this call increments.
        tokens: [n], receives the sampled tokens.
        vocab_size: Columns beyond it are padding.
        ahead: int64 [n], added to the counters, which are then left unchanged.
        gumbel: Use the Gumbel-max trick instead of the inverse CDF.
        bound_noise: With `gumbel`, find the same tokens in fewer instructions.
    """
    n, chunks = logits.shape[0], triton.cdiv(vocab_size, VOCAB_CHUNK)
    # Triton would compile again for each alignment of these arrays, so the rows are rounded up.
    scratch = torch.empty((4, -(-n // 4) * 4, chunks), dtype=torch.float32, device=logits.device)
    # Each chunk's maximum, sum of exponentials and argmax, and its winner under Gumbel noise or a bound on that.
    largest, total, place, noisy = scratch.unbind()
    logprobs = torch.empty(n, dtype=torch.float32, device=logits.device)
    sizes = dict(VOCAB=vocab_size, CHUNK=VOCAB_CHUNK, CHUNKS=chunks, num_warps=8)
    shared = (logits, slots, temperature, greedy, seed, draw, ahead, largest, total)
    results = (tokens, logprobs, logits.stride(0))
    if gumbel and bound_noise:
        _reduce_chunks[(n, chunks)](*shared, None, None, noisy, logits.stride(0), **sizes)
        _draw_gumbel[(n,)](*shared, noisy, *results, **sizes, CHUNKS_PAD=triton.next_power_of_2(chunks))
    else:
        winners = (place.view(torch.int32), noisy if gumbel else None)
        _reduce_chunks[(n, chunks)](*shared, *winners, None, logits.stride(0), **sizes)
        _draw[(n,)](*shared, *winners, *results, **sizes, CHUNKS_PAD=triton.next_power_of_2(chunks))
    return logprobs
