"""Triton kernels for rotary position embedding (RoPE)."""

from __future__ import annotations

import torch
import triton
import triton.language as tl

# The kernel rounds after every operation, as megatron-core's unfused RoPE does, so the results are bitwise equal.


@triton.jit
def _rotated(x1, x2, cos, sin, TYPE: tl.constexpr):
    """Return the two halves after RoPE: (x1·cos − x2·sin, x2·cos + x1·sin).

    Every operation is rounded to TYPE, so callers must be launched with enable_fp_fusion=False.
    """
    a = (x1.to(tl.float32) * cos).to(TYPE).to(tl.float32) + (-x2.to(tl.float32) * sin).to(TYPE).to(tl.float32)
    b = (x2.to(tl.float32) * cos).to(TYPE).to(tl.float32) + (x1.to(tl.float32) * sin).to(TYPE).to(tl.float32)
    return a.to(TYPE), b.to(TYPE)


@triton.jit
def _rotate(
    X, COS, SIN, POSITION, x_token, x_head,
    HEADS: tl.constexpr, HALF: tl.constexpr, HEADS_PAD: tl.constexpr, HALF_PAD: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    position = tl.load(POSITION + token).to(tl.int64)
    heads = tl.arange(0, HEADS_PAD)[:, None]
    dims = tl.arange(0, HALF_PAD)[None]
    real = (heads < HEADS) & (dims < HALF)
    cos = tl.load(COS + position * HALF + dims, mask=dims < HALF, other=0.0).to(tl.float32)
    sin = tl.load(SIN + position * HALF + dims, mask=dims < HALF, other=0.0).to(tl.float32)
    first = X + token * x_token + heads * x_head + dims
    x1 = tl.load(first, mask=real, other=0.0)
    x2 = tl.load(first + HALF, mask=real, other=0.0)
    a, b = _rotated(x1, x2, cos, sin, X.dtype.element_ty)
    tl.store(first, a, mask=real)
    tl.store(first + HALF, b, mask=real)


class RotaryTable:
    """The RoPE cosine and sine tables, each [positions, dim / 2].

    Args:
        frequencies: [positions, 1, 1, dim] from megatron-core's `RotaryEmbedding`. Its two halves are equal.
        dtype: The dtype of the activations.
    """

    def __init__(self, frequencies: torch.Tensor, dtype: torch.dtype) -> None:
        half = frequencies.reshape(frequencies.shape[0], -1).chunk(2, -1)[0]
        self.dim = 2 * half.shape[1]
        self.cos = half.cos().to(dtype).contiguous()
        self.sin = half.sin().to(dtype).contiguous()

    def rotate_(self, x: torch.Tensor, positions: torch.Tensor) -> None:
        """Apply RoPE to x [n, heads, dim] in place. `positions` [n] must be below the table's length."""
        n, heads, dim = x.shape
        self._check(dim, x)
        if n:
            _rotate[(n,)](
                x, self.cos, self.sin, positions, x.stride(0), x.stride(1),
                HEADS=heads, HALF=dim // 2,
                HEADS_PAD=triton.next_power_of_2(heads), HALF_PAD=triton.next_power_of_2(dim // 2), num_warps=4,
                enable_fp_fusion=False,
            )  # fmt: skip

    def _check(self, dim: int, x: torch.Tensor) -> None:
        if dim != self.dim or x.stride(-1) != 1:
            raise ValueError(
                f"the RoPE table needs contiguous heads of size {self.dim}, got size {dim} with stride {x.stride(-1)}"
            )
