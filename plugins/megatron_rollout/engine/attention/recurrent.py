"""Recurrent layers in a generation step. In place of a KV cache, each request has a slot with its state."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.batch import Batch
from megatron_rollout.kernels.recurrent_plan import REQUEST_ROW_WIDTH, RING_ROW_WIDTH, recurrent_plan

#: The programs of this many requests occupy a whole GPU.
_FILL_THE_GPU = 8


def side_by_side(config: EngineConfig, tokens: int, *, prefill: bool) -> int:
    """Return how many requests the recurrent kernels process in parallel in a step of `tokens`. They loop over the rest.

    A CUDA graph serves all steps of its size, so this is the fewest requests that a decode step of that size can have.
    Launching Triton programs that find no request would cost more than the draft tokens' work.
    """
    width = 1 if prefill else config.draft_tokens + 1
    return min(tokens, config.max_requests, max(-(-tokens // width), _FILL_THE_GPU))


class RecurrentAttention(Attention):
    """Runs a `RecurrentLayer` in a generation step, in plain torch.

    Decoding requests append to their rings, as `cache/state_writes.py` explains.

    A subclass with kernels overrides `mix`. They read the step from the inputs that `recurrent_plan` describes.

    Attributes:
        history, states: The layer's part of `KVCache.recurrent`.
        ring: Its part of `KVCache.rings`.
    """

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        self.history, self.states = context.cache.recurrent[self.number]
        self.ring = context.cache.rings[self.number]

    def capacities(self, tokens: int) -> dict[str, int]:
        requests = self.context.config.max_requests
        sizes = {"state_requests": REQUEST_ROW_WIDTH * requests, "ring_rows": RING_ROW_WIDTH * requests}
        return sizes | {"request_count": 1, "decode_count": 1, "token_rows": tokens}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        assert batch.stored is not None
        sources, targets, snapshots, snapshot_after = batch.states.T
        stored, written, snapshot_at = batch.stored.T
        return recurrent_plan(
            batch.counts,
            decoding=batch.decoding,
            sources=sources,
            targets=targets,
            snapshots=snapshots,
            snapshot_after=snapshot_after,
            rings=batch.slots,
            stored=stored,
            written=written,
            snapshot_at=snapshot_at,
            positions=batch.cached,
            padded_tokens=size,
        )

    def __call__(self, x: Tensor) -> Tensor:
        projected = self.module.in_proj(x)[0][:, 0]
        return self.module.out_proj(self.mix(projected)[:, None])[0]

    def mix(self, x: Tensor) -> Tensor:
        """Return [tokens, heads · outputs per head] for the projected inputs [tokens, width], and advance the states."""
        batch = self.context.batch
        out = x.new_zeros(len(x), self.states.shape[1] * self.states.shape[2])
        if batch.decoding:
            out[: batch.decode_tokens] = self._decode(x)
        if batch.has_prefill:
            self._prefill(x, out)
            # Decode steps read the convolution's last inputs from the ring.
            _, counts, _, targets, _, _ = self._rows(
                "state_requests", REQUEST_ROW_WIDTH, batch.decoding, len(batch.slots)
            )
            rings, *_, positions = self._rows("ring_rows", RING_ROW_WIDTH, batch.decoding, len(batch.slots))
            self.ring.write_inputs(rings, positions + counts, self.history[targets])
        return out

    def _prefill(self, x: Tensor, out: Tensor) -> None:
        """Write the outputs of the prefills' tokens to `out`, and store their states and snapshots."""
        batch = self.context.batch
        bounds = batch.bounds.tolist()
        for row in range(batch.decoding, len(batch.slots)):
            source, target, snapshot, after = batch.states[row].tolist()
            start = bounds[row]
            carried = (self.history[source], self.states[source].mT) if source >= 0 else None
            snapshots = [(start + after, snapshot)] if after else []
            for end, slot in [*snapshots, (bounds[row + 1], target)]:
                if end > start:
                    out[start:end], carried = self.module.extend(x[start:end], carried)
                assert carried is not None
                self._save(slot, *carried)
                start = end

    def _decode(self, x: Tensor) -> Tensor:
        """Return the outputs of the decode tokens, and append their state updates to their requests' rings."""
        batch, ring, back = self.context.batch, self.ring, self.history.shape[1]
        _, _, _, slots, snapshots, _ = self._rows("state_requests", REQUEST_ROW_WIDTH, 0, batch.decoding)
        rings, stored, written, snapshot_at, positions = self._rows("ring_rows", RING_ROW_WIDTH, 0, batch.decoding)

        def replayed(rows: Tensor | slice, begins: Tensor, ends: Tensor) -> Tensor:
            return ring.replay(self.states.mT[slots[rows]], rings[rows], begins[rows], ends[rows])

        if (due := snapshot_at > 0).any():
            history = ring.read_inputs(rings[due], snapshot_at[due], back)
            self._save(snapshots[due], history, replayed(due, stored, snapshot_at))
        if (due := written > stored).any():
            self.states[slots[due]] = replayed(due, stored, written).mT
        carried = ring.read_inputs(rings, positions, back), replayed(slice(None), written, positions)
        outputs = []
        for index, tokens in enumerate(x[: batch.decode_tokens].unflatten(0, (-1, batch.width)).unbind(1)):
            output, carried, update = self.module.step(tokens, carried)
            history, _ = carried
            outputs.append(output)
            ring.append(rings, positions + index, update)
            ring.write_inputs(rings, positions + index + 1, history[:, -1:])
        return torch.stack(outputs, 1).flatten(0, 1)

    def _rows(self, name: str, columns: int, begin: int, end: int) -> Tensor:
        """Return the rows of requests [begin, end) from the step input `name`, transposed to [columns, requests]."""
        return self.context.inputs[name].view(-1, columns)[begin:end].long().T

    def _save(self, slots: int | Tensor, history: Tensor, states: Tensor) -> None:
        """Store states that have the module's layout, which is the transpose of the cache's."""
        self.history[slots] = history
        self.states[slots] = states.mT
