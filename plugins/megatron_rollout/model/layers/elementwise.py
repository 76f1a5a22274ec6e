"""Activations, and the scaling and soft-capping that some families apply around the decoder's layers."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from megatron_rollout.model.families import Activation
from megatron_rollout.model.layers.exact_forward import ExactForward
from megatron_rollout.runtime.device import on_gpu


def gelu(x: Tensor) -> Tensor:
    """Apply GELU's tanh approximation. megatron-core approximates `F.gelu` only in its fused kernel."""
    return F.gelu(x, approximate="tanh")


def squared_relu(x: Tensor) -> Tensor:
    return F.relu(x).square()


def gated(x: Tensor, activation: Activation) -> Tensor:
    """Apply `activation` to the last dimension, which holds any gate and then the up projection."""
    if activation.kind == "relu2":
        return squared_relu(x)
    gate, up = x.chunk(2, -1)
    if activation.kind == "clamped":
        gate = gate.clamp(max=activation.limit)
        return gate * (gate * activation.alpha).sigmoid() * (up.clamp(-activation.limit, activation.limit) + 1)
    return (gelu if activation.kind == "gelu" else F.silu)(gate) * up


class ScaledResidual(torch.nn.Module):
    """A layer's last residual connection, whose sum is multiplied by a stored scalar.

    It replaces megatron-core's `get_bias_dropout_add`. There is neither a bias nor dropout.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        # A frozen parameter instead of a buffer, so that loading, saving and weight updates include it.
        self.scale = torch.nn.Parameter(torch.ones(1, dtype=dtype), requires_grad=False)

    def forward(self, *_: Any) -> Callable[[tuple[Tensor, None], Tensor, float], Tensor]:
        return lambda output, residual, dropout: (residual + output[0]) * self.scale


def scale_embeddings(embedding: torch.nn.Module, scale: float, dtype: torch.dtype) -> None:
    """Multiply the output of `embedding` by `scale`, which is first rounded to `dtype` as in transformers."""
    rounded = torch.tensor(scale, dtype=dtype).item()
    embedding.register_forward_hook(lambda module, inputs, output: output * rounded)


def cap_logits(head: Any, cap: float) -> None:
    """Make the output layer `head` soft-cap its logits. Code that uses the layer's weight directly must call `capped`."""
    head.soft_cap = cap
    head.register_forward_hook(lambda module, inputs, output: (capped(module, output[0]), output[1]))


def capped(head: Any, logits: Tensor) -> Tensor:
    """Return cap · tanh(logits / cap) with a single rounding, or `logits` if the output layer `head` has no cap."""
    if (cap := vars(head).get("soft_cap")) is None:
        return logits

    def in_torch(x: Tensor) -> Tensor:
        return ((x.float() / cap).tanh() * cap).to(x.dtype)

    if not on_gpu():
        return in_torch(logits)
    from megatron_rollout.kernels.activations import soft_cap

    return ExactForward.apply(functools.partial(soft_cap, cap=cap), in_torch, logits)
