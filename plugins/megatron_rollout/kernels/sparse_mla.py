"""Kernels of sparse MLA: the indexer's scores, their top-k, and attention over the selected rows of the KV cache.

All lengths are read on the device, so one CUDA graph serves any sequences. A token is described by its position and by
its request's row of the block table. Padding tokens have the row -1.
"""

from __future__ import annotations

import math

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.planned_attention import padded


@triton.jit
def _visible(ROWS, POSITIONS, token):
    """Return the token's row of the block table, and the number of keys that it sees."""
    row = tl.load(ROWS + token).to(tl.int64)
    return row, tl.where(row >= 0, tl.load(POSITIONS + token) + 1, 0)


@triton.jit
def _score(
    Q, WEIGHTS, KEYS, TABLE, ROWS, POSITIONS, RANKS, table_width,
    HEADS: tl.constexpr, HEADS_PAD: tl.constexpr, D: tl.constexpr, D_PAD: tl.constexpr, BLOCK: tl.constexpr,
    TOP_K: tl.constexpr, TILE: tl.constexpr,
):  # fmt: skip
    """Compute a token's indexer scores, and store them as integers whose unsigned order is that of the scores."""
    token = tl.program_id(0).to(tl.int64)
    row, visible = _visible(ROWS, POSITIONS, token)
    if visible > TOP_K:
        heads, dims = tl.arange(0, HEADS_PAD), tl.arange(0, D_PAD)[None]
        at = (token * HEADS + heads[:, None]) * D + dims
        q = tl.load(Q + at, mask=(heads[:, None] < HEADS) & (dims < D), other=0.0)
        weights = tl.load(WEIGHTS + token * HEADS + heads, mask=heads < HEADS, other=0.0).to(tl.float32)
        for first in range(tl.program_id(1) * TILE, visible, tl.num_programs(1) * TILE):
            columns = first + tl.arange(0, TILE)
            real = columns < visible
            blocks = tl.load(TABLE + row * table_width + columns // BLOCK, mask=real, other=0).to(tl.int64)
            places = blocks * BLOCK + columns % BLOCK
            k = tl.load(KEYS + places[:, None] * D + dims, mask=real[:, None] & (dims < D), other=0.0).to(q.dtype)
            by_head = tl.maximum(tl.dot(k, tl.trans(q), input_precision="ieee"), 0.0)
            scores = tl.sum(by_head * weights[None], 1)
            bits = tl.where(scores == 0, 0, scores.to(tl.int32, bitcast=True))  # The two zeros are equal.
            tl.store(RANKS + token * table_width * BLOCK + columns, bits ^ (bits >> 31 | -(2**31)), mask=real)


@triton.jit
def _top_k(RANKS, ROWS, POSITIONS, OUT, length, TOP_K: tl.constexpr, TILE: tl.constexpr):
    """Store the positions of a token's top-k keys by radix select: find the k-th largest score byte by byte."""
    token = tl.program_id(0).to(tl.int64)
    _, visible = _visible(ROWS, POSITIONS, token)
    lanes, ranks_at, out = tl.arange(0, TILE), RANKS + token * length, OUT + token * TOP_K
    if visible <= TOP_K:
        for first in range(0, TOP_K, TILE):
            tl.store(out + first + lanes, tl.where(first + lanes < visible, first + lanes, -1), first + lanes < TOP_K)
    else:
        digits = tl.arange(0, 256)
        # The leading bytes of the k-th rank, and how many of the ranks that begin with them are selected.
        prefix, wanted = tl.full((), 0, tl.uint32), tl.full((), TOP_K, tl.int32)
        for shift in tl.static_range(24, -1, -8):
            counts = tl.zeros((256,), tl.int32)
            for first in range(0, visible, TILE):
                real = first + lanes < visible
                leading = tl.load(ranks_at + first + lanes, mask=real, other=0).to(tl.uint32, bitcast=True) >> shift
                counts += tl.histogram((leading & 255).to(tl.int32), 256, mask=real & (leading >> 8 == prefix))
            at_least = tl.sum(counts) - tl.cumsum(counts, 0) + counts
            digit = tl.max(tl.where(at_least >= wanted, digits, 0))
            wanted -= tl.sum(tl.where(digits > digit, counts, 0))
            prefix = prefix << 8 | digit.to(tl.uint32)
        stored = tl.full((), 0, tl.int32)
        for first in range(0, visible, TILE):
            real = first + lanes < visible
            ranks = tl.load(ranks_at + first + lanes, mask=real, other=0).to(tl.uint32, bitcast=True)
            tied = real & (ranks == prefix)
            taken = (real & (ranks > prefix)) | (tied & (tl.cumsum(tied.to(tl.int32), 0) <= wanted))
            tl.store(out + stored + tl.cumsum(taken.to(tl.int32), 0) - 1, first + lanes, mask=taken)
            stored += tl.sum(taken.to(tl.int32))
            wanted -= tl.sum(tied.to(tl.int32))


def select(
    queries: Tensor, weights: Tensor, keys: Tensor, table: Tensor, rows: Tensor, positions: Tensor, out: Tensor
) -> None:
    """Store the positions of each token's best keys in ascending order, followed by -1. Of equal scores, the first wins.

    All tensors are contiguous. It temporarily takes 4 bytes for each token and each position that `table` can address.

    Args:
        queries: [tokens, heads, width].
        weights: [tokens, heads].
        keys: The indexer's cache, [blocks, block size, width].
        table: The block table, [requests, blocks].
        rows, positions: [tokens].
        out: int32 [tokens, top-k].
    """
    (tokens, heads, width), block, top_k = queries.shape, keys.shape[1], out.shape[1]
    length = table.shape[1] * block
    ranks = torch.empty(tokens, length, dtype=torch.int32, device=out.device)
    _score[tokens, min(triton.cdiv(length, 1024), triton.cdiv(2048, tokens))](
        queries, weights, keys, table, rows, positions, ranks, table.shape[1],
        HEADS=heads, HEADS_PAD=padded(heads), D=width, D_PAD=padded(width), BLOCK=block, TOP_K=top_k,
        TILE=256 // keys.element_size(),
    )  # fmt: skip
    _top_k[(tokens,)](ranks, rows, positions, out, length, TOP_K=top_k, TILE=min(2048, padded(top_k)), num_warps=8)


@triton.jit
def _attend(
    Q, CACHE, SCALES, ROPE_SCALES, PLACES, ROWS, POSITIONS, OUT, scale,
    HEADS: tl.constexpr, GROUP: tl.constexpr, RANK: tl.constexpr, RANK_PAD: tl.constexpr, ROPE: tl.constexpr,
    ROPE_PAD: tl.constexpr, TOP_K: tl.constexpr, TILE: tl.constexpr,
):  # fmt: skip
    token, heads = tl.program_id(0).to(tl.int64), (tl.program_id(1) * GROUP + tl.arange(0, GROUP))[:, None]
    dims, rope_dims = tl.arange(0, RANK_PAD)[None], tl.arange(0, ROPE_PAD)[None]
    query = Q + (token * HEADS + heads) * (RANK + ROPE)
    q = tl.load(query + dims, mask=(heads < HEADS) & (dims < RANK), other=0.0)
    q_rope = tl.load(query + RANK + rope_dims, mask=(heads < HEADS) & (rope_dims < ROPE), other=0.0)
    acc, total = tl.zeros((GROUP, RANK_PAD), tl.float32), tl.zeros((GROUP,), tl.float32)
    largest = tl.full((GROUP,), -float("inf"), tl.float32)
    _, visible = _visible(ROWS, POSITIONS, token)
    count = tl.minimum(visible, TOP_K)
    for first in range(0, count, TILE):
        columns = first + tl.arange(0, TILE)
        real = columns < count
        places = tl.load(PLACES + token * TOP_K + columns, mask=real, other=0).to(tl.int64)
        key = CACHE + places[:, None] * (RANK + ROPE)
        k = tl.load(key + dims, mask=real[:, None] & (dims < RANK), other=0.0).to(q.dtype)
        k_rope = tl.load(key + RANK + rope_dims, mask=real[:, None] & (rope_dims < ROPE), other=0.0).to(q.dtype)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee")
        rotated = tl.dot(q_rope, tl.trans(k_rope), input_precision="ieee")
        if SCALES is not None:
            latent_scales = tl.load(SCALES + places, mask=real, other=0.0)[None]
            scores *= latent_scales
            rotated *= tl.load(ROPE_SCALES + places, mask=real, other=0.0)[None]
        scores = tl.where(real[None], (scores + rotated) * scale, -float("inf"))
        new = tl.maximum(largest, tl.max(scores, 1))
        weights, decay = tl.exp2(scores - new[:, None]), tl.exp2(largest - new)
        total = total * decay + tl.sum(weights, 1)
        if SCALES is not None:
            weights *= latent_scales
        acc = tl.dot(weights.to(k.dtype), k, acc * decay[:, None], input_precision="ieee")
        largest = new
    out = acc / tl.where(count > 0, total, 1.0)[:, None]
    tl.store(OUT + (token * HEADS + heads) * RANK + dims, out.to(q.dtype), mask=(heads < HEADS) & (dims < RANK))


def attend(
    q: Tensor,
    cache: Tensor,
    places: Tensor,
    rows: Tensor,
    positions: Tensor,
    rank: int,
    scale: float,
    scales: tuple[Tensor, Tensor] | None = None,
) -> Tensor:
    """Return the attention [tokens, heads, rank] over the selected rows of the cache, which are all that it reads.

    Args:
        q: The absorbed queries, contiguous [tokens, heads, rank + rope].
        cache: The latents and RoPE keys, contiguous [KV slots, rank + rope].
        places: int32 [tokens, top-k], the selected rows of `cache`. The unused entries come last.
        rows, positions: [tokens].
        scales: For an FP8 cache, each slot's scales of the latent and of the RoPE key, contiguous.
    """
    tokens, heads, width = q.shape
    out = q.new_empty(tokens, heads, rank)
    _attend[tokens, triton.cdiv(heads, 16)](
        q, cache, *(scales or (None, None)), places, rows, positions, out, scale * math.log2(math.e),
        HEADS=heads, GROUP=16, RANK=rank, RANK_PAD=padded(rank), ROPE=width - rank, ROPE_PAD=padded(width - rank),
        TOP_K=places.shape[1], TILE=64 // q.element_size(), num_stages=2,
    )  # fmt: skip
    return out
