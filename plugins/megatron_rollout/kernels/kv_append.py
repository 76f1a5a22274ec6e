"""Kernels that apply QK-norm and RoPE to a step's tokens and write their keys and values into the KV cache.

Each product and sum of RoPE is rounded as megatron-core's unfused path rounds it.
"""

from __future__ import annotations

import triton
import triton.language as tl
from torch import Tensor


@triton.jit
def _rotate(x, partner, cos, signed_sin, TYPE: tl.constexpr):
    return ((x * cos).to(TYPE).to(tl.float32) + (partner * signed_sin).to(TYPE).to(tl.float32)).to(TYPE)


@triton.jit
def _norm_and_rotate(ROW, real, NORM, dims, partners, cos, signed_sin, eps, D: tl.constexpr, CENTERED: tl.constexpr):
    TYPE: tl.constexpr = ROW.dtype.element_ty
    x = tl.load(ROW + dims, mask=real, other=0.0).to(tl.float32)
    partner = tl.load(ROW + partners, mask=real, other=0.0).to(tl.float32)
    if NORM is not None:
        weight = tl.load(NORM + dims, mask=dims < D, other=0.0).to(tl.float32) + CENTERED
        partner_weight = tl.load(NORM + partners, mask=dims < D, other=0.0).to(tl.float32) + CENTERED
        scale = tl.rsqrt(tl.sum(x * x, 1) / D + eps)[:, None]
        x = (x * scale * weight).to(TYPE).to(tl.float32)
        partner = (partner * scale * partner_weight).to(TYPE).to(tl.float32)
    return _rotate(x, partner, cos, signed_sin, TYPE)


@triton.jit
def _quantize(x, SCALE):
    """Store the FP8 scale of one token's vector `x`, and return `x` divided by that scale. See `engine.cache.fp8`."""
    x = x.to(tl.float32)
    scale = tl.maximum(tl.max(tl.abs(x)), 1e-20) / 448.0
    tl.store(SCALE, scale)
    return x / scale


