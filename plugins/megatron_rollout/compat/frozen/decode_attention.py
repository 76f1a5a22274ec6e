"""The Triton decode attention of megatron-core's own dynamic engine, with flash-attn's interface.

All query heads of a KV head share one program, so the cache is read once. Split-KV divides a request's keys to fill
the GPU, and a second kernel merges the splits.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any

import torch
import triton
import triton.language as tl

from megatron_rollout.compat.frozen.paged_attention import invariant_attention

_TILE = 64
_MAX_SPLITS = 16


@triton.jit
def _attend(
    Q, K, V, OUT, LSE, LENGTH, TABLE, scale,
    q_token, q_head, k_block, k_place, k_head, o_token, o_head, table_row,
    GROUP: tl.constexpr, GROUP_PAD: tl.constexpr, D: tl.constexpr, D_PAD: tl.constexpr, BLOCK: tl.constexpr,
    TILE: tl.constexpr, SPLITS: tl.constexpr,
):  # fmt: skip
    """Compute decode attention for one request, KV head and split.

    OUT is [requests, heads, dim]. With split-KV, it is [splits, requests, heads, dim] in float32, and LSE receives the
    base-2 log-sum-exp.
    """
    request = tl.program_id(0).to(tl.int64)
    kv_head = tl.program_id(1)
    split = tl.program_id(2)
    length = tl.load(LENGTH + request)
    share = tl.cdiv(tl.cdiv(length, TILE), SPLITS) * TILE
    start = split * share
    stop = tl.minimum(start + share, length)
    rows = tl.arange(0, GROUP_PAD)
    dims = tl.arange(0, D_PAD)
    places = tl.arange(0, TILE)
    heads = kv_head * GROUP + rows
    real_q = (rows < GROUP)[:, None] & (dims < D)[None]
    q = tl.load(Q + request * q_token + heads[:, None] * q_head + dims[None], mask=real_q, other=0.0)
    biggest = tl.full([GROUP_PAD], -float("inf"), tl.float32)
    total = tl.zeros([GROUP_PAD], tl.float32)
    acc = tl.zeros([GROUP_PAD, D_PAD], tl.float32)
    for first in range(start, stop, TILE):
        block = tl.load(TABLE + request * table_row + first // BLOCK).to(tl.int64)
        key = first + places
        real_k = (key < stop)[:, None] & (dims < D)[None]
        offset = block * k_block + (key % BLOCK)[:, None] * k_place + kv_head * k_head + dims[None]
        k = tl.load(K + offset, mask=real_k, other=0.0)
        v = tl.load(V + offset, mask=real_k, other=0.0)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee").to(tl.float32) * scale
        scores = tl.where((key < stop)[None], scores, -float("inf"))
        new = tl.maximum(biggest, tl.max(scores, 1))
        weights = tl.exp2(scores - new[:, None])
        decay = tl.exp2(biggest - new)
        acc = acc * decay[:, None] + tl.dot(weights.to(v.dtype), v, input_precision="ieee").to(tl.float32)
        total = total * decay + tl.sum(weights, 1)
        biggest = new
    out = acc / tl.where(total == 0, 1.0, total)[:, None]
    to = OUT + request * o_token + heads[:, None] * o_head + dims[None]
    if SPLITS == 1:
        tl.store(to, out.to(OUT.dtype.element_ty), mask=real_q)
    else:
        requests = tl.num_programs(0).to(tl.int64)
        heads_in_all = tl.num_programs(1) * GROUP
        tl.store(to + split * requests * o_token, out, mask=real_q)
        lse = tl.where(total == 0, -float("inf"), biggest + tl.log2(tl.where(total == 0, 1.0, total)))
        tl.store(LSE + (split * requests + request) * heads_in_all + heads, lse, mask=rows < GROUP)


@triton.jit
def _join(
    PARTS, LSE, OUT, o_token, o_head, D: tl.constexpr, D_PAD: tl.constexpr, SPLITS: tl.constexpr
):  # fmt: skip
    """Merge PARTS [splits, requests, heads, dim] by LSE [splits, requests, heads], one program per request and head."""
    request = tl.program_id(0).to(tl.int64)
    head = tl.program_id(1)
    rows = tl.num_programs(0).to(tl.int64) * tl.num_programs(1)
    row = request * tl.num_programs(1) + head
    splits = tl.arange(0, SPLITS)
    dims = tl.arange(0, D_PAD)
    lse = tl.load(LSE + splits * rows + row)
    top = tl.max(lse, 0)
    weight = tl.where(lse == -float("inf"), 0.0, tl.exp2(lse - tl.where(top == -float("inf"), 0.0, top)))
    whole = tl.sum(weight, 0)
    parts = tl.load(PARTS + (splits[:, None] * rows + row) * D + dims[None], mask=(dims < D)[None], other=0.0)
    out = tl.sum(parts * weight[:, None], 0) / tl.where(whole == 0, 1.0, whole)
    tl.store(OUT + request * o_token + head * o_head + dims, out.to(OUT.dtype.element_ty), mask=dims < D)


@cache
def _multiprocessors(device: int) -> int:
    return torch.cuda.get_device_properties(device).multi_processor_count


def split_count(requests: int, kv_heads: int, multiprocessors: int) -> int:
    """Return the power-of-two number of KV splits that gives each SM about two programs. More only add merge cost."""
    wanted = 2 * multiprocessors // max(1, requests * kv_heads)
    return max(1, min(_MAX_SPLITS, triton.next_power_of_2(wanted + 1) // 2))


def decode(
    q: torch.Tensor,
    k_cache: torch.Tensor,
    v_cache: torch.Tensor,
    lengths: torch.Tensor,
    table: torch.Tensor,
    scale: float | None = None,
    splits: int | None = None,
) -> torch.Tensor:
    """Compute decode attention, and return [requests, heads, dim].

    Args:
        q: [requests, heads, dim].
        k_cache: [blocks, block size, kv_heads, dim].
        v_cache: The same shape and strides as `k_cache`.
        lengths: int32 [requests], the number of keys. A length of 0 gives zeros.
        table: The block table, [requests, max blocks].
        scale: The softmax scale. The default is dim ** -0.5.
        splits: The default is `split_count`.
    """
    (requests, heads, dim), (_, block, kv_heads, _) = q.shape, k_cache.shape
    if block < 16 or block & (block - 1):
        raise ValueError(f"the Triton attention needs a KV block size that is a power of two >= 16, got {block}")
    if splits is None:
        splits = split_count(requests, kv_heads, _multiprocessors(q.device.index) if q.is_cuda else 1)
    out = torch.empty_like(q, memory_format=torch.contiguous_format)
    if not requests:
        return out
    group, padded = heads // kv_heads, max(16, triton.next_power_of_2(dim))
    parts, lse = out, out
    if splits > 1:
        parts = torch.empty((splits, requests, heads, dim), dtype=torch.float32, device=q.device)
        lse = torch.empty((splits, requests, heads), dtype=torch.float32, device=q.device)
    _attend[(requests, kv_heads, splits)](
        q, k_cache, v_cache, parts, lse, lengths, table, (dim**-0.5 if scale is None else scale) * 1.4426950408889634,
        q.stride(0), q.stride(1), *k_cache.stride()[:3], heads * dim, dim, table.stride(0),
        GROUP=group, GROUP_PAD=max(16, triton.next_power_of_2(group)), D=dim, D_PAD=padded, BLOCK=block,
        TILE=min(block, _TILE), SPLITS=splits, num_warps=4, num_stages=3,
    )  # fmt: skip
    if splits > 1:
        _join[(requests, heads)](
            parts, lse, out, out.stride(0), out.stride(1), D=dim, D_PAD=padded, SPLITS=splits, num_warps=1
        )
    return out


def kvcache(
    q: torch.Tensor,
    k_cache: torch.Tensor,
    v_cache: torch.Tensor,
    cache_seqlens: torch.Tensor,
    *,
    block_table: torch.Tensor,
    softmax_scale: float | None = None,
    invariant: bool = False,
    **_: Any,
) -> torch.Tensor:
    """Compute decode attention of q [requests, 1, heads, d], like `engine.attention.reference.kvcache`."""
    if not invariant:
        return decode(q[:, 0], k_cache, v_cache, cache_seqlens, block_table, softmax_scale)[:, None]
    cu_q = torch.arange(len(q) + 1, dtype=torch.int32, device=q.device)
    return invariant_attention(q[:, 0], k_cache, v_cache, cu_q, cache_seqlens, block_table, 1, softmax_scale)[:, None]


invariant_kvcache = partial(kvcache, invariant=True)
