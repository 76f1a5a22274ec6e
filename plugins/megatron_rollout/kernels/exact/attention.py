"""Paged attention with split-KV at fixed positions. Decode, prefill and training run the same compiled kernel.

Every `SPLIT` keys, counted from the start of the sequence, get an online softmax of their own, and these are merged from
left to right. It makes no difference whether one program does all of that, or one program per split and then `_merge`.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping

import numpy as np
import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.config import INVARIANT_TILE
from megatron_rollout.kernels.exact.products import shared_memory

SPLIT = 512
#: The query heads in one work item, over all its tokens.
ROWS = 64
#: The most partial results in a step. Requests that do not fit are not split, which only costs time.
MOST_PARTS = 4096
_NO_SCORE = tl.constexpr(-1e30)


@triton.jit
def _merged(acc, total, largest, part_acc, part_total, part_largest):
    new = tl.maximum(largest, part_largest)
    old, weight = tl.exp2(largest - new), tl.exp2(part_largest - new)
    return acc * old[:, None] + part_acc * weight[:, None], total * old + part_total * weight, new


@triton.jit
def _normalized(acc, total):
    return acc * (1 / tl.where(total == 0, 1.0, total))[:, None]


@triton.jit
def _softmax(
    acc, total, largest, q, visible, K, V, BLOCKS, start, stop, scale, block_size, k_block, k_place,
    D: tl.constexpr, TILE: tl.constexpr, MASKED: tl.constexpr,
):  # fmt: skip
    """Continue the online softmax over the tiles from `start` to `stop`. A tile that a row cannot see changes nothing."""
    places, dims = tl.arange(0, TILE), tl.arange(0, q.shape[1])[None]
    within = (places * k_place)[:, None] * D + dims
    for first in range(start, stop, TILE):
        at = (tl.load(BLOCKS + first // block_size).to(tl.int64) * k_block + first % block_size * k_place) * D
        if MASKED or q.shape[1] != D:
            real = (first + places < stop)[:, None] & (dims < D)
            k, v = tl.load(K + at + within, mask=real, other=0.0), tl.load(V + at + within, mask=real, other=0.0)
        else:
            k, v = tl.load(K + at + within), tl.load(V + at + within)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee") * scale
        if MASKED:
            scores = tl.where((first + places)[None] < visible[:, None], scores, -float("inf"))
        new = tl.maximum(largest, tl.max(scores, 1))
        weights, decay = tl.exp2(scores - new[:, None]), tl.exp2(largest - new)
        acc = tl.dot(weights.to(v.dtype), v, acc * decay[:, None], input_precision="ieee")
        total = total * decay + tl.sum(weights, 1)
        largest = new
    return acc, total, largest


@triton.jit(do_not_specialize=["heads", "group", "block_size", "k_block", "k_place", "k_head"])
def _attend(
    Q, K, V, OUT, PARTS, SUMS, TABLE, VISIBLE, COUNTS, ITEMS, scale, heads, group, block_size, k_block, k_place, k_head,
    D: tl.constexpr, D_PAD: tl.constexpr, TILE: tl.constexpr, SPLIT: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """The cache's strides count heads."""
    kv_head = tl.program_id(0)
    member, head = tl.arange(0, ROWS) // group, kv_head * group + tl.arange(0, ROWS) % group
    dims = tl.arange(0, D_PAD)[None]
    keys, values = K + kv_head.to(tl.int64) * k_head * D, V + kv_head.to(tl.int64) * k_head * D
    no_acc, no_total = tl.zeros([ROWS, D_PAD], tl.float32), tl.zeros([ROWS], tl.float32)
    no_score = tl.full([ROWS], _NO_SCORE, tl.float32)
    for index in range(tl.program_id(1), tl.load(COUNTS), tl.num_programs(1)):
        item = ITEMS + index * 6
        blocks, token, count, part = TABLE + tl.load(item), tl.load(item + 1), tl.load(item + 2), tl.load(item + 5)
        real = member < count
        inside = real[:, None] & (dims < D)
        at = ((token + member).to(tl.int64) * heads + head)[:, None] * D + dims
        q, visible = tl.load(Q + at, mask=inside, other=0.0), tl.load(VISIBLE + token + member, mask=real, other=0)
        seen_by_all = tl.load(VISIBLE + token) // TILE * TILE
        end = tl.minimum(tl.load(item + 4), tl.load(VISIBLE + token + count - 1))
        acc, total, largest = no_acc, no_total, no_score
        for start in range(tl.load(item + 3), end, SPLIT):
            stop = tl.minimum(start + SPLIT, end)
            middle = tl.minimum(tl.maximum(seen_by_all, start), stop)
            own_acc, own_total, own_largest = _softmax(
                no_acc, no_total, no_score, q, visible, keys, values, blocks, start, middle, scale,
                block_size, k_block, k_place, D, TILE, False,
            )  # fmt: skip
            own_acc, own_total, own_largest = _softmax(
                own_acc, own_total, own_largest, q, visible, keys, values, blocks, middle, stop, scale,
                block_size, k_block, k_place, D, TILE, True,
            )  # fmt: skip
            acc, total, largest = _merged(acc, total, largest, own_acc, own_total, own_largest)
        if part < 0:
            tl.store(OUT + at, _normalized(acc, total).to(OUT.dtype.element_ty), mask=inside)
        else:
            row = (part + member) * heads + head
            tl.store(PARTS + row[:, None] * D + dims, acc, mask=inside)
            tl.store(SUMS + 2 * row, total, mask=real)
            tl.store(SUMS + 2 * row + 1, largest, mask=real)


