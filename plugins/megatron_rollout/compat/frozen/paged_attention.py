"""Triton attention on a paged KV cache, with flash-attn's interface and batch-invariant variants.

The kernels can be captured in CUDA graphs. The KV block size must be a power of two and at least 16.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
import triton
import triton.language as tl

# This is FlashAttention's online softmax over the block table. The batch-invariant variants use a fixed query tile, and
# the same kernel for prefill and decode.


@triton.jit
def _kernel(
    Q, K, V, OUT, CU_Q, LEN_K, TABLE, scale,
    q_token, q_head, k_block, k_place, k_head, o_token, o_head, table_row,
    GROUP: tl.constexpr, D: tl.constexpr, BLOCK: tl.constexpr, TILE: tl.constexpr, ROWS: tl.constexpr,
    D_PAD: tl.constexpr,
):  # fmt: skip
    request = tl.program_id(0)
    head = tl.program_id(1)
    tile = tl.program_id(2)
    first = tl.load(CU_Q + request)
    n_q = tl.load(CU_Q + request + 1) - first
    n_k = tl.load(LEN_K + request)
    if tile * ROWS < n_q:
        rows = tile * ROWS + tl.arange(0, ROWS)
        dims = tl.arange(0, D_PAD)
        places = tl.arange(0, TILE)
        real_q = (rows < n_q)[:, None] & (dims < D)[None]
        q = tl.load(Q + (first + rows)[:, None] * q_token + head * q_head + dims[None], mask=real_q, other=0.0)
        position = n_k - n_q + rows
        biggest = tl.full([ROWS], -float("inf"), tl.float32)
        total = tl.zeros([ROWS], tl.float32)
        acc = tl.zeros([ROWS, D_PAD], tl.float32)
        visible = tl.minimum(n_k, n_k - n_q + (tile + 1) * ROWS)
        for j in range(0, tl.cdiv(visible, TILE)):
            block = tl.load(TABLE + request * table_row + j * TILE // BLOCK).to(tl.int64)
            key = j * TILE + places
            offset = block * k_block + (key % BLOCK)[:, None] * k_place + (head // GROUP) * k_head + dims[None]
            real_k = (key < n_k)[:, None] & (dims < D)[None]
            k = tl.load(K + offset, mask=real_k, other=0.0)
            scores = tl.dot(q, tl.trans(k), input_precision="ieee").to(tl.float32) * scale
            allowed = (key[None] <= position[:, None]) & (key < n_k)[None]
            scores = tl.where(allowed, scores, -float("inf"))
            new = tl.maximum(biggest, tl.max(scores, 1))
            safe = tl.where(new == -float("inf"), 0.0, new)
            weights = tl.exp(scores - safe[:, None])
            decay = tl.exp(biggest - safe)
            v = tl.load(V + offset, mask=real_k, other=0.0)
            acc = acc * decay[:, None] + tl.dot(weights.to(v.dtype), v, input_precision="ieee").to(tl.float32)
            total = total * decay + tl.sum(weights, 1)
            biggest = new
        out = acc / tl.where(total == 0, 1.0, total)[:, None]
        tl.store(
            OUT + (first + rows)[:, None] * o_token + head * o_head + dims[None],
            out.to(OUT.dtype.element_ty),
            mask=real_q,
        )


#: The query tile size of the batch-invariant variants.
_ROWS = 16


def _run(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    cu_q: torch.Tensor,
    len_k: torch.Tensor,
    table: torch.Tensor,
    max_q: int,
    scale: float | None,
    rows: int,
) -> torch.Tensor:
    block, (heads, dim) = k.shape[1], q.shape[1:]
    if block < 16 or block & (block - 1):
        raise ValueError(f"the Triton attention needs a KV block size that is a power of two >= 16, got {block}")
    out = torch.zeros_like(q)
    _kernel[(len_k.shape[0], heads, triton.cdiv(max(max_q, 1), rows))](
        q, k, v, out, cu_q, len_k, table, dim**-0.5 if scale is None else scale,
        q.stride(0), q.stride(1), k.stride(0), k.stride(1), k.stride(2), out.stride(0), out.stride(1), table.stride(0),
        GROUP=heads // k.shape[2], D=dim, BLOCK=block, TILE=min(block, 64), ROWS=rows,
        D_PAD=max(16, triton.next_power_of_2(dim)),
    )  # fmt: skip
    return out


def varlen(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    cu_q: torch.Tensor,
    cu_k: torch.Tensor,
    max_q: int,
    max_k: int,
    *,
    block_table: torch.Tensor,
    softmax_scale: float | None = None,
    rows: int | None = None,
    **_: Any,
) -> torch.Tensor:
    """Compute prefill attention of packed queries [tokens, heads, d], like `engine.attention.reference.varlen`."""
    rows = rows or (16 if max_q <= 16 else 64)
    return _run(q, k, v, cu_q, (cu_k[1:] - cu_k[:-1]).contiguous(), block_table, int(max_q), softmax_scale, rows)


invariant_varlen = partial(varlen, rows=_ROWS)
invariant_attention = partial(_run, rows=_ROWS)
