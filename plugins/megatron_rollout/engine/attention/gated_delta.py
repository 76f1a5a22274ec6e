"""Gated DeltaNet, in plain torch and with kernels. In place of a KV cache, each request has a recurrent state."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.device import on_gpu
from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.attention.plan import plan_chunked
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH
from megatron_rollout.engine.step_inputs import padded


class GatedDeltaAttention(Attention):
    """A Gated DeltaNet layer. A step with drafts leaves its states unchanged until `commit`."""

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
        """Return [tokens, value heads · value] for the projected inputs [tokens, width], and advance the states."""
        batch = self.context.batch
        n = batch.decoding
        history = self.history
        states = self.states.mT
        out = x.new_zeros(len(x), states.shape[1] * states.shape[3])
        if batch.speculative:
            out[: batch.decode_tokens] = self.advance(x)
        elif n:
            out[:n] = self.module.decode(x[:n], self.context.inputs["slots"][:n].long(), history, states)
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


class FusedGatedDeltaAttention(GatedDeltaAttention):
    """Triton kernels. Steps too large for a CUDA graph may use flash-linear-attention, which reads lengths on the host."""

    @functools.cached_property
    def _has_chunked_kernels(self) -> bool:
        from megatron_rollout.kernels.gated_delta import has_chunked_kernels

        config = self.context.config
        wanted = on_gpu() and config.dtype == "bfloat16" and config.attention_backend == "flash"
        return wanted and not config.deterministic and has_chunked_kernels()  # The library times its tiles to choose.

    @property
    def _chunked(self) -> list[Sequence[int]]:
        """The step's work for the chunked kernels."""
        return self.context.shared(plan_chunked, list)

    def capacities(self, tokens: int) -> dict[str, int]:
        sizes = super().capacities(tokens)
        return sizes | {"after_chunks": sizes["state_requests"]} if self._has_chunked_kernels else sizes

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super().arrays(batch, size)
        self._chunked.clear()
        if size > MAX_PREFILL_GRAPH and batch.has_prefill and self._has_chunked_kernels:
            self._chunked[:], arrays["after_chunks"] = plan_chunked(arrays["state_requests"])
        return arrays

    def mix(self, x: Tensor) -> Tensor:
        return self.advance(x, self._chunked)

    def advance(self, x: Tensor, chunked: Sequence[Sequence[int]] = ()) -> Tensor:
        from megatron_rollout.kernels.gated_delta import gated_delta

        requests = min(len(x), self.context.config.max_requests)
        return gated_delta(self.module, x, self.history, self.states, self.context.inputs, requests, chunked)
