"""Mamba-2 with kernels."""

from __future__ import annotations

import numpy as np
from torch import Tensor

from megatron_rollout.engine.attention.recurrent import RecurrentAttention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.kernels.mamba2 import mamba2


class FusedMamba2(RecurrentAttention):
    """One Triton kernel for the decoding requests, and a chunked one for the prefills. CUDA graphs can hold both."""

    def capacities(self, tokens: int) -> dict[str, int]:
        return super().capacities(tokens) | {"decode_count": 1}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        return super().arrays(batch, size) | {"decode_count": np.array([batch.decoding])}

    def mix(self, x: Tensor) -> Tensor:
        return self._run(x, prefills=self.context.batch.has_prefill)

    def advance(self, x: Tensor) -> Tensor:
        return self._run(x, prefills=False)

    def _run(self, x: Tensor, *, prefills: bool) -> Tensor:
        requests = min(len(x), self.context.config.max_requests)
        return mamba2(self.module, x, self.history, self.states, self.context.inputs, requests, prefills=prefills)
