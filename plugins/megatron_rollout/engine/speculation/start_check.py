"""Decides at an engine's start whether it keeps drafts that nobody has asked for.

A wrong sampler would be silent, because it would still report the right logprobs of its tokens. So the kernels that choose
and accept tokens must first equal torch on this GPU.
"""

from __future__ import annotations

import logging

import torch
import torch.distributed as dist
from torch import Tensor

from megatron_rollout.device import device, on_gpu
from megatron_rollout.distributed.parallel import engine_groups
from megatron_rollout.engine.sampler.memory import sampling_bytes
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation.runner import SpeculativeRunner
from megatron_rollout.types import SamplingParams

logger = logging.getLogger(__name__)

#: The beginning of the warning, and its one reason that is no fault. `doctor --gpu` looks for them.
DROPPED = "This server runs as with --no-rollout-drafts"
LACKS_MEMORY = "the GPU has too little memory left for drafts; lower --mem-fraction-static"
_ROWS = 128
_TEMPERATURES = (1.0, 0.7, 0.0, 1.5)


@torch.inference_mode()
def keeps_draft_defaults(runner: SpeculativeRunner) -> bool:
    """Return whether a runner that has warmed up may keep its `draft_defaults`, or warn once. Collective over the cell."""
    if not (runner.config.draft_defaults and on_gpu()):
        return True
    problems = {
        "its sampling kernels differ from torch on this GPU; please report that": not _samples_like_torch(runner),
        "its verification kernels differ from torch on this GPU; please report that": not _verifies_like_torch(runner),
        LACKS_MEMORY: _lacks_memory(runner),
    }
    found = torch.tensor(list(problems.values()), dtype=torch.int32)
    groups = [group for group in engine_groups(runner.groups, runner.architecture.attention_dp) if group.size() > 1]
    for group in groups:
        dist.all_reduce(found, dist.ReduceOp.MAX, group=group)
    if found.any() and not any(group.rank() for group in groups):
        logger.warning("%s, because %s.", DROPPED, list(problems)[int(found.argmax())])
    return not found.any()


def _samples_like_torch(runner: SpeculativeRunner) -> bool:
    """Draw from flat rows, from an almost empty one, and from rows with a few favorites, whose noise has loose bounds."""
    vocab, rng = runner.sampler.vocab_size, torch.Generator().manual_seed(0)
    logits = torch.randn(_ROWS, vocab, generator=rng)
    favorites = torch.randint(vocab, (_ROWS, 4), generator=rng)
    logits[_ROWS // 8 :].scatter_(1, favorites[_ROWS // 8 :], 30 + torch.randn(favorites.shape, generator=rng))
    logits[-1, :-2] = -torch.inf
    logits = logits.to(device(), runner.model.config.params_dtype)
    kernels, plain = (_draws(runner, logits, fused=fused) for fused in (True, False))
    return all(map(torch.equal, kernels, plain))


def _draws(runner: SpeculativeRunner, logits: Tensor, *, fused: bool) -> list[Tensor]:
    """Return the tokens of a step without drafts and of one with drafts, and the counters of random numbers after both."""
    sampler = RequestSampler(runner.sampler.vocab_size, device(), gumbel=runner.sampler.gumbel)
    sampler.fused = fused
    sampler.bound_noise = runner.sampler.bound_noise
    for slot in range(_ROWS):
        sampler.register(slot, SamplingParams(temperature=_TEMPERATURES[slot % 4]), seed=slot - 3, drawn=slot)
    tokens, _ = sampler.sample(logits, list(reversed(range(_ROWS))))
    slots = torch.arange(_ROWS, device=device())
    later, _ = sampler.draw(logits, slots, ahead=slots % 3)
    return [tokens, later, sampler.generators[-1]]


def _verifies_like_torch(runner: SpeculativeRunner) -> bool:
    if not runner.fused or runner.config.max_verified_tokens < 2:
        return True
    return all(map(torch.equal, runner.verify_fixed_step(fused=True), runner.verify_fixed_step(fused=False)))


def _lacks_memory(runner: SpeculativeRunner) -> bool:
    """Return whether n-gram drafts leave too little for sampling. Drafts that were asked for stay in any case."""
    if "speculative_algorithm" not in runner.config.draft_defaults:
        return False
    torch.cuda.empty_cache()
    return torch.cuda.mem_get_info()[0] < sampling_bytes(runner.sampler.vocab_size, runner.config)
