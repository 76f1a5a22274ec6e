"""Checks at an engine's start on a GPU: that its kernels are right, and that speculative decoding fits into memory.

A wrong sampler would be silent, because it would still report the right logprobs of its tokens. So every engine compares the
kernels that choose and accept its tokens with torch, and refuses to start if they differ.
"""

from __future__ import annotations

import logging
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor

from megatron_rollout.distributed.parallel import engine_groups
from megatron_rollout.engine.recurrent_check import require_sound_recurrence
from megatron_rollout.engine.runner import ModelRunner
from megatron_rollout.engine.sampler.memory import sampling_bytes
from megatron_rollout.engine.sampler.sampler import (
    KERNELS_VARIABLE,
    RequestSampler,
    apply_top_k_top_p,
    gumbel_noise,
    uniform,
)
from megatron_rollout.engine.speculation.drafter import DRAFT_KERNELS_VARIABLE
from megatron_rollout.engine.speculation.runner import SpeculativeRunner
from megatron_rollout.runtime.device import device, on_gpu
from megatron_rollout.types import SamplingParams

logger = logging.getLogger(__name__)

DROPPED = "This server runs as with --no-rollout-drafts"
LACKS_MEMORY = "the GPU has too little memory left for speculative decoding; lower --mem-fraction-static"
_WRONG_KERNELS = (
    "the {} kernels differ from torch on this GPU, so samples would be wrong; set {}=0 in the environment of every rank "
    "to run without those kernels, and please report this"
)
_ROWS = 128
#: The reference handles so many rows at a time, to need little memory.
_ROWS_AT_ONCE = 8
_TEMPERATURES = (1.0, 0.7, 0.0, 1.5)
#: How far rounding may move a noisy logit or a cumulative probability. Float32 itself is at least ten times as precise.
_ROUNDING = 2e-4
#: The requests that test top-k and top-p. On `ranked_logits`, each top-p is at least 0.01 away from every cumulative
#: probability, so rounding cannot change which tokens are kept.
TRUNCATED_REQUESTS = (
    SamplingParams(top_k=2),
    SamplingParams(top_k=50, temperature=0.7),
    SamplingParams(top_p=0.7),
    SamplingParams(top_p=0.9, temperature=0.7),
    SamplingParams(top_p=0.55, temperature=1.5),
    SamplingParams(top_k=2, top_p=0.9),
    SamplingParams(top_k=3, top_p=0.7),
    SamplingParams(top_k=3, top_p=0.7, top_p_first=True),
)


def reason_to_drop_drafts(runner: ModelRunner) -> str:
    """Return why a warmed-up runner must turn off its default n-gram speculative decoding, or "" if it need not.

    The reason is also logged. Speculative decoding that the user has asked for always stays on. This is collective over
    the cell.
    """
    if not (on_gpu() and "speculative_algorithm" in runner.config.draft_defaults):
        return ""
    torch.cuda.empty_cache()
    needed_bytes = sampling_bytes(runner.sampler.vocab_size, runner.config)
    lacks_memory = torch.tensor([torch.cuda.mem_get_info()[0] < needed_bytes], dtype=torch.int32)
    groups = [group for group in engine_groups(runner.groups, runner.architecture.attention_dp) if group.size() > 1]
    for group in groups:
        dist.all_reduce(lacks_memory, dist.ReduceOp.MAX, group=group)
    if lacks_memory and not any(group.rank() for group in groups):
        logger.warning("%s, because %s.", DROPPED, LACKS_MEMORY)
    return LACKS_MEMORY if lacks_memory else ""


@torch.inference_mode()
def require_sound_kernels(runner: ModelRunner) -> None:
    """Raise RuntimeError unless a warmed-up runner's recurrent, sampling and verifying kernels agree with torch."""
    require_sound_recurrence(runner.forward, runner.groups.tp.size())
    if not on_gpu():
        return
    sampler, dtype = runner.sampler, runner.logits_dtype
    drafts = isinstance(runner, SpeculativeRunner)

    def samples_correctly(bound_noise: bool) -> bool:
        return samples_like_torch(sampler.vocab_size, dtype, sampler.gumbel, bound_noise=bound_noise, drafts=drafts)

    if sampler.fused and not samples_correctly(sampler.bound_noise):
        # Without the draft kernels, the ordinary sampling kernels take over, and those may have the same fault.
        ordinary_kernels_work = sampler.bound_noise and samples_correctly(False)
        variable = DRAFT_KERNELS_VARIABLE if ordinary_kernels_work else KERNELS_VARIABLE
        raise RuntimeError(_WRONG_KERNELS.format("sampling", variable))
    if isinstance(runner, SpeculativeRunner) and not _verifies_like_torch(runner):
        raise RuntimeError(_WRONG_KERNELS.format("draft verification", DRAFT_KERNELS_VARIABLE))


