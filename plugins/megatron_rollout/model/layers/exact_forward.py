"""Use one implementation for the forward pass and another for its gradient."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


class ExactForward(torch.autograd.Function):
    """An autograd function whose forward pass runs `exact`, and whose backward pass differentiates `ordinary`.

    The two functions must be equal up to rounding.
    """

    @staticmethod
    def forward(
        ctx: Any, exact: Callable[..., torch.Tensor], ordinary: Callable[..., torch.Tensor], *inputs: torch.Tensor
    ) -> torch.Tensor:
        ctx.ordinary = ordinary
        ctx.save_for_backward(*inputs)
        return exact(*inputs)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[Any, ...]:
        inputs = [x.detach().requires_grad_() for x in ctx.saved_tensors]
        with torch.enable_grad():
            out = ctx.ordinary(*inputs)
        return None, None, *torch.autograd.grad(out, inputs, grads[0])
