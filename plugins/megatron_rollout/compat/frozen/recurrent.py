"""The interface of recurrent layers from before their rings, when draft tokens were verified in two passes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.attention.base import Context
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.kernels.recurrent_plan import RING_ROW_WIDTH


def run_as_prefills(
    gated_delta: Callable[..., Tensor],
    layer: Any,
    x: Tensor,
    history: Tensor,
    states: Tensor,
    plan: dict[str, Tensor],
    rows: int,
    chunked: Sequence[Sequence[int]] = (),
    ring: None = None,
) -> Tensor:
    """Run all requests through the prefill kernel, which only writes to the ring. So they can share a temporary one."""
    tp = layer.delta.channels // history.shape[2]
    shapes = StateRing.shapes(layer.delta, RingSize(rings=1, updates=1, inputs=history.shape[1]), tp, x.dtype)
    unused = StateRing(*(x.new_empty(shape, dtype=dtype) for shape, dtype in shapes))
    requests = plan["state_requests"]
    zeros = {"decode_count": requests.new_zeros(1), "ring_rows": requests.new_zeros(len(requests) // 6, RING_ROW_WIDTH)}
    return gated_delta(layer, x, history, states, {**plan, **zeros}, rows, chunked, ring=unused)


def with_planned_writes(context: Context, batch: Batch) -> Batch:
    """Return `batch` with the state writes that the scheduler would have planned.

    Raises:
        ValueError: A decoding request asks for a snapshot of a token of this step.
    """
    decoding, states = batch.decoding, batch.states.copy()
    if states[:decoding, 3].any():
        raise ValueError("a decoding request can only save a snapshot of earlier tokens; ask for it in Batch.stored")
    states[:decoding, 1] = states[:decoding, :2].max(1)  # Steps with draft tokens had no target slot.
    writes = context.shared(StateWrites, lambda: StateWrites(context.config.max_requests + 1, interval=1))
    stored = np.zeros((len(batch.slots), 3), np.int32)
    stored[:, :2] = writes.plan(batch.slots, batch.cached, batch.counts, decoding)
    return replace(batch, states=states, stored=stored)


class _AttentionMembers:
    def commit(self, size: int) -> None:
        """Do nothing, because the next step finds the accepted draft tokens in the KV cache and in the rings."""


class _ForwardMembers:
    def commit_states(self, size: int) -> None:
        """Do nothing, because the next step finds the accepted draft tokens in the rings."""


class _RecurrentMembers:
    def advance(self: Any, x: Tensor) -> Tensor:
        """Run the recurrent layer over the decode tokens of a step, and return their outputs."""
        return self._decode(x)


class _FusedGatedDeltaMembers:
    def advance(self: Any, x: Tensor, chunked: Sequence[Sequence[int]] = ()) -> Tensor:
        """Run the recurrent layer over a step, with the chunked kernels for the beginnings of prefills in `chunked`."""
        from megatron_rollout.kernels.gated_delta import gated_delta

        rows = min(len(x), self.context.config.max_requests)
        return gated_delta(
            self.module, x, self.history, self.states, self.context.inputs, rows, chunked, ring=self.ring
        )


class _CacheMembers:
    @property
    def unverified(self: Any) -> dict[int, Tensor]:
        """For each recurrent layer, the inputs that wait for a second pass, of which there are none."""
        return {layer: torch.empty(0) for layer in self.recurrent}
