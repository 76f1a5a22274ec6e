"""Gated DeltaNet in a generation step, with GPU kernels."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
from torch import Tensor

from megatron_rollout.engine.attention.plan import plan_chunked
from megatron_rollout.engine.attention.recurrent import RecurrentAttention, side_by_side
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH
from megatron_rollout.runtime.device import on_gpu


class FusedGatedDeltaAttention(RecurrentAttention):
    """Gated DeltaNet with Triton kernels.

    Steps too large for a CUDA graph may use flash-linear-attention instead, which reads lengths on the host.
    """

    @functools.cached_property
    def _has_chunked_kernels(self) -> bool:
        from megatron_rollout.kernels.gated_delta import has_chunked_kernels

        config = self.context.config
        wanted = on_gpu() and config.dtype == "bfloat16" and config.attention_backend == "flash"
        return wanted and not config.deterministic and has_chunked_kernels()  # The library times its tiles to choose.

    @property
    def _chunked(self) -> list[Sequence[int]]:
        """The long prefills of this step that go to flash-linear-attention's chunked kernels."""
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
        from megatron_rollout.kernels.gated_delta import gated_delta

        inputs, prefills = self.context.inputs, self.context.batch.has_prefill
        requests = side_by_side(self.context.config, len(x), prefill=prefills)
        return gated_delta(
            self.module,
            x,
            self.history,
            self.states,
            inputs,
            requests,
            self._chunked,
            prefills=prefills,
            ring=self.ring,
            eps=self.module.config.layernorm_epsilon,
        )
