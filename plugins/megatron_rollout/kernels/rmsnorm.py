"""Batch-invariant Triton kernel for RMSNorm."""

from __future__ import annotations

import torch
import triton
import triton.language as tl

#: The number of elements that one program normalizes.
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


def rms_norm(x: torch.Tensor, weight: torch.Tensor, eps: float) -> torch.Tensor:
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
