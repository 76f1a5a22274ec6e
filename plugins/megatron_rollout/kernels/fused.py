"""Fused elementwise kernels of a generation step: residual add with RMSNorm, and SwiGLU.

They round where the training forward rounds, so fusing them adds nothing to the logprob difference.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor


@triton.jit
def _add_norm(
    X, RESIDUAL, WEIGHT, OUT, eps, N: tl.constexpr, N_PAD: tl.constexpr, CENTERED: tl.constexpr
):  # fmt: skip
    column = tl.arange(0, N_PAD)
    at, real = tl.program_id(0).to(tl.int64) * N + column, column < N
    weight = tl.load(WEIGHT + column, mask=real, other=0.0).to(tl.float32) + CENTERED
    x = tl.load(X + at, mask=real, other=0.0).to(tl.float32) + tl.load(RESIDUAL + at, mask=real, other=0.0).to(
        tl.float32
    )
    rounded = x.to(OUT.dtype.element_ty)
    tl.store(RESIDUAL + at, rounded, mask=real)
    x = rounded.to(tl.float32)
    tl.store(OUT + at, (x * tl.rsqrt(tl.sum(x * x, 0) / N + eps) * weight).to(OUT.dtype.element_ty), mask=real)


def add_rms_norm(x: Tensor, residual: Tensor, weight: Tensor, eps: float, centered: bool) -> Tensor:
    """Add `x` to the contiguous `residual` in place and return its RMSNorm. A centered norm scales by 1 + weight."""
    out, width = torch.empty_like(residual), x.shape[-1]
    _add_norm[(x.numel() // width,)](
        x.contiguous(), residual, weight, out, eps,
        N=width, N_PAD=triton.next_power_of_2(width), CENTERED=int(centered), num_warps=8,
    )  # fmt: skip
    return out


@triton.jit
def _swiglu(X, OUT, N: tl.constexpr, COLUMNS: tl.constexpr):
    row = tl.program_id(0).to(tl.int64)
    column = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    gate = tl.load(X + row * 2 * N + column, mask=column < N, other=0.0).to(tl.float32)
    up = tl.load(X + row * 2 * N + N + column, mask=column < N, other=0.0).to(tl.float32)
    tl.store(OUT + row * N + column, (gate * tl.sigmoid(gate) * up).to(OUT.dtype.element_ty), mask=column < N)


def swiglu(x: Tensor) -> Tensor:
    """Return silu(gate) * up, where the last dimension of `x` holds the gate followed by the up projection."""
    width = x.shape[-1] // 2
    out = x.new_empty(*x.shape[:-1], width)
    _swiglu[(out.numel() // width, triton.cdiv(width, 1024))](x.contiguous(), out, N=width, COLUMNS=1024)
    return out
