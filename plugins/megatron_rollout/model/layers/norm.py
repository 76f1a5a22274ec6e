"""RMSNorm with support for sequence parallelism."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.inference.utils import InferenceMode

from megatron_rollout.model.layers.exact_forward import ExactForward
from megatron_rollout.runtime.device import on_gpu


class RMSNorm(torch.nn.Module):
    """RMSNorm whose weight gradient is all-reduced across TP ranks under sequence parallelism.

    With `layernorm_zero_centered_gamma`, it multiplies by 1 + weight in float32.
    """

    def __init__(self, config: Any, hidden_size: int, eps: float = 1e-5, **_: Any) -> None:
        super().__init__()
        self.eps, self.centred = eps, config.layernorm_zero_centered_gamma
        self.weight = torch.nn.Parameter(torch.ones(hidden_size, dtype=config.params_dtype))
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self._apply_norm(x, self.weight)

    def _apply_norm(self, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        # torch's RMSNorm takes twice as long for a few rows.
        if on_gpu() and InferenceMode.is_active():
            return ExactForward.apply(self._norm_rows, self._norm, x, weight)
        return self._norm(x, weight)

    def _norm_rows(self, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels.fused import rms_norm

        return rms_norm(x, 1 + weight.float() if self.centred else weight, self.eps)

    def _norm(self, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        if self.centred:
            return F.rms_norm(x.float(), (x.shape[-1],), 1 + weight.float(), self.eps).to(x.dtype)
        return F.rms_norm(x, (x.shape[-1],), weight, self.eps)


class WeightlessNorm(RMSNorm):
    """RMSNorm without a weight."""

    def __init__(self, config: Any, hidden_size: int, eps: float) -> None:
        super().__init__(config, hidden_size, eps)
        del self.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self._apply_norm(x, x.new_ones(x.shape[-1]))
