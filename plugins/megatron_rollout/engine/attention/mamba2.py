"""Mamba-2 in a generation step, with GPU kernels."""

from __future__ import annotations

from torch import Tensor

from megatron_rollout.engine.attention.recurrent import RecurrentAttention, side_by_side
from megatron_rollout.kernels.mamba2 import mamba2


class FusedMamba2(RecurrentAttention):
    """Mamba-2 with one Triton kernel for decoding and a chunked one for prefills. CUDA graphs can capture both."""

    def mix(self, x: Tensor) -> Tensor:
        prefills = self.context.batch.has_prefill
        inputs, requests = self.context.inputs, side_by_side(self.context.config, len(x), prefill=prefills)
        options = dict(prefills=prefills, ring=self.ring, eps=self.module.config.layernorm_epsilon)
        return mamba2(self.module, x, self.history, self.states, inputs, requests, **options)
