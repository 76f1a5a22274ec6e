"""Decode attention on the CPU that reads the paged KV cache in place.

Gathering each request's keys and values would take several times as long as the attention itself. Instead, the scores
are a sampled matrix product with the whole cache, and the output is a weighted embedding bag of its values.
"""

from __future__ import annotations

import warnings

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor


class InPlaceAttention:
    """Decode attention on the CPU for one step, without gathering the KV cache. One instance serves all layers.

    It precomputes the cache rows that each query head reads.

    Args:
        table: [requests, blocks], the block table.
        lengths: [requests], the keys that each request's last token sees.
        width: The consecutive tokens of each request.
        heads: The query heads.
        cache: A layer's float32 keys, [blocks, block size, KV heads, width], with each head's part of a block contiguous.
    """

    def __init__(self, table: np.ndarray, lengths: np.ndarray, width: int, heads: int, cache: Tensor) -> None:
        blocks, size, kv_heads, _ = cache.shape
        self._counts = (lengths[:, None] + np.arange(1 - width, 1)).repeat(heads)
        bounds = np.append(0, self._counts.cumsum())
        self._starts = bounds[:-1]
        # A tile is one KV head's part of a block. Each query reads whole tiles, except for its last one.
        tiles = -(-self._counts // size)
        query = np.arange(len(tiles)).repeat(tiles)
        column = np.arange(len(query)) - (tiles.cumsum() - tiles)[query]
        tile = table[query // (width * heads), column].astype(np.int64) * kv_heads + query % heads * kv_heads // heads
        keys = np.minimum(size, self._counts[query] - column * size)
        rows = (tile * size - (self._starts[query] + column * size)).repeat(keys) + np.arange(bounds[-1])
        with warnings.catch_warnings(action="ignore"):  # torch announces that the layout is in beta.
            # The columns are not sorted, which the sampled product does not need.
            self._pattern = torch.sparse_csr_tensor(
                torch.from_numpy(bounds),
                torch.from_numpy(rows),
                torch.zeros(len(rows)),
                size=(len(tiles), blocks * size * kv_heads),
                check_invariants=False,
            )

    def __call__(self, q: Tensor, keys: Tensor, values: Tensor, scale: float) -> Tensor:
        """Return the attention of q [tokens, heads, width] in the same shape."""
        keys, values = (part.transpose(1, 2).view(-1, q.shape[-1]) for part in (keys, values))
        weights = torch.sparse.sampled_addmm(self._pattern, q.flatten(0, 1), keys.T, beta=0, alpha=scale).values()
        weights -= torch.from_numpy(np.maximum.reduceat(weights.numpy(), self._starts).repeat(self._counts))
        totals = torch.from_numpy(np.add.reduceat(weights.exp_().numpy(), self._starts))
        rows = self._pattern.col_indices()
        out = F.embedding_bag(rows, values, torch.from_numpy(self._starts), mode="sum", per_sample_weights=weights)
        return out.div_(totals[:, None]).view_as(q)
