"""Paged attention for GQA and MLA that follows a work list, so that one CUDA graph serves any sequence lengths.

`engine.attention.plan` writes the lists. Decoding uses split-KV by actual length and cascade attention: a work item
is a range of keys together with all the requests that share it, and a second kernel merges the partial results.
Both kernels put all query heads of a KV head into the rows of one matrix product, so a key is read once.

For MLA the cache holds the latent followed by the RoPE key, and the latent is also the value.

Sliding windows, sinks, soft caps and FP8 caches are chosen at compile time, so other layers do not pay for them. A sink
is the state from which the online softmax starts.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass, replace
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor


@triton.jit
def _load_rows(ROW, real, WIDTH: tl.constexpr, PAD: tl.constexpr, MASKED: tl.constexpr):
    dims = tl.arange(0, PAD)[None]
    if WIDTH != PAD:
        x = tl.load(ROW[:, None] + dims, mask=real[:, None] & (dims < WIDTH), other=0.0)
    elif MASKED:
        x = tl.load(ROW[:, None] + dims, mask=real[:, None], other=0.0)
    else:
        x = tl.load(ROW[:, None] + dims)
    return x


@triton.jit
def _sink_logits(SINKS, head, real):
    return tl.load(SINKS + head, mask=real, other=0.0).to(tl.float32) * 1.4426950408889634  # The softmax has base 2.


@triton.jit
def _attend(
    acc, total, largest, q, q_rope, last_visible, K, V, BLOCKS, start, stop, scale,
    before_window, K_SCALES, V_SCALES, head_offset, CAP: tl.constexpr,
    K_BLOCK: tl.constexpr, K_PLACE: tl.constexpr, D: tl.constexpr, D_PAD: tl.constexpr, ROPE: tl.constexpr,
    ROPE_PAD: tl.constexpr, BLOCK: tl.constexpr, TILE: tl.constexpr, MASKED: tl.constexpr,
):  # fmt: skip
    """Continue the online softmax over the keys from `start`, a multiple of TILE, to `stop`.

    If MASKED, a row sees the keys after `before_window`, which may be None, up to `last_visible`.
    """
    places = tl.arange(0, TILE)
    for first in range(start, stop, TILE):
        tile = tl.load(BLOCKS + first // BLOCK).to(tl.int64) * K_BLOCK + first % BLOCK * K_PLACE
        real = first + places < stop
        k = _load_rows(K + tile + places * K_PLACE, real, D, D_PAD, MASKED)
        if K_SCALES is not None:  # The scales are laid out like the keys. With MLA they belong to latent and RoPE key.
            rows = tl.multiple_of((tile + head_offset) // (D + ROPE), TILE) + places
            k_scales = tl.load(K_SCALES + rows, mask=real, other=0.0)[None]
            v_scales = tl.load(V_SCALES + rows, mask=real, other=0.0)[None]
            k = k.to(q.dtype)
        scores = tl.dot(q, tl.trans(k), input_precision="ieee")
        if K_SCALES is not None:
            scores *= k_scales
        if ROPE > 0:
            k_rope = _load_rows(K + tile + D + places * K_PLACE, real, ROPE, ROPE_PAD, MASKED)
            if K_SCALES is not None:
                scores += tl.dot(q_rope, tl.trans(k_rope.to(q.dtype)), input_precision="ieee") * v_scales
                v_scales = k_scales
            else:
                scores = tl.dot(q_rope, tl.trans(k_rope), scores, input_precision="ieee")
            v = k
        else:
            v = _load_rows(V + tile + places * K_PLACE, real, D, D_PAD, MASKED).to(q.dtype)
        if CAP is not None:  # This is tanh(scores * CAP), and `scale` is the cap itself.
            scores = 2 * tl.sigmoid(scores * (2 * CAP)) - 1
        if MASKED:
            scores = tl.where((first + places)[None] <= last_visible, scores, -float("inf"))
            if before_window is not None:
                scores = tl.where((first + places)[None] > before_window, scores, -float("inf"))
        new = tl.maximum(largest, tl.max(scores, 1) * scale)
        weights = tl.exp2(scores * scale - new[:, None])
        decay = tl.exp2(largest - new)
        scaled = weights if K_SCALES is None else weights * v_scales
        acc = tl.dot(scaled.to(v.dtype), v, acc * decay[:, None], input_precision="ieee")
        total = total * decay + tl.sum(weights, 1)
        largest = new
    return acc, total, largest


@triton.jit
def _decode(
    Q, K, V, OUT, PARTS, LSE, TABLE, WORK, ITEMS, MEMBERS, MERGES, VISIBLE, scale,
    SINKS, K_SCALES, V_SCALES, WINDOW: tl.constexpr, CAP: tl.constexpr,
    K_BLOCK: tl.constexpr, K_PLACE: tl.constexpr, K_HEAD: tl.constexpr, HEADS: tl.constexpr, GROUP: tl.constexpr,
    D: tl.constexpr, D_PAD: tl.constexpr, ROPE: tl.constexpr, ROPE_PAD: tl.constexpr, BLOCK: tl.constexpr,
    TILE: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    kv_head, worker = tl.program_id(0), tl.program_id(1)
    member = tl.arange(0, ROWS) // GROUP
    head = kv_head * GROUP + tl.arange(0, ROWS) % GROUP
    dims = tl.arange(0, D_PAD)[None]
    for index in range(tl.load(WORK + worker), tl.load(WORK + worker + 1)):
        item = ITEMS + index * 6
        blocks, start, stop = TABLE + tl.load(item), tl.load(item + 1), tl.load(item + 2)
        real = member < tl.load(item + 4)
        token = tl.load(MEMBERS + tl.load(item + 3) + member, mask=real, other=0)
        part = (tl.load(item + 5) + member) * HEADS + head
        merge = MERGES + tl.load(MEMBERS + tl.load(item + 3)) * 6
        only_part = tl.load(merge + 1) + tl.load(merge + 4) == 1
        # With draft tokens, the plan has only upper bounds, and a token may see no key of an item.
        if VISIBLE is not None:
            last_visible = tl.minimum(tl.load(VISIBLE + token, mask=real, other=0), stop)[:, None] - 1
            stop = tl.minimum(stop, tl.load(VISIBLE + tl.load(MEMBERS + tl.load(item + 3) + tl.load(item + 4) - 1)))
        else:
            last_visible = stop - 1
        row = Q + (token * HEADS + head) * (D + ROPE)
        q = _load_rows(row, real, D, D_PAD, True)
        q_rope = _load_rows(row + D, real, ROPE, ROPE_PAD, True)
        total, largest = tl.zeros([ROWS], tl.float32), tl.full([ROWS], -1e30, tl.float32)
        if SINKS is not None:  # If there are several parts, `_merge` adds the sink.
            total, largest = total + only_part, tl.where(only_part, _sink_logits(SINKS, head, real), largest)
        acc, total, largest = _attend(
            tl.zeros([ROWS, D_PAD], tl.float32), total, largest,
            q, q_rope, last_visible, K + kv_head * K_HEAD, V + kv_head * K_HEAD, blocks, start, stop, scale,
            None if WINDOW is None else tl.load(VISIBLE + token, mask=real, other=0)[:, None] - 1 - WINDOW,
            K_SCALES, V_SCALES, kv_head * K_HEAD, CAP,
            K_BLOCK, K_PLACE, D, D_PAD, ROPE, ROPE_PAD, BLOCK, TILE, True,
        )  # fmt: skip
        total = tl.where(total == 0, 1.0, total)
        out, inside = acc * (1 / total)[:, None], real[:, None] & (dims < D)
        if only_part:
            tl.store(OUT + (token * HEADS + head)[:, None] * D + dims, out.to(OUT.dtype.element_ty), mask=inside)
        else:
            tl.store(PARTS + part[:, None] * D + dims, out, mask=inside)
            tl.store(LSE + part, largest + tl.log2(total), mask=real)


@triton.jit
def _merge(
    PARTS, LSE, OUT, MERGES, SINKS,
    HEADS: tl.constexpr, D: tl.constexpr, D_PAD: tl.constexpr, SPLITS: tl.constexpr, AT_ONCE: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0)
    head = tl.program_id(1) * AT_ONCE + tl.arange(0, AT_ONCE)
    dims = tl.arange(0, D_PAD)
    merge = MERGES + token * 6
    own_first, own, own_stride = tl.load(merge), tl.load(merge + 1), tl.load(merge + 2)
    shared_first, count, stride = tl.load(merge + 3), own + tl.load(merge + 4), tl.load(merge + 5)
    if count == 1:  # `_decode` has already written the result.
        return
    largest = tl.full([AT_ONCE], -1e30, tl.float32)
    total = tl.zeros([AT_ONCE], tl.float32)
    if SINKS is not None:
        total, largest = total + 1, _sink_logits(SINKS, head, head < HEADS)
    acc = tl.zeros([AT_ONCE, D_PAD], tl.float32)
    for first in range(0, count, SPLITS):
        split = first + tl.arange(0, SPLITS)
        part = (
            tl.where(split < own, own_first + split * own_stride, shared_first + (split - own) * stride)[:, None]
            * HEADS
            + head[None]
        )
        real = (split < count)[:, None] & (head < HEADS)[None]
        lse = tl.load(LSE + part, mask=real, other=-float("inf"))
        inside = real[:, :, None] & (dims < D)[None, None, :]
        parts = tl.load(PARTS + part[:, :, None] * D + dims[None, None, :], mask=inside, other=0.0)
        new = tl.maximum(largest, tl.max(lse, 0))
        weights, decay = tl.exp2(lse - new[None]), tl.exp2(largest - new)
        acc = acc * decay[:, None] + tl.sum(parts * weights[:, :, None], 0)
        total = total * decay + tl.sum(weights, 0)
        largest = new
    out = (acc / tl.where(total == 0, 1.0, total)[:, None]).to(OUT.dtype.element_ty)
    tl.store(
        OUT + (token * HEADS + head)[:, None] * D + dims[None], out, mask=(head < HEADS)[:, None] & (dims < D)[None]
    )


@triton.jit
def _prefill(
    Q, K, V, OUT, TABLE, COUNT, ITEMS, scale,
    SINKS, K_SCALES, V_SCALES, WINDOW: tl.constexpr, CAP: tl.constexpr,
    K_BLOCK: tl.constexpr, K_PLACE: tl.constexpr, K_HEAD: tl.constexpr, HEADS: tl.constexpr, GROUP: tl.constexpr,
    D: tl.constexpr, D_PAD: tl.constexpr, ROPE: tl.constexpr, ROPE_PAD: tl.constexpr, BLOCK: tl.constexpr,
    TILE: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    kv_head = tl.program_id(0)
    member = tl.arange(0, ROWS) // GROUP
    head = kv_head * GROUP + tl.arange(0, ROWS) % GROUP
    dims = tl.arange(0, D_PAD)[None]
    keys, values = K + kv_head * K_HEAD, V + kv_head * K_HEAD
    for index in range(tl.program_id(1), tl.load(COUNT), tl.num_programs(1)):
        item = ITEMS + index * 4
        blocks, position, count = TABLE + tl.load(item), tl.load(item + 2), tl.load(item + 3)
        real = member < count
        row = (tl.load(item + 1) + member).to(tl.int64) * HEADS + head
        q = _load_rows(Q + row * (D + ROPE), real, D, D_PAD, True)
        q_rope = _load_rows(Q + row * (D + ROPE) + D, real, ROPE, ROPE_PAD, True)
        diagonal = position // TILE * TILE  # Keys before this position need no causal mask.
        acc, total = tl.zeros([ROWS, D_PAD], tl.float32), tl.zeros([ROWS], tl.float32)
        # With a window, a row may see no key of its first tile.
        largest = tl.full([ROWS], -float("inf") if WINDOW is None else -1e30, tl.float32)
        if SINKS is not None:
            total, largest = total + 1, _sink_logits(SINKS, head, real)
        inside = 0  # From this key on, all are inside every row's window.
        if WINDOW is not None:
            inside = tl.minimum(tl.cdiv(tl.maximum(position + count - WINDOW, 0), TILE) * TILE, diagonal)
            acc, total, largest = _attend(
                acc, total, largest, q, q_rope, position, keys, values, blocks,
                tl.maximum(position + 1 - WINDOW, 0) // TILE * TILE, inside, scale,
                (position + member - WINDOW)[:, None], K_SCALES, V_SCALES, kv_head * K_HEAD, CAP,
                K_BLOCK, K_PLACE, D, D_PAD, ROPE, ROPE_PAD, BLOCK, TILE, True,
            )  # fmt: skip
        acc, total, largest = _attend(
            acc, total, largest, q, q_rope, 0, keys, values, blocks, inside, diagonal, scale,
            None, K_SCALES, V_SCALES, kv_head * K_HEAD, CAP,
            K_BLOCK, K_PLACE, D, D_PAD, ROPE, ROPE_PAD, BLOCK, TILE, False,
        )  # fmt: skip
        acc, total, largest = _attend(
            acc, total, largest, q, q_rope, (position + member)[:, None], keys, values, blocks, diagonal, position + count,
            scale, None if WINDOW is None else (position + member - WINDOW)[:, None],
            K_SCALES, V_SCALES, kv_head * K_HEAD, CAP, K_BLOCK, K_PLACE, D, D_PAD, ROPE, ROPE_PAD, BLOCK, TILE, True,
        )  # fmt: skip
        out = (acc * (1 / total)[:, None]).to(OUT.dtype.element_ty)
        tl.store(OUT + row[:, None] * D + dims, out, mask=real[:, None] & (dims < D))


@dataclass(frozen=True)
class Tiling:
    """A kernel's launch parameters: query rows and keys per tile, Triton's warps and stages, and programs per SM."""

    rows: int
    keys: int
    warps: int
    stages: int
    occupancy: int = 1


def _tilings(
    width: int, dtype: torch.dtype, shared_memory: int, major: int = 9, latent: bool = True
) -> tuple[Tiling, Tiling]:
    """Return the tilings for decode and prefill, given the width of a value and the bytes of shared memory per SM.

    `major` is the major compute capability. The tilings for large GPUs are from `benchmarks/tuning/tune_attention.py`
    on an H200. `latent` says that the keys are the values too.
    """
    if dtype == torch.float32 or width > 512:  # Without tensor cores, large tiles only slow down compilation.
        return Tiling(16, 16, 4, 1, 2), Tiling(16, 16, 4, 1)
    if width > 256 and not latent:  # Keys and values each need shared memory. These tilings fit, but are not tuned.
        prefill = Tiling(16, 16, 4, 2) if shared_memory < 227 * 1024 else Tiling(32, 32, 8, 2)
        return Tiling(16, 16, 4, 3, 1 if shared_memory < 164 * 1024 else 2), prefill
    if shared_memory < 227 * 1024:  # These tiles fit the 99 KB of the smallest Ampere and Ada GPUs.
        return Tiling(16, 32, 4, 3, 4 if width <= 128 else 2), Tiling(64 if width <= 256 else 32, 32, 4, 2)
    if width <= 128:
        # On compute capability 10, a decode program takes half of the SM's tensor memory.
        return Tiling(64, 32, 4, 5, 2 if major == 10 else 3), Tiling(64, 64, 4, 5)
    if width <= 256:
        return Tiling(32, 32, 4, 5, 2), Tiling(128, 64, 8, 3)
    return Tiling(16, 64, 4, 3, 2), Tiling(32, 64, 4, 3)


def padded(width: int) -> int:
    return max(16, triton.next_power_of_2(width))


class PlannedAttention:
    """The kernels for one shape of attention layer.

    Args:
        heads: The query heads of this rank.
        keys: A layer's key cache, [blocks, block size, KV heads, width + rope_width].
        width: The size of a value. It is smaller than that of a key only for MLA.
        scale: The factor on the attention scores.
        window, soft_cap: See `AttentionConfig`.
        dtype: The type of the queries, if the cache is in FP8.

    Raises:
        ValueError: The block size is no multiple of 16.
    """

    def __init__(
        self,
        heads: int,
        keys: Tensor,
        width: int,
        scale: float,
        *,
        window: int | None = None,
        soft_cap: float | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        _, self.block_size, kv_heads, key_width = keys.shape
        if self.block_size % 16:
            raise ValueError(
                f"block_size_tokens is {self.block_size}, but Triton attention needs a multiple of 16; use 64"
            )
        self.heads, self.width, self.scale = heads, width, (soft_cap or scale) * math.log2(math.e)
        self.window = window
        self.group = heads // kv_heads
        if kv_heads == 1:  # MLA has up to 128 query heads on its single KV head, so several programs share them.
            self.group = max(size for size in range(1, 17) if heads % size == 0)
        self._sms, shared_memory, major = 4, 0, 0  # These values are for Triton's interpreter.
        if keys.is_cuda:
            gpu = torch.cuda.get_device_properties(keys.device)
            self._sms, shared_memory = gpu.multi_processor_count, gpu.shared_memory_per_multiprocessor
            major = gpu.major
        self.decode_tiling, self.prefill_tiling = _tilings(
            width, dtype or keys.dtype, shared_memory, major, key_width > width
        )
        if keys.element_size() == 1 and width > 256:  # Keys are widened in registers, which larger tiles would spill.
            self.decode_tiling, self.prefill_tiling = (
                replace(tiling, keys=min(tiling.keys, 32)) for tiling in (self.decode_tiling, self.prefill_tiling)
            )
        self._shape = dict(
            K_BLOCK=keys.stride(0), K_PLACE=keys.stride(1), K_HEAD=keys.stride(2) * (kv_heads > 1), HEADS=heads,
            GROUP=self.group, D=width, D_PAD=padded(width), ROPE=key_width - width, ROPE_PAD=padded(key_width - width),
            BLOCK=self.block_size, WINDOW=window, CAP=scale / soft_cap if soft_cap else None,
        )  # fmt: skip

    @functools.cached_property
    def workers(self) -> int:
        """The number of parallel workers among which the keys of a decode step are split equally."""
        return max(1, self._sms * self.decode_tiling.occupancy * self.group // self.heads)

    @property
    def decode_queries(self) -> int:
        """The most tokens in a decode work item."""
        return max(1, self.decode_tiling.rows // self.group)

    @property
    def prefill_queries(self) -> int:
        """The most tokens in a prefill work item."""
        return max(1, self.prefill_tiling.rows // self.group)

    def _options(self, tiling: Tiling) -> dict[str, Any]:
        rows, keys = max(tiling.rows, padded(self.group)), math.gcd(tiling.keys, self.block_size)
        # Limit the registers so that all workers are resident at once.
        registers = min(255, 2048 // (tiling.occupancy * tiling.warps) // 8 * 8)
        return dict(
            self._shape, maxnreg=registers, ROWS=rows, TILE=keys, num_warps=tiling.warps, num_stages=tiling.stages
        )

    def decode(
        self,
        q: Tensor,
        keys: Tensor,
        values: Tensor,
        out: Tensor,
        plan: dict[str, Tensor],
        rows: int,
        sinks: Tensor | None = None,
        scales: tuple[Tensor, Tensor] | None = None,
    ) -> None:
        """Write the attention of the decoding tokens into `out`, and zeros into the rest of its first `rows` rows.

        `q` is [tokens, heads, key width] and `out` is [tokens, heads, width], both contiguous. `plan` holds the block
        table and the arrays of `plan_decode`. With draft tokens or a window, its `visible` has each token's key count.
        `sinks` is [heads], and `scales` are those of an FP8 cache.
        """
        most = 2 * rows + self.workers * min(rows, self.decode_queries)
        parts = torch.empty((most, self.heads, self.width), dtype=torch.float32, device=q.device)
        lse = torch.empty((most, self.heads), dtype=torch.float32, device=q.device)
        _decode[(self.heads // self.group, self.workers)](
            q, keys, values, out, parts, lse, plan["table"], plan["work"], plan["decode_items"], plan["members"],
            plan["merges"], plan.get("visible"), self.scale, sinks, *(scales or (None, None)),
            **self._options(self.decode_tiling),
        )  # fmt: skip
        splits = 2 if rows >= 2 * self.workers else 8 if 4 * rows >= self.workers else 32
        at_once = max(1, 2048 // (splits * padded(self.width)))
        _merge[(rows, triton.cdiv(self.heads, at_once))](
            parts, lse, out, plan["merges"], sinks,
            HEADS=self.heads, D=self.width, D_PAD=padded(self.width), SPLITS=splits, AT_ONCE=at_once,
        )  # fmt: skip

    def prefill(
        self,
        q: Tensor,
        keys: Tensor,
        values: Tensor,
        out: Tensor,
        plan: dict[str, Tensor],
        sinks: Tensor | None = None,
        scales: tuple[Tensor, Tensor] | None = None,
    ) -> None:
        """Write the causal attention of the prefilled tokens into `out`. `plan` holds the arrays of `plan_prefill`."""
        _prefill[(self.heads // self.group, min(len(q) // self.prefill_queries + 16, 65535))](
            q, keys, values, out, plan["table"], plan["prefill_count"], plan["prefill_items"], self.scale,
            sinks, *(scales or (None, None)), **self._options(self.prefill_tiling),
        )  # fmt: skip
