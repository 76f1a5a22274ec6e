"""The activation functions of the MLP kernels, and the soft-capping of logits."""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor


@triton.jit
def activate(gate, up, KIND: tl.constexpr, ALPHA: tl.constexpr, LIMIT: tl.constexpr):
    """Combine the float32 gate and up projections. The constants are the fields of an `Activation`."""
    if KIND == "clamped":
        gate = tl.where(gate > LIMIT, LIMIT, gate)  # Unlike `tl.minimum`, this keeps a NaN.
        up = tl.where(up > LIMIT, LIMIT, tl.where(up < -LIMIT, -LIMIT, up))
        out = gate * tl.sigmoid(gate * ALPHA) * (up + 1)
    elif KIND == "gelu":  # (1 + tanh(z)) / 2 is sigmoid(2 z), and the constant is 2 sqrt(2 / pi).
        out = gate * tl.sigmoid(1.5957691216057308 * (gate + 0.044715 * gate * gate * gate)) * up
    else:
        out = gate * tl.sigmoid(gate) * up
    return out


@triton.jit
def squared_relu(x):
    x = tl.where(x < 0, 0.0, x)  # Unlike `tl.maximum`, this keeps a NaN.
    return x * x


@triton.jit
def _soft_cap(X, OUT, size, cap, BLOCK: tl.constexpr):
    at = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    x = tl.load(X + at, mask=at < size, other=0.0).to(tl.float32)
    tl.store(OUT + at, (cap * (2 * tl.sigmoid(2 * x / cap) - 1)).to(OUT.dtype.element_ty), mask=at < size)


def soft_cap(x: Tensor, cap: float) -> Tensor:
    """Return cap · tanh(x / cap)."""
    x = x.contiguous()
    out = torch.empty_like(x)
    _soft_cap[(triton.cdiv(x.numel(), 4096),)](x, out, x.numel(), cap, BLOCK=4096)
    return out