@triton.jit(do_not_specialize=["heads"])
def _merge(PARTS, SUMS, OUT, COUNTS, MERGES, heads, D: tl.constexpr, D_PAD: tl.constexpr, AT_ONCE: tl.constexpr):
    if tl.program_id(0) >= tl.load(COUNTS + 1):
        return
    merge = MERGES + tl.program_id(0) * 4
    first, stride = tl.load(merge + 1), tl.load(merge + 3)
    head, dims = tl.program_id(1) * AT_ONCE + tl.arange(0, AT_ONCE), tl.arange(0, D_PAD)[None]
    real = head < heads
    inside = real[:, None] & (dims < D)
    acc, total = tl.zeros([AT_ONCE, D_PAD], tl.float32), tl.zeros([AT_ONCE], tl.float32)
    largest = tl.full([AT_ONCE], _NO_SCORE, tl.float32)
    for split in tl.range(0, tl.load(merge + 2), num_stages=6):
        row = (first + split * stride) * heads + head
        acc, total, largest = _merged(
            acc, total, largest, tl.load(PARTS + row[:, None] * D + dims, mask=inside, other=0.0),
            tl.load(SUMS + 2 * row, mask=real, other=0.0), tl.load(SUMS + 2 * row + 1, mask=real, other=0.0),
        )  # fmt: skip
    at = OUT + (tl.load(merge) * heads + head)[:, None] * D + dims
    tl.store(at, _normalized(acc, total).to(OUT.dtype.element_ty), mask=inside)


