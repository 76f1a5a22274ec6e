"""Recurrent layers in a generation step. In place of a KV cache, each request has a slot with its state."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.step_inputs import padded

#: The programs of this many requests occupy a whole GPU.
_FILL_THE_GPU = 8
#: The columns of the step input `ring_rows`. The Triton function `kernels.state_ring.ring_row` hard-codes the same number.
RING_ROW_WIDTH = 4


def side_by_side(config: EngineConfig, tokens: int, *, prefill: bool) -> int:
    """Return how many requests the recurrent kernels process in parallel in a step of `tokens`. They loop over the rest.

    A CUDA graph serves all steps of its size, so this is the fewest requests that a decode step of that size can have.
    Launching Triton programs that find no request would cost more than the draft tokens' work.
    """
    width = 1 if prefill else config.draft_tokens + 1
    return min(tokens, config.max_requests, max(-(-tokens // width), _FILL_THE_GPU))


class RecurrentAttention(Attention):
    """Runs a `RecurrentLayer` in a generation step, in plain torch.

    With `defer_state_writes`, decoding requests append to their rings, as `cache/state_writes.py` explains. Otherwise a
    step with draft tokens leaves the states unchanged until `commit`.

    A subclass with kernels overrides `mix` and `advance`. They read the step from these inputs on the device:

    - `state_requests` has a row for each of `request_count` requests: first token, token count, source slot (-1 for an
      empty state), target slot, snapshot slot, and the token count after which the snapshot is taken (0 for none). With
      a target of -1, nothing is written, which is how drafts are verified.
    - `token_rows` has each token's row, or -1 for padding.
    - `decode_count` is the number of decoding requests, which come first.
    - With rings, `ring_rows` has a row for each request: its ring, the tokens that its stored state includes before the
      step and after it, and the position of its first token.

    Attributes:
        history, states: The layer's part of `KVCache.recurrent`.
        ring: Its part of `KVCache.rings`, or None.
    """

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        self.history, self.states = context.cache.recurrent[self.number]
        self.ring = context.cache.rings.get(self.number)
        self._unverified = context.cache.unverified[self.number]

    def capacities(self, tokens: int) -> dict[str, int]:
        requests = self.context.config.max_requests
        sizes = {"state_requests": 6 * requests, "request_count": 1, "decode_count": 1, "token_rows": tokens}
        return sizes | {"ring_rows": RING_ROW_WIDTH * requests} if self.ring else sizes

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = {
            "state_requests": np.column_stack((batch.bounds[:-1], batch.counts, batch.states)),
            "request_count": np.array([len(batch.slots)]),
            "decode_count": np.array([batch.decoding]),
            "token_rows": padded(np.arange(len(batch.slots)).repeat(batch.counts), size, -1),
        }
        if self.ring:
            stored = (batch.cached, batch.cached) if batch.stored is None else batch.stored.T
            arrays["ring_rows"] = np.column_stack((batch.slots, *stored, batch.cached))
        return arrays

    def __call__(self, x: Tensor) -> Tensor:
        projected = self.module.in_proj(x)[0][:, 0]
        if len(self._unverified):
            self._unverified[: len(projected)] = projected[: len(self._unverified)]
        return self.module.out_proj(self.mix(projected)[:, None])[0]

    def commit(self, size: int) -> None:
        if self.ring is None:
            self.advance(self._unverified[:size])

    def advance(self, x: Tensor) -> Tensor:
        """Run the recurrent layer over the decode tokens of a speculative step, and return its outputs.

        It works on copies of the states, and stores only the states and snapshots that the input `state_requests` asks for.
        """
        n = self.context.batch.decoding
        width = self.context.batch.width
        _, count, source, target, snapshot, after = self._rows("state_requests", 6, 0, n)
        history = self.history[source]
        states = self.states.mT[source]
        rows = torch.arange(n, device=x.device)
        outputs = []
        for done, tokens in enumerate(x[: n * width].unflatten(0, (n, width)).unbind(1), 1):
            outputs.append(self.module.decode(tokens, rows, history, states))
            for slots, due in ((target, count), (snapshot, after)):
                now = rows[(due == done) & (done <= count) & (target >= 0)]
                self._save(slots[now], history[now], states[now])
        return torch.stack(outputs, 1).flatten(0, 1)

    def mix(self, x: Tensor) -> Tensor:
        """Return [tokens, heads · outputs per head] for the projected inputs [tokens, width], and advance the states."""
        batch = self.context.batch
        n = batch.decoding
        history = self.history
        states = self.states.mT
        out = x.new_zeros(len(x), states.shape[1] * states.shape[3])
        if self.ring and n:
            out[: batch.decode_tokens] = self._decode_with_ring(x, self.ring)
        elif batch.speculative:
            out[: batch.decode_tokens] = self.advance(x)
        elif n:
            slots = self.context.inputs["state_requests"].view(-1, 6)[:n, 3].long()  # A dummy has no source.
            out[:n] = self.module.decode(x[:n], slots, history, states)
            for _, target, snapshot, _ in batch.states[:n][batch.states[:n, 3] > 0].tolist():
                self._save(snapshot, history[target], states[target])
        bounds = batch.bounds.tolist()
        for row, (source, target, snapshot, after) in enumerate(batch.states[n:].tolist(), n):
            start = bounds[row]
            carried = (history[source], states[source]) if source >= 0 else None
            for end, slot in [(start + after, snapshot)] * bool(after) + [(bounds[row + 1], target)]:
                if end > start:
                    out[start:end], carried = self.module.extend(x[start:end], carried)
                assert carried is not None
                self._save(slot, *carried)
                start = end
        if self.ring and batch.has_prefill:  # Decode steps read the convolution's last inputs from the ring.
            _, counts, _, targets, _, _ = self._rows("state_requests", 6, n, len(batch.slots))
            rings, _, _, positions = self._rows("ring_rows", RING_ROW_WIDTH, n, len(batch.slots))
            self.ring.write_inputs(rings, positions + counts, history[targets])
        return out

    def _decode_with_ring(self, x: Tensor, ring: StateRing) -> Tensor:
        """Return the outputs of the decode tokens, and append their state updates to their requests' rings."""
        batch = self.context.batch
        _, _, _, slots, snapshots, snapshot_after = self._rows("state_requests", 6, 0, batch.decoding)
        rings, stored, written, positions = self._rows("ring_rows", RING_ROW_WIDTH, 0, batch.decoding)
        states = self.states.mT[slots]
        if (due := written > stored).any():
            states[due] = ring.replay(states[due], rings[due], stored[due], written[due])
            self.states[slots[due]] = states[due].mT
        carried = (
            ring.read_inputs(rings, positions, self.history.shape[1]),
            ring.replay(states, rings, written, positions),
        )
        outputs = []
        for index, tokens in enumerate(x[: batch.decode_tokens].unflatten(0, (-1, batch.width)).unbind(1)):
            output, carried, update = self.module.step(tokens, carried)
            history, states = carried
            outputs.append(output)
            ring.append(rings, positions + index, update)
            ring.write_inputs(rings, positions + index + 1, history[:, -1:])
            if (due := snapshot_after == index + 1).any():
                self._save(snapshots[due], history[due], states[due])
        return torch.stack(outputs, 1).flatten(0, 1)

    def _rows(self, name: str, columns: int, begin: int, end: int) -> Tensor:
        """Return the rows of requests [begin, end) from the step input `name`, transposed to [columns, requests]."""
        return self.context.inputs[name].view(-1, columns)[begin:end].long().T

    def _save(self, slots: int | Tensor, history: Tensor, states: Tensor) -> None:
        """Store states that have the module's layout, which is the transpose of the cache's."""
        self.history[slots] = history
        self.states[slots] = states.mT
