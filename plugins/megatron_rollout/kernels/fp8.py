"""FP8 matrix products with block scales (DeepSeek-V3, arXiv:2412.19437, section 3.3).

Activations have one scale per token and 128 channels. The tensor cores multiply 128 channels at a time, and the partial
products are scaled and summed in float32. `fp8_tilings` chooses between cuBLAS, DeepGEMM and a Triton kernel with
split-K, which also covers the shapes that the libraries do not support.
"""

from __future__ import annotations

import functools
import importlib.util
from typing import Any, NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor
from triton.tools.tensor_descriptor import TensorDescriptor

from megatron_rollout.kernels.fp8_tilings import WITHOUT_CUBLAS, Tiling, dense_tiling, prefers_deep_gemm


class Activations(NamedTuple):
    """Quantized activations: FP8 `values` [tokens, channels] and float32 `scales` [channels / 128, tokens]."""

    values: Tensor
    scales: Tensor

    @classmethod
    def empty_like(cls, x: Tensor) -> Activations:
        """Allocate the quantized form of `x` [..., channels]."""
        tokens, channels = x.numel() // x.shape[-1], x.shape[-1]
        values = x.new_empty(tokens, channels, dtype=torch.float8_e4m3fn)
        return cls(values, x.new_empty(channels // 128, tokens, dtype=torch.float32))


def attach_quantized(out: Tensor, wanted: bool) -> Activations | tuple[None, None]:
    """Allocate a quantized copy of `out`, which the kernel that computes `out` must fill and `quantize` then returns.

    The copy is an attribute of the tensor, so that it passes through megatron-core's linear layers. `out` must not be
    modified afterwards. There is no copy unless it is `wanted` and 128 divides the channels.
    """
    if not wanted or out.shape[-1] % 128:
        return None, None
    return vars(out).setdefault("fp8_copy", Activations.empty_like(out))


@triton.jit
def store_quantized(x, VALUES, SCALES, first, N: tl.constexpr):
    """Quantize `x`, the channels from `first` on of a token with N channels. Grid axis 0 must be the tokens."""
    token = tl.program_id(0).to(tl.int64)
    GROUPS: tl.constexpr = x.shape[0] // 128
    groups = tl.reshape(x.to(tl.float32), [GROUPS, 128])
    scale = tl.maximum(tl.max(tl.abs(groups), 1), 1e-10) / 448
    group = first // 128 + tl.arange(0, GROUPS)
    tl.store(SCALES + group * tl.num_programs(0) + token, scale, mask=group < N // 128)
    values = tl.reshape(groups * (1 / scale)[:, None], [GROUPS * 128]).to(tl.float8e4nv)
    column = first + tl.arange(0, GROUPS * 128)
    tl.store(VALUES + token * N + column, values, mask=column < N)


@triton.jit
def _quantize(X, VALUES, SCALES, N: tl.constexpr, COLUMNS: tl.constexpr):
    first = tl.program_id(1) * COLUMNS
    column = first + tl.arange(0, COLUMNS)
    x = tl.load(X + tl.program_id(0).to(tl.int64) * N + column, mask=column < N, other=0.0)
    store_quantized(x, VALUES, SCALES, first, N)


def quantize(x: Tensor) -> Activations:
    """Quantize `x` [..., channels], unless the kernel that computed it has already done so."""
    if (out := vars(x).get("fp8_copy")) is None:
        out, channels = Activations.empty_like(x), x.shape[-1]
        _quantize[(len(out.values), triton.cdiv(channels, 1024))](x.contiguous(), *out, N=channels, COLUMNS=1024)
    return out


@triton.jit
def new_accumulator(TOKENS: tl.constexpr, OUTPUTS: tl.constexpr):
    """Return a zero accumulator for a tile. It is transposed below 64 tokens, since Hopper's instruction needs 64 rows."""
    return tl.zeros([OUTPUTS, TOKENS], tl.float32) if TOKENS < 64 else tl.zeros([TOKENS, OUTPUTS], tl.float32)


@triton.jit
def scaled_dot(x, w, token_scale):
    """Multiply x [tokens, 128] by w [outputs, 128] and a scale per token, in the layout of `new_accumulator`."""
    return tl.dot(w, x.T) * token_scale[None] if x.shape[0] < 64 else tl.dot(x, w.T) * token_scale[:, None]


@triton.jit(do_not_specialize=["tokens", "blocks_each"])
def _matmul(
    X, X_SCALE, W, W_SCALE, OUT, tokens, outputs, inputs, blocks_each,
    SCALE_ROWS: tl.constexpr, TOKENS: tl.constexpr, OUTPUTS: tl.constexpr, STAGES: tl.constexpr, TMA: tl.constexpr,
):  # fmt: skip
    """Compute a tile of OUT [splits, tokens, outputs] from `blocks_each` blocks of 128 input channels."""
    first_token, first_output, split = tl.program_id(0) * TOKENS, tl.program_id(1) * OUTPUTS, tl.program_id(2)
    token, output = first_token + tl.arange(0, TOKENS), first_output + tl.arange(0, OUTPUTS)
    x_row, w_row, blocks = tl.minimum(token, tokens - 1), tl.minimum(output, outputs - 1), inputs // 128
    if not TMA:
        x_at = X + x_row.to(tl.int64)[:, None] * inputs + tl.arange(0, 128)[None]
        w_at = W + w_row[:, None] * inputs + tl.arange(0, 128)[None]
    # A tile within one block has a single weight scale. It is loaded per token, because Triton prefetches no scalars.
    scale_row = w_row if SCALE_ROWS < OUTPUTS else first_output + tl.zeros([TOKENS], tl.int32)
    w_scale_at = W_SCALE + scale_row // SCALE_ROWS * blocks
    total = new_accumulator(TOKENS, OUTPUTS)
    for block in tl.range(split * blocks_each, tl.minimum((split + 1) * blocks_each, blocks), num_stages=STAGES):
        if TMA:
            x, w = X.load([first_token, block * 128]), W.load([first_output, block * 128])
        else:
            x, w = tl.load(x_at + block * 128), tl.load(w_at + block * 128)
        x_scale, w_scale = tl.load(X_SCALE + block * tokens + x_row), tl.load(w_scale_at + block)
        if SCALE_ROWS < OUTPUTS:
            total += scaled_dot(x, w, x_scale) * (w_scale[:, None] if TOKENS < 64 else w_scale[None])
        else:
            total += scaled_dot(x, w, x_scale * w_scale)
    if TOKENS < 64:
        total = total.T
    at = OUT + (split * tokens + token).to(tl.int64)[:, None] * outputs + output[None]
    tl.store(at, total.to(OUT.dtype.element_ty), mask=(token < tokens)[:, None] & (output < outputs)[None])


@triton.jit
def _sum_splits(PARTS, OUT, size, SPLITS: tl.constexpr, ELEMENTS: tl.constexpr):
    at = tl.program_id(0) * ELEMENTS + tl.arange(0, ELEMENTS)
    total = tl.zeros([ELEMENTS], tl.float32)
    for split in tl.static_range(SPLITS):
        total += tl.load(PARTS + split * size + at, mask=at < size)
    tl.store(OUT + at, total.to(OUT.dtype.element_ty), mask=at < size)


def triton_matmul(
    x: Activations, weight: Tensor, scale: Tensor, scale_rows: int, dtype: torch.dtype, tiling: Tiling
) -> Tensor:
    """Compute the block-scaled FP8 product x W^T with the Triton kernel and this `tiling`. See `matmul`."""
    tokens, (outputs, inputs) = len(x.values), weight.shape
    tiles, blocks = (triton.cdiv(tokens, tiling.tokens), triton.cdiv(outputs, tiling.outputs)), inputs // 128
    blocks_each = triton.cdiv(blocks, max(1, min(tiling.programs // (tiles[0] * tiles[1]), blocks // 4, 8)))
    splits = triton.cdiv(blocks, blocks_each)
    out = scale.new_empty(tokens, outputs, dtype=dtype)
    parts = out if splits == 1 else scale.new_empty(splits, tokens, outputs)

    def operand(matrix: Tensor, rows: int) -> Any:
        return TensorDescriptor.from_tensor(matrix, [rows, 128]) if tiling.tma else matrix

    _matmul[(*tiles, splits)](
        operand(x.values, tiling.tokens), x.scales, operand(weight, tiling.outputs), scale, parts,
        tokens, outputs, inputs, blocks_each, SCALE_ROWS=scale_rows, TOKENS=tiling.tokens, OUTPUTS=tiling.outputs,
        STAGES=tiling.stages, TMA=tiling.tma, num_warps=tiling.warps, num_stages=tiling.stages,
    )  # fmt: skip
    if splits > 1:
        _sum_splits[(triton.cdiv(out.numel(), 512),)](parts, out, out.numel(), SPLITS=splits, ELEMENTS=512)
    return out


def cublas_matmul(x: Activations, weight: Tensor, scale: Tensor, dtype: torch.dtype) -> Tensor:
    """Compute the block-scaled FP8 product x W^T with cuBLAS, which needs scales of whole 128 x 128 blocks."""
    return torch._scaled_mm(x.values, weight.t(), x.scales.t(), scale.t(), out_dtype=dtype)


def deep_gemm_matmul(x: Activations, weight: Tensor, scale: Tensor) -> Tensor:
    """Compute the FP8 product x W^T in bfloat16 with DeepGEMM, which compiles a kernel with nvcc on first use."""
    import deep_gemm

    out = scale.new_empty(len(x.values), len(weight), dtype=torch.bfloat16)
    deep_gemm.fp8_gemm_nt((x.values, x.scales.t()), (weight, scale), out)
    return out


@functools.cache
def has_deep_gemm() -> bool:
    """Return whether the optional DeepGEMM package is installed."""
    return importlib.util.find_spec("deep_gemm") is not None


@functools.cache
def _libraries_support(device: torch.device) -> bool:
    version = tuple(map(int, (torch.version.cuda or "0").split(".")))
    return device.type == "cuda" and version >= (12, 9) and torch.cuda.get_device_capability(device)[0] == 9


def matmul(x: Activations, weight: Tensor, scale: Tensor, scale_rows: int, dtype: torch.dtype) -> Tensor:
    """Return x W^T as [tokens, outputs] in `dtype`.

    Args:
        x: The quantized input.
        weight: FP8 [outputs, inputs]. 128 must divide the inputs.
        scale: float32 [outputs / scale_rows, inputs / 128].
        scale_rows: The number of consecutive rows that share a scale, which is a divisor of 128.
    """
    tokens, (outputs, inputs) = len(x.values), weight.shape
    tiling = dense_tiling(tokens, outputs)
    # cuBLAS needs the rows of both scale matrices aligned to 16 bytes.
    aligned = scale_rows == 128 and not (tokens % 4 or inputs % 512 or outputs % 128)
    if aligned and _libraries_support(weight.device):
        if dtype == torch.bfloat16 and prefers_deep_gemm(tokens, outputs) and has_deep_gemm():
            return deep_gemm_matmul(x, weight, scale)
        if tiling is None:
            return cublas_matmul(x, weight, scale, dtype)
    return triton_matmul(x, weight, scale, scale_rows, dtype, tiling or WITHOUT_CUBLAS)