@triton.jit
def _append(
    Q, K, V, OUT, KEYS, VALUES, K_SCALES, V_SCALES, Q_NORM, K_NORM, COS, SIN, POSITIONS, PLACES, eps,
    q_token, q_group, q_head, k_token, k_head, v_token, v_head, c_block, c_place, c_head,
    GROUP: tl.constexpr, GROUP_PAD: tl.constexpr, D: tl.constexpr, D_PAD: tl.constexpr, HALF: tl.constexpr,
    BLOCK: tl.constexpr, CENTERED: tl.constexpr,
):  # fmt: skip
    token, kv_head = tl.program_id(0).to(tl.int64), tl.program_id(1)
    dims, heads = tl.arange(0, D_PAD)[None], tl.arange(0, GROUP_PAD)[:, None]
    partners = dims + tl.where(dims < HALF, HALF, tl.where(dims < 2 * HALF, -HALF, 0))
    if HALF > 0:
        angle = tl.load(POSITIONS + token) * HALF + dims % HALF
        cos = tl.load(COS + angle, mask=dims < 2 * HALF, other=1.0).to(tl.float32)
        sin = tl.load(SIN + angle, mask=dims < 2 * HALF, other=0.0).to(tl.float32) * tl.where(dims < HALF, -1.0, 1.0)
    else:
        cos, sin = 1.0, 0.0
    place = tl.load(PLACES + token).to(tl.int64)
    real = (heads < GROUP) & (dims < D)
    v = tl.load(V + token * v_token + kv_head * v_head + dims, mask=dims < D)
    queries, key = Q + token * q_token + kv_head * q_group + heads * q_head, K + token * k_token + kv_head * k_head
    q = _norm_and_rotate(queries, real, Q_NORM, dims, partners, cos, sin, eps, D, CENTERED)
    k = _norm_and_rotate(key, dims < D, K_NORM, dims, partners, cos, sin, eps, D, CENTERED)
    tl.store(OUT + ((token * tl.num_programs(1) + kv_head) * GROUP + heads) * D + dims, q, mask=real)
    at = place // BLOCK * c_block + place % BLOCK * c_place + kv_head * c_head + dims
    if K_SCALES is not None:
        row = (place // BLOCK * c_block + place % BLOCK * c_place + kv_head * c_head) // D
        k, v = _quantize(k, K_SCALES + row), _quantize(tl.where(dims < D, v, 0.0), V_SCALES + row)
    tl.store(KEYS + at, k, mask=dims < D)
    tl.store(VALUES + at, v, mask=dims < D)


def append_kv(
    qkv: tuple[Tensor, Tensor, Tensor],
    cache: tuple[Tensor, Tensor],
    rope: tuple[Tensor, Tensor],
    positions: Tensor,
    places: Tensor,
    norms: tuple[Tensor | None, Tensor | None] = (None, None),
    eps: float = 0.0,
    centered: bool = False,
    *,
    scales: tuple[Tensor, Tensor] | None = None,
) -> Tensor:
    """Apply QK-norm and RoPE, write the keys and values into the KV cache, and return the queries [tokens, heads, width].

    Args:
        qkv: Queries [tokens, KV heads, group, width], and keys and values [tokens, KV heads, width]. Views are fine.
        cache: Keys and values, [blocks, block size, KV heads, width], with equal strides.
        rope: Cosines and sines, [positions, rotated width / 2]. That width may be 0.
        positions: Each token's position in its sequence.
        places: Each token's KV cache slot, block * block size + offset.
        norms: The weights of the query's and the key's RMSNorm, which `eps` and `centered` describe.
        scales: The scales of an FP8 cache, [blocks, block size, KV heads], laid out like its vectors.
    """
    q, k, v = qkv
    tokens, kv_heads, group, width = q.shape
    out = q.new_empty(tokens, kv_heads * group, width)
    group_pad, width_pad = triton.next_power_of_2(group), triton.next_power_of_2(width)
    half = rope[0].shape[1]
    _append[(tokens, kv_heads)](
        q, k, v, out, *cache, *(scales or (None, None)), *norms, *(rope if half else (None, None)), positions, places, eps,
        *q.stride()[:3], *k.stride()[:2], *v.stride()[:2], *cache[0].stride()[:3],
        GROUP=group, GROUP_PAD=group_pad, D=width, D_PAD=width_pad, HALF=half, BLOCK=cache[0].shape[1],
        CENTERED=int(centered), num_warps=min(8, max(1, group_pad * width_pad // 512)), enable_fp_fusion=False,
    )  # fmt: skip
    return out


@triton.jit
def _append_latent(
    Q_ROPE, DOWN, OUT, CACHE, SCALES, ROPE_SCALES, NORM, COS, SIN, POSITIONS, PLACES, eps, q_token, q_head,
    HEADS: tl.constexpr, HEADS_PAD: tl.constexpr, RANK: tl.constexpr, RANK_PAD: tl.constexpr, ROPE: tl.constexpr,
    ROPE_PAD: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    dims, heads, columns = tl.arange(0, ROPE_PAD)[None], tl.arange(0, HEADS_PAD)[:, None], tl.arange(0, RANK_PAD)
    angle = tl.load(POSITIONS + token) * (ROPE // 2) + dims // 2
    cos = tl.load(COS + angle, mask=dims < ROPE, other=1.0).to(tl.float32)
    sin = tl.load(SIN + angle, mask=dims < ROPE, other=0.0).to(tl.float32) * tl.where(dims % 2 == 0, -1.0, 1.0)
    weight = tl.load(NORM + columns, mask=columns < RANK, other=0.0).to(tl.float32)
    source, target = DOWN + token * (RANK + ROPE), CACHE + tl.load(PLACES + token).to(tl.int64) * (RANK + ROPE)
    real = (heads < HEADS) & (dims < ROPE)
    x = tl.load(source + columns, mask=columns < RANK, other=0.0).to(tl.float32)
    q = _norm_and_rotate(Q_ROPE + token * q_token + heads * q_head, real, None, dims, dims ^ 1, cos, sin, eps, ROPE, 0)
    k = _norm_and_rotate(source + RANK, dims < ROPE, None, dims, dims ^ 1, cos, sin, eps, ROPE, 0)
    latent = x * tl.rsqrt(tl.sum(x * x, 0) / RANK + eps) * weight
    if SCALES is not None:
        place = tl.load(PLACES + token)
        latent, k = _quantize(latent.to(DOWN.dtype.element_ty), SCALES + place), _quantize(k, ROPE_SCALES + place)
    tl.store(target + columns, latent.to(CACHE.dtype.element_ty), mask=columns < RANK)
    tl.store(target + RANK + dims, k, mask=dims < ROPE)
    tl.store(OUT + (token * HEADS + heads) * (RANK + ROPE) + RANK + dims, q, mask=real)


def append_latent(
    q_rope: Tensor,
    down: Tensor,
    queries: Tensor,
    cache: Tensor,
    rope: tuple[Tensor, Tensor],
    positions: Tensor,
    places: Tensor,
    norm: Tensor,
    eps: float,
    scales: tuple[Tensor, Tensor] | None = None,
) -> None:
    """For MLA, cache each token's normalized latent and RoPE key, and rotate `q_rope` into the end of `queries`.

    `q_rope` is [tokens, heads, rope]. `down` [tokens, rank + rope], `queries` [tokens, heads, rank + rope] and `cache`
    [blocks, block size, 1, rank + rope] are contiguous. RoPE is interleaved. See `append_kv` for the other arguments.
    """
    (tokens, heads, width), rank, pad = q_rope.shape, len(norm), triton.next_power_of_2
    _append_latent[(tokens,)](
        q_rope, down, queries, cache, *(scales or (None, None)), norm, *rope, positions, places, eps,
        *q_rope.stride()[:2], HEADS=heads, HEADS_PAD=pad(heads), RANK=rank, RANK_PAD=pad(rank), ROPE=width,
        ROPE_PAD=pad(width), enable_fp_fusion=False,
    )  # fmt: skip