def plan_sizes(tokens: int, requests: int, group: int) -> dict[str, int]:
    """Return the most integers in each array of `plan_attention`."""
    items = tokens // (ROWS // group) + requests + MOST_PARTS
    return {"exact_counts": 2, "exact_merges": 4 * (MOST_PARTS // 2), "exact_items": 6 * items}


def plan_attention(
    counts: np.ndarray, lengths: np.ndarray, offsets: np.ndarray, *, group: int, decoding: int = 0
) -> dict[str, np.ndarray]:
    """Cut the attention of a step into work items, the most expensive first.

    Args:
        counts: [requests], their tokens in this step.
        lengths: [requests], an upper bound on the keys that their last token sees.
        offsets: [requests], where their blocks begin in the flat block table.
        group: The query heads per KV head.
        decoding: The number of leading requests that get one item per split, because they have few tokens.

    Returns:
        `exact_items` [items, 6]: table offset, first token, tokens, first key, end of the keys, and the index of the first
        partial result or -1. `exact_merges` [tokens with partial results, 4]: the token, and the first index, the number
        and the stride of these. `exact_counts`: the lengths of both.
    """
    queries = ROWS // group
    request, piece = _spread(-(-counts // queries))
    skipped = piece * queries
    token, count = (counts.cumsum() - counts)[request] + skipped, np.minimum(queries, counts[request] - skipped)
    end = (lengths - counts)[request] + skipped + count
    order = (-end).argsort(kind="stable")
    request, token, count, end = request[order], token[order], count[order], end[order]

    splits = -(-end // SPLIT)
    split = (request < decoding) & (splits > 1)
    parts = split * splits * count
    first_part = parts.cumsum() - parts
    split &= first_part + parts <= MOST_PARTS
    of, number = _spread(np.where(split, splits, 1))
    stop = np.where(split[of], np.minimum((number + 1) * SPLIT, end[of]), end[of])
    part = np.where(split[of], first_part[of] + number * count[of], -1)
    items = np.stack((offsets[request[of]], token[of], count[of], number * SPLIT, stop, part), 1)
    items = items[(number * SPLIT - stop).argsort(kind="stable")]
    of, member = _spread(split * count)
    merges = np.stack((token[of] + member, first_part[of] + member, splits[of], count[of]), 1)
    return {"exact_counts": np.array([len(items), len(merges)]), "exact_merges": merges, "exact_items": items}


def _spread(sizes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return i and j for each j below sizes[i]."""
    index = np.arange(len(sizes)).repeat(sizes)
    return index, np.arange(len(index)) - (sizes.cumsum() - sizes)[index]


@functools.cache
def _multiprocessors(device: torch.device) -> int:
    return torch.cuda.get_device_properties(device).multi_processor_count if device.type == "cuda" else 0


def attend(q: Tensor, keys: Tensor, values: Tensor, plan: Mapping[str, Tensor], scale: float, decoded: int) -> Tensor:
    """Return the causal attention of `q` [tokens, heads, width], with zeros for tokens that the plan leaves out.

    Args:
        q: Contiguous queries.
        keys, values: [blocks, block size, KV heads, width]. `INVARIANT_TILE` must divide the block size.
        plan: The arrays of `plan_attention`, the flat block `table`, and each token's number of `visible` keys.
        scale: The factor on the scores.
        decoded: An upper bound on the tokens of the decoding requests.
    """
    (tokens, heads, width), (_, block_size, kv_heads, _) = q.shape, keys.shape
    group, padded, out = heads // kv_heads, max(16, triton.next_power_of_2(width)), torch.zeros_like(q)
    parts = q.new_empty(MOST_PARTS if decoded else 1, heads, width, dtype=torch.float32)
    sums = parts.new_empty(len(parts), heads, 2)
    programs = min(max(4 * _multiprocessors(q.device) // kv_heads, 1, tokens // (ROWS // group)), 65535)
    roomy = q.element_size() == 2 and shared_memory(q.device) > 160 * 1024
    _attend[(kv_heads, programs)](
        q, keys, values, out, parts, sums, plan["table"], plan["visible"], plan["exact_counts"], plan["exact_items"],
        scale * math.log2(math.e), heads, group, block_size, *(stride // width for stride in keys.stride()[:3]),
        D=width, D_PAD=padded, TILE=INVARIANT_TILE, SPLIT=SPLIT, ROWS=ROWS,
        num_warps=4, num_stages=3 if roomy else 1, enable_fp_fusion=False,
    )  # fmt: skip
    if decoded:
        _merge[(min(decoded, MOST_PARTS // 2), triton.cdiv(heads, 4))](
            parts, sums, out, plan["exact_counts"], plan["exact_merges"], heads,
            D=width, D_PAD=padded, AT_ONCE=4, enable_fp_fusion=False,
        )  # fmt: skip
    return out
