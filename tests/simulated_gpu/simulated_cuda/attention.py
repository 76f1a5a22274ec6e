"""torch's fused attention kernels, replaced by their definition."""

import itertools

import torch
import torch.nn.functional as F
from torch.nn.attention import varlen

_QUERIES = 256  # How many are computed at a time, which bounds the memory as the kernels do.


def install():
    on_cpu = F.scaled_dot_product_attention

    def on_either(query, *args, **options):
        return (_attention if query.is_cuda else on_cpu)(query, *args, **options)

    F.scaled_dot_product_attention = on_either
    varlen.varlen_attn = _packed_attention


def _attention(q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    k, v = (x.float().repeat_interleave(q.shape[-3] // x.shape[-3], -3) for x in (k, v))
    if is_causal:
        attn_mask = q.new_ones(q.shape[-2], k.shape[-2], dtype=torch.bool).tril()
    parts = []
    for start in range(0, max(1, q.shape[-2]), _QUERIES):
        rows = slice(start, start + _QUERIES)
        scores = q[..., rows, :].float() * (scale or q.shape[-1] ** -0.5) @ k.mT
        if attn_mask is not None:
            mask = attn_mask if attn_mask.shape[-2] == 1 else attn_mask[..., rows, :]
            scores = scores.masked_fill(~mask, -torch.inf) if mask.dtype == torch.bool else scores + mask
        parts.append(scores.softmax(-1) @ v)
    return torch.cat(parts, -2).to(q.dtype)


def _packed_attention(q, k, v, q_bounds, k_bounds, *longest, scale=None, window_size=(-1, -1)):
    """Attend within each sequence of [tokens, heads, width]. Its last query is at the position of its last key."""
    before, after = window_size
    parts = []
    for queries, keys in zip(*(itertools.pairwise(x.tolist()) for x in (q_bounds, k_bounds)), strict=True):
        inputs = q[slice(*queries)], k[slice(*keys)], v[slice(*keys)]
        mask = q.new_ones(len(inputs[0]), len(inputs[1]), dtype=torch.bool)
        offset = mask.shape[1] - mask.shape[0]
        if after >= 0:
            mask = mask.tril(offset + after)
        if before >= 0:
            mask = mask.triu(offset - before)
        parts.append(_attention(*(x.transpose(0, 1) for x in inputs), mask, scale=scale))
    return torch.cat(parts, 1).transpose(0, 1).contiguous()
