"""Paged attention in plain torch, which is the reference for the kernels and the backend on a CPU.

`varlen` and `kvcache` resemble flash-attn's functions. Both read a KV cache [blocks, block_size, kv_heads, head_dim]
through a block table, and are causal with the last query aligned to the last key.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from megatron_rollout.model.layers.attention import varlen_attention


def varlen(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    cu_q: Tensor,
    cu_k: Tensor,
    *,
    block_table: Tensor,
    softmax_scale: float | None = None,
) -> Tensor:
    """Compute prefill attention of packed queries [tokens, heads, d] over the paged KV cache in plain torch."""
    keys, values, q_lens, k_lens = [], [], [], []
    for q_len, k_len, blocks in zip(cu_q.diff().tolist(), cu_k.diff().tolist(), block_table, strict=False):
        if q_len:
            used = blocks[: -(-k_len // k.shape[1])].long()
            keys.append(k[used].flatten(0, 1)[:k_len])
            values.append(v[used].flatten(0, 1)[:k_len])
            q_lens.append(q_len)
            k_lens.append(k_len)
    out = torch.zeros_like(q)  # The last rows may be padding.
    if keys:
        packed = q[: sum(q_lens)], torch.cat(keys), torch.cat(values)
        out[: sum(q_lens)] = varlen_attention(*packed, q_lens, k_lens, softmax_scale)
    return out


def kvcache(
    q: Tensor,
    k_cache: Tensor,
    v_cache: Tensor,
    cache_seqlens: Tensor,
    *,
    block_table: Tensor,
    softmax_scale: float | None = None,
) -> Tensor:
    """Compute decode attention of q [requests, 1, heads, d] over the paged KV cache in plain torch.

    Keys are gathered into [requests, longest, ...] and masked by length. One batched product replaces a Python loop
    over requests, which would be the bottleneck on a CPU.
    """
    out = torch.zeros_like(q)
    live = (cache_seqlens > 0).nonzero(as_tuple=True)[0]
    if live.numel() == 0:
        return out
    lengths = cache_seqlens[live].long()
    longest, block_size = int(lengths.max()), k_cache.shape[1]
    blocks = block_table[live, : (longest + block_size - 1) // block_size].long().clamp_(min=0)
    keys = k_cache[blocks].flatten(1, 2)[:, :longest].transpose(1, 2)
    values = v_cache[blocks].flatten(1, 2)[:, :longest].transpose(1, 2)
    cols, sq = torch.arange(longest, device=q.device), q.shape[1]
    rows = lengths[:, None] - sq + torch.arange(sq, device=q.device)
    mask = cols <= rows[..., None]
    unwritten = ~mask[:, -1, None, :, None]  # These slots may hold NaN, which the mask does not remove.
    attended = F.scaled_dot_product_attention(
        q[live].transpose(1, 2),
        keys.masked_fill_(unwritten, 0),
        values.masked_fill_(unwritten, 0),
        attn_mask=mask[:, None],
        scale=softmax_scale,
        enable_gqa=q.shape[2] != k_cache.shape[2],
    )
    out[live] = attended.transpose(1, 2)
    return out
