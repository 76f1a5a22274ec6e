"""Batch-invariant forward pass, which makes training and rollout logprobs bitwise equal."""

from __future__ import annotations

from typing import Any

import torch

from megatron_rollout.model.layers.attention import CoreAttention
from megatron_rollout.model.layers.norm import RMSNorm


def make_invariant(model: torch.nn.Module) -> None:
    """Let the forward of `model` (bare, TP 1) give a token the same bits in every batch, packed or paged:
    `--true-on-policy`. Needs Triton: a GPU, or its interpreter.

    Rollout and training then compute equal logprobs. Everything between a token's embedding and its logprob that torch or
    flash-attn would reduce in an order that depends on the batch goes through one kernel for both: matrix products through
    megatron-core's persistent one (tiles of fixed size), attention through our paged one with a fixed number of query
    rows, norms and logprobs through `triton_rows`. (megatron-core's own switch for it needs Transformer Engine.) Gradients
    are the ordinary ones. One rank holds the whole model: sums over tensor-parallel ranks have an order of their own.
    """
    import triton
    from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear

    triton.knobs.language.fp32_default = "ieee"  # megatron-core's kernel leaves it to the default, which is TF32
    config: Any = model.config
    config.bias_activation_fusion = False  # compiled anew for other shapes
    for module in model.modules():
        if isinstance(module, ColumnParallelLinear | RowParallelLinear):
            module._forward_impl = _linear  # type: ignore[method-assign,assignment]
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
    """megatron-core's call of a linear layer; what else it passes concerns other layouts."""
    out = _Linear.apply(input, weight)
    return out if bias is None else out + bias
