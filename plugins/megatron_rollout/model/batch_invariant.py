"""Batch-invariant forward pass, which makes training and rollout logprobs bitwise equal."""

from __future__ import annotations

from typing import Any

import torch

from megatron_rollout.model.layers.attention import CoreAttention
from megatron_rollout.model.layers.norm import RMSNorm
from megatron_rollout.patches import patch


def make_invariant(model: torch.nn.Module) -> None:
    """Make the forward pass of an unwrapped model batch-invariant, for `--true-on-policy`.

    Rollout and training then share kernels with a fixed reduction order: megatron-core's persistent matmul, and our
    Triton attention, RMSNorm and logprobs. Gradients use the ordinary kernels. This requires Triton and TP 1.
    megatron-core's own batch-invariant mode would require Transformer Engine.
    """
    import triton
    from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear

    triton.knobs.language.fp32_default = "ieee"  # megatron-core's kernel would otherwise default to TF32.
    config: Any = model.config
    config.bias_activation_fusion = False  # The fused kernel is recompiled for each shape.
    for module in model.modules():
        if isinstance(module, ColumnParallelLinear | RowParallelLinear):
            patch(module, "_forward_impl", _linear, reason="Use a batch-invariant matmul in parallel linear layers.")
        elif isinstance(module, RMSNorm | CoreAttention):
            module.invariant = True


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        from megatron.core.transformer.custom_layers.batch_invariant_kernels import matmul_persistent

        ctx.save_for_backward(x, weight)
        return matmul_persistent(x.reshape(-1, x.shape[-1]), weight.t()).view(*x.shape[:-1], weight.shape[0])

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        (grad,), (x, weight) = grads, ctx.saved_tensors
        return grad @ weight, grad.flatten(0, -2).t() @ x.flatten(0, -2)


def _linear(input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None, **_: Any) -> torch.Tensor:
    """Apply a linear layer. megatron-core's other arguments matter only with tensor parallelism."""
    out = _Linear.apply(input, weight)
    return out if bias is None else out + bias
