"""Top-k and top-p without a sort.

A bfloat16 logit has only 65,536 possible values, so eight passes over a row find the smallest logit that is kept. Ties
at that value go to the lower token ids, as in the stable sort of the torch path.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

#: The bits of minus infinity in bfloat16, as int16.
_MINUS_INFINITY = tl.constexpr(-128)


@triton.jit
def _order(bits):
    """Map the bits of a bfloat16 to an integer key with the same order. The map is its own inverse."""
    return bits ^ ((bits >> 15) & 0x7FFF)


@triton.jit
def _value(bits):
    return (bits << 16).to(tl.float32, bitcast=True)


@triton.jit
def _load(ROW, column, VOCAB: tl.constexpr):
    # Triton 3.6 fills a vectorized int16 load wrongly if `other` is negative.
    return tl.where(column < VOCAB, tl.load(ROW + column, mask=column < VOCAB, other=0).to(tl.int32), _MINUS_INFINITY)


@triton.jit
def _search(ROW, target, top, scale, BY_MASS: tl.constexpr, VOCAB: tl.constexpr, CHUNK: tl.constexpr):
    """Find the cutoff of top-k or top-p: the largest sort key from which upward the count or mass reaches `target`.

    Return that key, and the count or mass above it.
    """
    low, step, above = tl.full([], -32768, tl.int32), tl.full([], 16384, tl.int32), tl.full([], 0.0, tl.float32)
    for _ in range(8):
        first, second, third = (
            tl.zeros([CHUNK], tl.float32),
            tl.zeros([CHUNK], tl.float32),
            tl.zeros([CHUNK], tl.float32),
        )
        for start in range(0, VOCAB, CHUNK):
            bits = _load(ROW, start + tl.arange(0, CHUNK), VOCAB)
            key = _order(bits)
            weight = tl.exp2((_value(bits) - top) * scale) if BY_MASS else 1.0
            first = tl.where(key >= low + step, first + weight, first)
            second = tl.where(key >= low + 2 * step, second + weight, second)
            third = tl.where(key >= low + 3 * step, third + weight, third)
        a, b, c = tl.sum(first, 0), tl.sum(second, 0), tl.sum(third, 0)
        above = tl.where(a < target, a, tl.where(b < target, b, tl.where(c < target, c, above)))
        low += step * tl.where(a < target, 0, tl.where(b < target, 1, tl.where(c < target, 2, 3)))
        step = step // 4
    return low, above


@triton.jit
def _truncate(
    LOGITS, OUT, LOG_TOTAL, SLOT, TEMPERATURE, TOP_K, TOP_P, row_stride, VOCAB: tl.constexpr, CHUNK: tl.constexpr
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    ROW, slot = LOGITS + row * row_stride, tl.load(SLOT + row)
    temperature, top_k, top_p = tl.load(TEMPERATURE + slot), tl.load(TOP_K + slot).to(tl.float32), tl.load(TOP_P + slot)
    scale, columns = 1.4426950408889634 / temperature, tl.arange(0, CHUNK)
    tops = tl.full([CHUNK], -float("inf"), tl.float32)
    for start in range(0, VOCAB, CHUNK):
        tops = tl.maximum(tops, _value(_load(ROW, start + columns, VOCAB)))
    top = tl.max(tops, 0)

    # Keep the keys above `edge`, and the first `ties` tokens whose key equals it.
    edge, ties = _order(tl.full([], _MINUS_INFINITY, tl.int32)), tl.full([], 0.0, tl.float32)
    if top_k > 0:
        edge, higher = _search(ROW, top_k, top, scale, False, VOCAB, CHUNK)
        ties = top_k - higher
    total, inside = tl.zeros([CHUNK], tl.float32), tl.zeros([CHUNK], tl.float32)
    for start in range(0, VOCAB, CHUNK):
        bits = _load(ROW, start + columns, VOCAB)
        weight = tl.exp2((_value(bits) - top) * scale)
        total += weight
        inside += tl.where(_order(bits) > edge, weight, 0.0)
    tl.store(LOG_TOTAL + row * 2, top)
    whole = tl.sum(total, 0)
    tl.store(LOG_TOTAL + row * 2 + 1, tl.log(whole))
    if top_p < 1:
        target = tl.maximum(top_p * (tl.sum(inside, 0) + ties * tl.exp2((_value(_order(edge)) - top) * scale)), 1e-30)
        target = tl.where(top_p < 0, tl.maximum(-top_p * whole, 1e-30), target)
        key, above = _search(ROW, target, top, scale, True, VOCAB, CHUNK)
        needed = tl.ceil((target - above) / tl.exp2((_value(_order(key)) - top) * scale))
        ties = tl.where(key > edge, needed, tl.where(key == edge, tl.minimum(ties, needed), ties))
        edge = tl.maximum(edge, key)

    for start in range(0, VOCAB, CHUNK):
        bits = _load(ROW, start + columns, VOCAB)
        tied = (_order(bits) == edge).to(tl.float32)
        kept = (_order(bits) > edge) | ((tied > 0) & (tl.cumsum(tied, 0) <= ties))
        out = tl.where(kept, bits, _MINUS_INFINITY).to(tl.int16)
        tl.store(OUT + row * VOCAB + start + columns, out, mask=start + columns < VOCAB)
        ties -= tl.sum(tied, 0)


def truncate(logits: Tensor, slots: Tensor, temperature: Tensor, top_k: Tensor, top_p: Tensor) -> tuple[Tensor, Tensor]:
    """Apply each row's top-k (0 is off) and then its top-p to bfloat16 `logits` [n, vocabulary].

    `slots` [n] indexes the three parameter tables. A negative top-p is a fraction of the whole distribution, and a
    positive one a fraction of the top-k.

    Returns:
        The logits with minus infinity for the tokens that are cut, and float32 [n, 2]: each row's largest logit, and the
        logsumexp of (logits - largest) / temperature before the cut.
    """
    out = torch.empty(logits.shape, dtype=logits.dtype, device=logits.device)
    normalizers = torch.empty((len(logits), 2), dtype=torch.float32, device=logits.device)
    _truncate[(len(logits),)](
        logits.view(torch.int16), out.view(torch.int16), normalizers, slots, temperature, top_k, top_p, logits.stride(0),
        VOCAB=logits.shape[1], CHUNK=4096, num_warps=16,
    )  # fmt: skip
    return out, normalizers
