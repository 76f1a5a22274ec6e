"""A batch-invariant RMSNorm, and the fused kernels of a generation step: residual add with RMSNorm, and SwiGLU.

The fused kernels round at the same points as the training forward pass, so fusing adds nothing to the difference between
rollout and training logprobs. With `fp8`, they also quantize their result for the FP8 matmul that follows.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.activations import activate, squared_relu
from megatron_rollout.kernels.fp8 import attach_quantized, store_quantized

#: The number of elements that one program of `rms_norm` normalizes.
_NORM_ELEMENTS = 4096


@triton.jit
def _rms_norm(X, WEIGHT, OUT, rows, row_stride, eps, N: tl.constexpr, N_PAD: tl.constexpr, ROWS: tl.constexpr):
    row = (tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS))[:, None]
    column = tl.arange(0, N_PAD)[None]
    real = (row < rows) & (column < N)
    x = tl.load(X + row * row_stride + column, mask=real, other=0.0).to(tl.float32)
    weight = tl.load(WEIGHT + column, mask=column < N, other=0.0).to(tl.float32)
    scale = tl.rsqrt(tl.sum(x * x, 1) / N + eps)
    tl.store(OUT + row * N + column, (x * scale[:, None] * weight).to(OUT.dtype.element_ty), mask=real)


def rms_norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Return x / sqrt(mean(x²) + eps) · weight over the last dimension, computed in float32, in x's dtype."""
    n = x.shape[-1]
    rows = x.reshape(-1, n)
    rows = rows if rows.stride(-1) == 1 else rows.contiguous()
    out = torch.empty(rows.shape, dtype=x.dtype, device=x.device)
    count, width = rows.shape[0], triton.next_power_of_2(n)
    at_once = max(1, _NORM_ELEMENTS // width)  # Independent of the row count, for batch invariance.
    if count:
        _rms_norm[(triton.cdiv(count, at_once),)](
            rows, weight, out, count, rows.stride(0), eps, N=n, N_PAD=width, ROWS=at_once
        )
    return out.view(x.shape)


@triton.jit
def _add_norm(
    X, RESIDUAL, WEIGHT, OUT, FP8, SCALES, eps, N: tl.constexpr, N_PAD: tl.constexpr, CENTERED: tl.constexpr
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
    out = (x * tl.rsqrt(tl.sum(x * x, 0) / N + eps) * weight).to(OUT.dtype.element_ty)
    tl.store(OUT + at, out, mask=real)
    if FP8 is not None:
        store_quantized(out, FP8, SCALES, 0, N)


def add_rms_norm(x: Tensor, residual: Tensor, weight: Tensor, eps: float, centered: bool, fp8: bool = False) -> Tensor:
    """Add `x` to the contiguous `residual` in place and return its RMSNorm. A centered norm scales by 1 + weight."""
    out, width = torch.empty_like(residual), x.shape[-1]
    _add_norm[(x.numel() // width,)](
        x.contiguous(), residual, weight, out, *attach_quantized(out, fp8), eps,
        N=width, N_PAD=triton.next_power_of_2(width), CENTERED=int(centered), num_warps=8,
    )  # fmt: skip
    return out


@triton.jit
def _swiglu(
    X, OUT, FP8, SCALES, KIND: tl.constexpr, ALPHA: tl.constexpr, LIMIT: tl.constexpr,
    N: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    column = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    if KIND == "relu2":
        out = squared_relu(tl.load(X + row * N + column, mask=column < N, other=0.0).to(tl.float32))
    else:
        gate = tl.load(X + row * 2 * N + column, mask=column < N, other=0.0).to(tl.float32)
        up = tl.load(X + row * 2 * N + N + column, mask=column < N, other=0.0).to(tl.float32)
        out = activate(gate, up, KIND, ALPHA, LIMIT)
    out = out.to(OUT.dtype.element_ty)
    tl.store(OUT + row * N + column, out, mask=column < N)
    if FP8 is not None:
        store_quantized(out, FP8, SCALES, tl.program_id(1) * COLUMNS, N)


def swiglu(x: Tensor, fp8: bool = False, activation: tuple[str, float, float] = ("silu", 1.0, 0.0)) -> Tensor:
    """Apply an `Activation`, by default silu(gate) * up. The last dimension of `x` holds any gate, then up."""
    width = x.shape[-1] if activation[0] == "relu2" else x.shape[-1] // 2
    out = x.new_empty(*x.shape[:-1], width)
    _swiglu[(out.numel() // width, triton.cdiv(width, 1024))](
        x.contiguous(), out, *attach_quantized(out, fp8), *activation, N=width, COLUMNS=1024
    )
    return out
