"""RMSNorm with the residual sum, and QK-norm with RoPE and the write into the KV cache."""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor


def _rows_at_once(width: int, elements: int) -> int:
    return max(1, (16384 if triton.knobs.runtime.interpret else elements) // width)


@triton.jit(do_not_specialize=["rows", "adds"])
def _add_norm(
    X, UPDATE, WEIGHT, OUT, rows, adds, eps, N: tl.constexpr, N_PAD: tl.constexpr, ROWS: tl.constexpr, CENTERED: tl.constexpr
):  # fmt: skip
    row = (tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS))[:, None]
    column = tl.arange(0, N_PAD)[None]
    at, real = row * N + column, (row < rows) & (column < N)
    update = tl.load(UPDATE + at, mask=real & (adds != 0), other=0.0).to(tl.float32)
    x = (tl.load(X + at, mask=real, other=0.0).to(tl.float32) + update).to(OUT.dtype.element_ty)
    tl.store(X + at, x, mask=real & (adds != 0))
    x = x.to(tl.float32)
    weight = tl.load(WEIGHT + column, mask=column < N, other=0.0).to(tl.float32)
    if CENTERED:
        weight += 1
    scale = tl.rsqrt(tl.sum(x * x, 1) / N + eps)[:, None]
    tl.store(OUT + at, (x * scale * weight).to(OUT.dtype.element_ty), mask=real)


def add_norm(x: Tensor, update: Tensor | None, weight: Tensor, eps: float, *, centered: bool = False) -> Tensor:
    """Add `update`, if there is one, to `x` in place, and return the RMSNorm of `x`. Both are contiguous.

    A zero-`centered` norm multiplies by 1 + `weight`, in float32.
    """
    out, width = torch.empty_like(x), x.shape[-1]
    rows, padded = x.numel() // width, triton.next_power_of_2(width)
    at_once = _rows_at_once(padded, 2048)
    _add_norm[(triton.cdiv(rows, at_once),)](
        x, x if update is None else update, weight, out, rows, int(update is not None), eps,
        N=width, N_PAD=padded, ROWS=at_once, CENTERED=centered, num_warps=8, enable_fp_fusion=False,
    )  # fmt: skip
    return out


@triton.jit(do_not_specialize=["rows", "kv_heads", "group", "block_size", "c_block", "c_place", "c_head"])
def _rotate(
    QKV, OUT, KEYS, VALUES, Q_NORM, K_NORM, COS, SIN, POSITIONS, PLACES, eps, q_scale,
    rows, kv_heads, group, block_size, c_block, c_place, c_head,
    D: tl.constexpr, D_PAD: tl.constexpr, HALF: tl.constexpr, INTERLEAVED: tl.constexpr, ROWS: tl.constexpr,
    CENTERED: tl.constexpr,
):  # fmt: skip
    """Apply QK-norm and RoPE, and cache keys and values. A row is one head of one token, and cache strides count heads."""
    row = (tl.program_id(0) * ROWS + tl.arange(0, ROWS))[:, None]
    dims = tl.arange(0, D_PAD)[None]
    there, real = row < rows, (row < rows) & (dims < D)
    member, kv_row = row % (group + 2), row // (group + 2)
    token, is_query = kv_row // kv_heads, member < group
    rotated = dims < 2 * HALF
    if INTERLEAVED:
        leads, angle, partners = dims % 2 == 0, dims // 2, tl.where(rotated, dims ^ 1, dims)
    else:
        leads, angle = dims < HALF, dims % HALF
        partners = tl.where(rotated, (dims + HALF) % (2 * HALF), dims)
    source = QKV + row.to(tl.int64) * D
    raw = tl.load(source + dims, mask=real, other=0.0)
    x, partner = raw.to(tl.float32), tl.load(source + partners, mask=real, other=0.0).to(tl.float32)
    if Q_NORM is not None:
        scale = tl.rsqrt(tl.sum(x * x, 1) / D + eps)[:, None]
        x *= scale * _norm_weight(Q_NORM, K_NORM, is_query, dims, D, CENTERED)
        partner *= scale * _norm_weight(Q_NORM, K_NORM, is_query, partners, D, CENTERED)
    angle += tl.load(POSITIONS + token, mask=there, other=0) * HALF
    cos = tl.load(COS + angle, mask=rotated, other=1.0).to(tl.float32)
    sin = tl.load(SIN + angle, mask=rotated, other=0.0).to(tl.float32)
    x = (x * cos + partner * tl.where(leads, -sin, sin)) * tl.where(is_query & rotated, q_scale, 1.0)
    x = x.to(OUT.dtype.element_ty)
    tl.store(OUT + (kv_row.to(tl.int64) * group + member) * D + dims, x, mask=real & is_query)
    place = tl.load(PLACES + token, mask=there, other=0)
    at = ((place // block_size).to(tl.int64) * c_block + place % block_size * c_place + kv_row % kv_heads * c_head) * D
    tl.store(KEYS + at + dims, x, mask=real & (member == group))
    tl.store(VALUES + at + dims, raw, mask=real & (member > group))


@triton.jit
def _norm_weight(Q_NORM, K_NORM, is_query, dims, D: tl.constexpr, CENTERED: tl.constexpr):
    of_query, of_key = tl.load(Q_NORM + dims, mask=dims < D), tl.load(K_NORM + dims, mask=dims < D)
    weight = tl.where(is_query, of_query, of_key).to(tl.float32)
    return weight + 1 if CENTERED else weight


def rotate_and_cache(
    qkv: Tensor,
    cache: tuple[Tensor, ...],
    rope: tuple[Tensor, Tensor],
    positions: Tensor,
    places: Tensor,
    *,
    norms: tuple[Tensor | None, Tensor | None],
    eps: float,
    interleaved: bool,
    query_scale: float,
    centered: bool = False,
) -> Tensor:
    """Apply QK-norm and RoPE, write the keys and values into the KV cache, and return the queries [tokens, heads, width].

    Args:
        qkv: [tokens, KV heads x (group + 2) x width], contiguous. Each KV head has its queries, its key and its value.
        cache: Keys and values, [blocks, block size, KV heads, width], with equal strides.
        rope: Cosines and sines, [positions, rotated width / 2].
        positions, places: int32 [tokens], the rows of `rope`, and the KV cache slots (block * block size + offset).
        norms: The weights of the query's and the key's RMSNorm.
        eps: The epsilon of these norms.
        interleaved: Whether RoPE rotates neighboring dimensions.
        query_scale: A factor on the rotated dimensions of the queries.
        centered: Whether the norms multiply by 1 + their weight.
    """
    _, block_size, kv_heads, width = cache[0].shape
    rows, group, padded = qkv.numel() // width, qkv.shape[1] // (kv_heads * width) - 2, triton.next_power_of_2(width)
    out, at_once = qkv.new_empty(len(qkv), kv_heads * group, width), _rows_at_once(padded, 1024)
    _rotate[(triton.cdiv(rows, at_once),)](
        qkv, out, *cache, *norms, *rope, positions, places, eps, query_scale, rows, kv_heads, group, block_size,
        *(stride // width for stride in cache[0].stride()[:3]),
        D=width, D_PAD=padded, HALF=rope[0].shape[1], INTERLEAVED=interleaved, ROWS=at_once, CENTERED=centered,
        enable_fp_fusion=False,
    )  # fmt: skip
    return out
