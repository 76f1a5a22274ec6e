"""The decoder's forward pass with GPU kernels. It reads nothing from the host, so CUDA graphs can capture it."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from megatron_rollout.engine.forward import Forward
from megatron_rollout.kernels.fused import add_rms_norm, swiglu


class FusedForward(Forward):
    """The decoder's forward pass with fused Triton kernels between the model's matrix products."""

    name = attention_backend = "triton"
    captures_decode = captures_prefill = True
    decodes_by_length = False

    def _add_norm(self, update: Tensor, residual: Tensor, norm: Any) -> Tensor:
        return add_rms_norm(update, residual, norm.weight, norm.eps, norm.centred, self.architecture.fp8)

    def _mlp(self, mlp: Any, x: Tensor) -> Tensor:
        return mlp.linear_fc2(self._swiglu(mlp.linear_fc1(x)[0]))[0]

    def _swiglu(self, x: Tensor) -> Tensor:
        return swiglu(x, self.architecture.fp8, self.architecture.activation)


class FlashForward(FusedForward):
    """The fused forward pass, with FlashAttention 4 for large prefills."""

    name = attention_backend = "flash+decode"


class FlashMLAForward(FusedForward):
    """The fused forward pass, with FlashMLA for sparse attention."""

    name = attention_backend = "flashmla"
