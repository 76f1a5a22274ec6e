"""Recurrent layers in a generation step. In place of a KV cache, each request has a slot with its state."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.step_inputs import padded


class RecurrentAttention(Attention):
    """A `RecurrentLayer` in plain torch. A step with drafts leaves its states unchanged until `commit`.

    A subclass with kernels overrides `mix` and `advance`. They read the step from these inputs on the device:

    - `state_requests` has a row for each of `request_count` requests: first token, token count, source slot (-1 for an
      empty state), target slot, snapshot slot, and the token count after which the snapshot is taken (0 for none). With
      a target of -1, nothing is written, which is how drafts are verified.
    - `token_rows` has each token's row, or -1 for padding.

    Attributes:
        history, states: The layer's part of `KVCache.recurrent`.
    """

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        self.history, self.states = context.cache.recurrent[self.number]
        self._unverified = context.cache.unverified[self.number]

    def capacities(self, tokens: int) -> dict[str, int]:
        return {"state_requests": 6 * self.context.config.max_requests, "request_count": 1, "token_rows": tokens}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        return {
            "state_requests": np.column_stack((batch.bounds[:-1], batch.counts, batch.states)),
            "request_count": np.array([len(batch.slots)]),
            "token_rows": padded(np.arange(len(batch.slots)).repeat(batch.counts), size, -1),
        }

    def __call__(self, x: Tensor) -> Tensor:
        projected = self.module.in_proj(x)[0][:, 0]
        self._unverified[: len(projected)] = projected[: len(self._unverified)]
        return self.module.out_proj(self.mix(projected)[:, None])[0]

    def commit(self, size: int) -> None:
        self.advance(self._unverified[:size])

    def advance(self, x: Tensor) -> Tensor:
        """Run the decode tokens of a speculative step on copies of the states, and store what `state_requests` asks for."""
        n = self.context.batch.decoding
        width = self.context.batch.width
        _, count, source, target, snapshot, after = self.context.inputs["state_requests"].view(-1, 6)[:n].long().T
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
        if batch.speculative:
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
        return out

    def _save(self, slots: int | Tensor, history: Tensor, states: Tensor) -> None:
        """Store states that have the module's layout, which is the transpose of the cache's."""
        self.history[slots] = history
        self.states[slots] = states.mT
