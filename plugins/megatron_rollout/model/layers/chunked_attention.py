"""Attention with explicit scores, for what the fused kernels of torch lack: sinks, a soft cap and very wide heads.

Only the scores of one chunk of queries exist at a time, and the backward pass computes them again. A chunk reads only
the keys that it can see, so a sliding window takes linear time.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

#: The limits of a chunk: its scores over all heads (256 MB in float32), and its queries.
_MOST_SCORES = 2**26
_MOST_QUERIES = 512
#: Short sequences share a chunk while it has no more scores per head than this.
_SHARED_SCORES = 2**14


def chunked_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    q_lens: list[int],
    k_lens: list[int],
    scale: float,
    *,
    window: int | None,
    soft_cap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Compute `varlen_attention`. The scores and the softmax are in float32."""
    q_ends, k_ends = np.cumsum(q_lens), np.cumsum(k_lens)
    # Each query sees the packed keys from `first` to `last`, and both ascend over the whole pack.
    last = np.arange(q_ends[-1]) + np.repeat(k_ends - q_ends, q_lens)
    first = np.repeat(k_ends - k_lens, q_lens)
    if window is not None:
        first = np.maximum(first, last - window + 1)
    most = min(_MOST_QUERIES, max(1, _MOST_SCORES // (q.shape[1] * int((last - first).max() + _MOST_QUERIES))))
    visible = torch.from_numpy(np.stack((first, last), 1)).to(q.device)

    def attend(q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, visible: Tensor, start: int) -> Tensor:
        scores = torch.einsum("qhgd,khd->hgqk", q.unflatten(1, (k.shape[1], -1)).float() * scale, k.float())
        if soft_cap is not None:
            scores = soft_cap * torch.tanh(scores / soft_cap)
        keys = torch.arange(start, start + len(k), device=q.device)
        scores = scores.masked_fill((keys < visible[:, :1]) | (keys > visible[:, 1:]), -torch.inf)
        if sinks is not None:
            scores = torch.cat((scores, sinks.float().view(k.shape[1], -1, 1, 1).expand(-1, -1, len(q), 1)), -1)
        weights = scores.softmax(-1)[..., : len(k)].to(v.dtype)
        return torch.einsum("hgqk,khd->qhgd", weights, v).flatten(1, 2)

    outputs = []
    for start, end in _chunks(q_ends.tolist(), first, last, most):
        keys = slice(int(first[start]), int(last[end - 1]) + 1)
        inputs = q[start:end], k[keys], v[keys], sinks, visible[start:end], keys.start
        if torch.is_grad_enabled():
            outputs.append(checkpoint(attend, *inputs, use_reentrant=False, preserve_rng_state=False))
        else:
            outputs.append(attend(*inputs))
    return torch.cat(outputs)


def _chunks(q_ends: list[int], first: np.ndarray, last: np.ndarray, most: int) -> Iterator[tuple[int, int]]:
    """Split packed queries into chunks, and yield each chunk's (start, end).

    A chunk grows by at most `most` queries at a time, and only while its score matrix stays small. So short sequences share
    a chunk, and long ones are split.
    """
    start = end = 0
    for sequence_end in q_ends:
        while end < sequence_end:
            further = min(sequence_end, end + most)
            if end > start and (further - start) * (last[further - 1] + 1 - first[start]) > _SHARED_SCORES:
                yield start, end
                start = end
            end = further
    yield start, end