def samples_like_torch(vocab_size: int, dtype: torch.dtype, gumbel: bool, *, bound_noise: bool, drafts: bool) -> bool:
    """Return whether the sampling kernels draw the same tokens as torch on test logits, and advance the RNG counters.

    Top-k and top-p must also keep the same tokens. With `drafts`, the test includes a step that verifies draft tokens.
    """
    logits = _test_logits(vocab_size).to(dtype).to(device())
    sampler = RequestSampler(vocab_size, device(), gumbel=gumbel)
    sampler.bound_noise = bound_noise
    for slot in range(_ROWS):
        sampler.register(slot, SamplingParams(temperature=_TEMPERATURES[slot % 4]), seed=slot - 3, drawn=slot)
    slots = torch.arange(_ROWS, device=device())
    tokens, _ = sampler.sample(logits, list(reversed(range(_ROWS))))
    checks = [_are_right_draws(sampler, logits, tokens, slots.flip(0), positions=slots.flip(0))]
    if drafts:
        tokens, _ = sampler.draw(logits, slots, ahead=slots % 3)
        checks.append(_are_right_draws(sampler, logits, tokens, slots, positions=slots + 1 + slots % 3))
    *_, counters = sampler.generators
    checks.append(torch.equal(counters[:_ROWS], slots + 1))
    checks.append(_truncates_like_torch(sampler, dtype))
    return all(checks)


def _truncates_like_torch(sampler: RequestSampler, dtype: torch.dtype) -> bool:
    """Return whether top-k and top-p keep exactly the tokens that torch keeps, and each drawn token is one of them."""
    logits = ranked_logits(len(TRUNCATED_REQUESTS), sampler.vocab_size).to(dtype).to(device())
    slots = list(reversed(range(len(TRUNCATED_REQUESTS))))
    for slot, params in zip(slots, TRUNCATED_REQUESTS, strict=True):
        sampler.register(slot, replace(params, return_nucleus=True), seed=slot, drawn=0)
    _, draws = sampler.sample(logits, slots)
    assert draws.kept is not None
    rows, nuclei, _ = draws.kept  # A nucleus always includes the drawn token.
    return all(
        torch.equal(nucleus, kept_by_torch(logits[row], TRUNCATED_REQUESTS[row]))
        for row, nucleus in zip(rows, nuclei, strict=True)
    )


def ranked_logits(rows: int, vocab_size: int) -> Tensor:
    """Return logits that fall by 0.5 from each token to the next likeliest, with the tokens of each row in another order.

    These values are exact in bfloat16, so the 63 likeliest tokens have no ties.
    """
    rng = torch.Generator().manual_seed(0)
    ranks = torch.stack([torch.randperm(vocab_size, generator=rng) for _ in range(rows)])
    return (1.5 - 0.5 * ranks).clamp(min=-30)


def kept_by_torch(logits: Tensor, params: SamplingParams) -> Tensor:
    """Return the mask of the tokens that a request's top-k and top-p keep of `logits` [vocabulary]."""
    top_k = torch.tensor([params.top_k], device=logits.device)
    top_p = torch.tensor([-params.top_p if params.top_p_first else params.top_p], device=logits.device)
    return apply_top_k_top_p(logits[None].float() / params.temperature, top_k, top_p)[0].isfinite()


def _test_logits(vocab_size: int) -> Tensor:
    """Return logits for testing the sampling kernels: nearly flat rows, peaked rows, and a row with two finite logits.

    In the peaked rows, the kernels' upper bound on the Gumbel noise of the few likely tokens is loose.
    """
    rng = torch.Generator().manual_seed(0)
    logits = torch.randn(_ROWS, vocab_size, generator=rng)
    favorites = torch.randint(vocab_size, (_ROWS, 4), generator=rng)
    logits[_ROWS // 8 :].scatter_(1, favorites[_ROWS // 8 :], 30 + torch.randn(favorites.shape, generator=rng))
    logits[-1, :-2] = -torch.inf
    return logits


def _are_right_draws(sampler: RequestSampler, logits: Tensor, tokens: Tensor, slots: Tensor, positions: Tensor) -> bool:
    """Return whether each row's token is the one that its request should draw at that position, up to rounding.

    The kernels sum in another order than torch, so equal tokens cannot be required.
    """
    if not ((tokens >= 0) & (tokens < sampler.vocab_size)).all():
        return False
    temperatures, greedy, seeds, _ = (table[slots] for table in sampler.generators)
    token_ids = torch.arange(sampler.vocab_size, device=device())
    right = []
    for start in range(0, _ROWS, _ROWS_AT_ONCE):
        rows = slice(start, start + _ROWS_AT_ONCE)
        scaled, chosen = logits[rows].float() / temperatures[rows, None], tokens[rows, None]
        if sampler.gumbel:
            sampled_right = _is_largest(scaled + gumbel_noise(seeds[rows], positions[rows], len(token_ids)), chosen)
        else:
            probabilities, target = scaled.softmax(-1), uniform(seeds[rows], positions[rows])
            mass_before, mass = (probabilities * (token_ids < chosen)).sum(-1), probabilities.gather(1, chosen)[:, 0]
            sampled_right = (mass > 0) & (mass_before - _ROUNDING < target) & (target < mass_before + mass + _ROUNDING)
        right.append(torch.where(greedy[rows], _is_largest(scaled, chosen), sampled_right))
    return bool(torch.cat(right).all())


def _is_largest(scores: Tensor, chosen: Tensor) -> Tensor:
    return scores.gather(1, chosen)[:, 0] >= scores.amax(-1) - _ROUNDING


def _verifies_like_torch(runner: SpeculativeRunner) -> bool:
    if not runner.fused or runner.config.max_verified_tokens < 2:
        return True
    return all(map(torch.equal, runner.verify_fixed_step(fused=True), runner.verify_fixed_step(fused=False)))
