"""Mamba-2 with kernels."""

from __future__ import annotations

from torch import Tensor

from megatron_rollout.engine.attention.recurrent import RecurrentAttention, side_by_side
from megatron_rollout.kernels.mamba2 import mamba2


class FusedMamba2(RecurrentAttention):
    """One Triton kernel for the decoding requests, and a chunked one for the prefills. CUDA graphs can hold both."""

    def mix(self, x: Tensor) -> Tensor:
        return self._run(x, prefills=self.context.batch.has_prefill)

    def advance(self, x: Tensor) -> Tensor:
        return self._run(x, prefills=False)

    def _run(self, x: Tensor, *, prefills: bool) -> Tensor:
        inputs, requests = self.context.inputs, side_by_side(self.context.config, len(x), prefill=prefills)
        return mamba2(self.module, x, self.history, self.states, inputs, requests, prefills=prefills, ring=self.ring)
