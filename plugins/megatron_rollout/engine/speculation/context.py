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

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device
from megatron_rollout.distributed.parallel import engine_groups
from megatron_rollout.engine.attention_dp.draft_length import SharedDraftLength
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.engine.cache.context import PagedContext
from megatron_rollout.engine.cache.prefix_cache import StateSnapshots
from megatron_rollout.engine.speculation.timed_length import TimedDraftLength
from megatron_rollout.model.architecture import Architecture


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
        super().__init__(model_config, config, size, groups, recurrent=bool(architecture.recurrent))
        slowest = functools.partial(_slowest, engine_groups(groups, architecture.attention_dp))
        chooser = TimedDraftLength(config, slowest)
        self.draft_length = SharedDraftLength(chooser) if architecture.attention_dp > 1 else chooser
        # These count the drafts per request of the next step and of unfinished ones.
        self._drafts = self._in_flight = 0
        self._most_drafts = config.draft_tokens
        #: For each slot, its response's snapshot holds only block boundaries beyond this length.
        self._snapshot_since = np.zeros(config.max_requests, np.int64)

    def _decode_width(self, cached: np.ndarray) -> int:
        self._drafts = self.draft_length.choose(len(cached), int(cached.sum())) if len(cached) else 0
        return self._drafts + 1

    def _add_draft_tokens(self, batch: Batch) -> None:
        batch.width, batch.lag, batch.counts = self._drafts + 1, self._in_flight, batch.counts.copy()
        batch.counts[: batch.decoding] = batch.width
        if self._drafts and self._state_writes is None:
            batch.states[: batch.decoding, 1] = -1  # Recurrent states are written after the verification.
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

    def _snapshot_responses(self, snapshots: StateSnapshots, lengths: np.ndarray, states: np.ndarray) -> None:
        """Give a snapshot slot to each request that may fill a block. The device writes it only if the request does."""
        to_boundary = -lengths % self.block_size_tokens
        for row in np.flatnonzero(to_boundary <= self._in_flight + self._drafts):
            if (key := ~int(self.request_ids[row])) in snapshots:
                states[row, 2:] = snapshots.read(key), 1
            elif (slot := snapshots.write(key)) is not None:
                states[row, 2:] = slot, 1
                self._snapshot_since[self.slots[~key]] = lengths[row] - 1 + self._in_flight

    def cache_response(self, request_id: int, hashes: list[int]) -> None:
        """Add a response to the prefix cache. Keep its state snapshot only if it is surely that of the last full block."""
        if self.snapshots is not None:
            least, block = int(self._computed()[self._row(request_id)]), self.block_size_tokens
            boundary = min(least // block, len(hashes)) * block
            # A step saves the snapshot before its draft tokens are verified, so rejected ones may have replaced it.
            may_be_later = least + self._most_drafts >= boundary + block
            if may_be_later or boundary <= self._snapshot_since[self.slots[request_id]]:
                self.snapshots.discard(~request_id)
        super().cache_response(request_id, hashes)
