"""The scheduler's record of running requests under speculative decoding, where a step may add several tokens.

The next step is scheduled before the host knows how many draft tokens the running one accepts. So the record holds lower
bounds on the lengths, which `accept` raises later, and every request owns enough KV blocks for the upper bound. Rejected
draft tokens need no cleanup, because the next step overwrites their keys and values.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.transformer_config import TransformerConfig

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.distributed.parallel import engine_groups
from megatron_rollout.engine.attention_dp.draft_length import SharedDraftLength
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.engine.cache.context import PagedContext
from megatron_rollout.engine.speculation.timed_length import TimedDraftLength
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.runtime.device import device


def _slowest(groups: Sequence[dist.ProcessGroup], seconds: float) -> float:
    """Return the longest of the times that the ranks have measured. With several ranks, this waits for the device."""
    for group in groups:
        if group.size() > 1:
            longest = torch.tensor([seconds], device=device())
            dist.all_reduce(longest, dist.ReduceOp.MAX, group)
            seconds = longest.item()
    return seconds


class SpeculativeContext(PagedContext):
    """A `PagedContext` for speculative decoding. `draft_length` chooses the number of draft tokens in each step."""

    def __init__(
        self,
        model_config: TransformerConfig,
        config: EngineConfig,
        size: CacheSize,
        groups: ProcessGroupCollection,
        architecture: Architecture,
    ) -> None:
        super().__init__(model_config, config, size, groups, recurrent=architecture.recurrent)
        slowest = functools.partial(_slowest, engine_groups(groups, architecture.attention_dp))
        chooser = TimedDraftLength(config, slowest)
        self.draft_length = SharedDraftLength(chooser) if architecture.attention_dp > 1 else chooser
        # These count the drafts per request of the next step and of unfinished ones.
        self._drafts = self._in_flight = 0

    def _decode_width(self, cached: np.ndarray) -> int:
        self._drafts = self.draft_length.choose(len(cached), int(cached.sum())) if len(cached) else 0
        return self._drafts + 1

    def _add_draft_tokens(self, batch: Batch) -> None:
        batch.width, batch.lag, batch.counts = self._drafts + 1, self._in_flight, batch.counts.copy()
        batch.counts[: batch.decoding] = batch.width
        self._in_flight += self._drafts

    def accept(self, request_ids: list[int], accepted: np.ndarray, drafts: int, *, prefill: bool = False) -> None:
        """Advance the decoding requests of a finished step, if they still run, by their `accepted` draft tokens.

        Each of them had `drafts` draft tokens.
        """
        self._in_flight -= drafts
        self.draft_length.observe(accepted, drafts, prefill=prefill)
        if not drafts:
            return
        running, lengths = self.running, self.request_kv_length_offsets.numpy()
        if running[: len(request_ids)] == request_ids:
            lengths[: len(accepted)] += accepted
        elif running:  # Some requests have left, and others have moved into their rows.
            counts = dict(zip(request_ids, accepted.tolist(), strict=True))
            lengths[: len(running)] += [counts.get(key, 0) for key in running]
