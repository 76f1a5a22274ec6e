"""Sparse MLA in plain torch.

An indexer scores all of a request's earlier tokens with small keys, which have their own cache under the same blocks.
Attention then reads only the latents of the top-k tokens, in prefill as in decode.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.attention.base import Context, Rope
from megatron_rollout.engine.attention.mla import AbsorbedMLA
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.fp8 import read_places
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.model.layers.sparse_mla import pieces, select_keys


class SparseMLA(AbsorbedMLA):
    """MLA over the keys that the latest indexer has selected, which may be that of an earlier layer.

    `context.derived` has the selected keys' "positions" and their KV slots ("places"), both int32 [tokens, top-k] and
    padded with -1.
    """

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        assert context.architecture.indexer is not None
        self.top_k = context.architecture.indexer.top_k

    def capacities(self, tokens: int) -> dict[str, int]:
        return {"table_rows": tokens}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        return {"table_rows": padded(np.arange(len(batch.slots)).repeat(batch.counts), size, -1)}

    def cache_keys(self, x: Tensor) -> None:
        super().cache_keys(x)
        self._cache_index_keys(x, *self._angles(len(x)))

    def _angles(self, tokens: int) -> Rope:
        positions = self.context.inputs["positions"][:tokens]
        return self.rope[0][positions], self.rope[1][positions]

    def _cache_index_keys(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Write the step's keys into the cache of this layer's indexer, and return that cache."""
        cache = self.context.cache.index_keys[self.number]
        slots = self.context.inputs["places"][: len(x)]
        cache.flatten(0, 1)[slots] = self.module.indexer.keys(x, cos, sin)[:, 0].to(cache.dtype)
        return cache

    def queries(self, x: Tensor) -> Tensor:
        compressed = self.module.compress_query(x)
        if self.module.indexer is not None:
            self._run_indexer(self.module.whole(x), self.module.whole(compressed))
        if (record := self.context.selections) is not None:
            positions = self.context.derived["positions"]
            record[: len(positions), self.number] = positions
        return self.module.expand_query(compressed)

    def _run_indexer(self, x: Tensor, compressed: Tensor) -> None:
        indexer = self.module.indexer
        angles = self._angles(len(x))
        block = self.context.config.block_size_tokens
        keys = self._cache_index_keys(x, *angles)
        selected = self.select(indexer.queries(compressed, *angles)[:, 0], indexer.weights_proj(x)[:, 0], keys)
        blocks = self.context.table[self.context.inputs["table_rows"][: len(x), None], selected // block]
        self.context.derived["positions"] = selected
        self.context.derived["places"] = (blocks * block + selected % block).masked_fill_(selected < 0, -1)

    def select(self, queries: Tensor, weights: Tensor, keys: Tensor) -> Tensor:
        """Return the selected positions for queries [tokens, heads, width], weights [tokens, heads] and the index keys."""
        batch = self.context.batch
        n = batch.decoding
        bounds = batch.bounds.tolist()
        lengths = (batch.cached + batch.counts).tolist()
        selected = torch.full((len(queries), self.top_k), -1, dtype=torch.int32, device=queries.device)
        longest = max(lengths[:n], default=1) + batch.lag
        groups = [(requests, longest) for requests in pieces(n, longest * keys.shape[2])]
        groups += [(slice(row, row + 1), lengths[row]) for row in range(n, len(lengths))]
        by_token = queries, weights, self.context.inputs["positions"]
        for requests, length in groups:
            tokens = slice(bounds[requests.start], bounds[requests.stop])
            table = self.context.table[requests]
            q, w, positions = (x[tokens].unflatten(0, (len(table), -1)) for x in by_token)
            visible = keys[table[:, : math.ceil(length / keys.shape[1])]].flatten(1, 2)
            selected[tokens] = select_keys(q, w, visible, positions, self.top_k).flatten(0, 1)
        return selected

    def attend(self, q: Tensor) -> Tensor:
        rank = self.latent.kv_lora_rank
        cache = self.core.keys, self.core.values
        out = q.new_zeros(*q.shape[:2], rank)
        for tokens in pieces(len(self.context.batch.tokens), self.top_k * q.shape[-1]):
            slots = self.context.derived["places"][tokens]
            # Unused entries repeat the first, because other slots may hold NaN, which a mask does not remove.
            read = torch.where(slots < 0, slots[:, :1], slots)
            keys = read_places(cache, self.core.scales, read, torch.float32, rank)[0][:, :, 0].float()
            scores = (q[tokens].float() @ keys.mT).mul_(self.kind.scale).masked_fill_(slots[:, None] < 0, -torch.inf)
            out[tokens] = scores.softmax(-1) @ keys[..., :rank]
        return out
