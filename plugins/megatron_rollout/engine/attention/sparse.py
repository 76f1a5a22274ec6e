"""The forward pass of sparse MLA over the KV cache, in plain torch.

An indexer scores all of a request's earlier tokens with small keys, which have their own cache under the same blocks.
Attention then reads only the latents of the top-k tokens, in prefill as in decode.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.device import device
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.fp8 import read_places
from megatron_rollout.engine.forward import Forward
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.model.layers.sparse_mla import pieces, select_keys


class SparseForward(Forward):
    """`Forward` for a model with an indexer."""

    #: The positions of the keys that the latest indexer has selected, and their places in the cache. Both are int32
    #: [tokens, top-k] and padded with -1.
    _selected: Tensor
    _places: Tensor
    #: The index of the running layer.
    _number: int

    def __init__(self, *args: Any, max_tokens: int, **kwargs: Any) -> None:
        super().__init__(*args, max_tokens=max_tokens, **kwargs)
        a = self.architecture
        assert a.indexer is not None and a.latent is not None
        self._top_k, self._rank = a.indexer.top_k, a.latent.kv_lora_rank
        # The record is large, and all TP ranks would have the same.
        if self.config.return_indexer_topk and self.model.decoder.layers[0].self_attention.tp_group.rank() == 0:
            self.selections = torch.zeros(max_tokens, a.num_layers, self._top_k, dtype=torch.int32, device=device())

    def _capacities(self, tokens: int) -> dict[str, int]:
        return super()._capacities(tokens) | {"table_rows": tokens}

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        rows = padded(np.arange(len(batch.slots)).repeat(batch.counts), size, -1)
        return super()._arrays(batch, size) | {"table_rows": rows}

    def _enter(self, layer: Any) -> tuple[Tensor, Tensor]:
        self._number = layer.layer_number - 1
        return super()._enter(layer)

    def cache_keys(self, layer: Any, residual: Tensor) -> None:
        super().cache_keys(layer, residual)
        self._cache_index_keys(layer.self_attention, layer.input_layernorm(residual), *self._angles(len(residual)))

    def _angles(self, tokens: int) -> tuple[Tensor, Tensor]:
        positions = self.inputs["positions"][:tokens]
        return self.rope[0][positions], self.rope[1][positions]

    def _cache_index_keys(self, module: Any, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Write the step's keys into the cache of this layer's indexer, and return that cache."""
        cache = self.cache.index_keys[self._number]
        cache.flatten(0, 1)[self.inputs["places"][: len(x)]] = module.indexer.keys(x, cos, sin)[:, 0].to(cache.dtype)
        return cache

    def _latent_queries(self, module: Any, x: Tensor) -> Tensor:
        compressed = module.compress_query(x)
        if module.indexer is not None:
            self._run_indexer(module, module.whole(x), module.whole(compressed))
        if self.selections is not None:
            self.selections[: len(self._selected), self._number] = self._selected
        return module.expand_query(compressed)

    def _run_indexer(self, module: Any, x: Tensor, compressed: Tensor) -> None:
        indexer, rope, block = module.indexer, self._angles(len(x)), self.config.block_size_tokens
        keys = self._cache_index_keys(module, x, *rope)
        selected = self._select(indexer.queries(compressed, *rope)[:, 0], indexer.weights_proj(x)[:, 0], keys)
        blocks = self._table[self.inputs["table_rows"][: len(x), None], selected // block]
        self._selected = selected
        self._places = (blocks * block + selected % block).masked_fill_(selected < 0, -1)

    def _select(self, queries: Tensor, weights: Tensor, keys: Tensor) -> Tensor:
        """Return `_selected` for queries [tokens, heads, width], weights [tokens, heads] and the indexer's cache."""
        batch, n, bounds = self.batch, self.batch.decoding, self.batch.bounds.tolist()
        lengths, block = (batch.cached + batch.counts).tolist(), keys.shape[1]
        selected = torch.full((len(queries), self._top_k), -1, dtype=torch.int32, device=device())
        longest = max(lengths[:n], default=1) + batch.lag
        groups = [(requests, longest) for requests in pieces(n, longest * keys.shape[2])]
        groups += [(slice(row, row + 1), lengths[row]) for row in range(n, len(lengths))]
        for requests, length in groups:
            tokens, table = slice(bounds[requests.start], bounds[requests.stop]), self._table[requests]
            q, w, positions = (
                x[tokens].unflatten(0, (len(table), -1)) for x in (queries, weights, self.inputs["positions"])
            )
            visible = keys[table[:, : -(-length // block)]].flatten(1, 2)
            selected[tokens] = select_keys(q, w, visible, positions, self._top_k).flatten(0, 1)
        return selected

    def _attend_latent(self, q: Tensor, cache: Tensor) -> Tensor:
        out = q.new_zeros(*q.shape[:2], self._rank)
        for tokens in pieces(len(self.batch.tokens), self._top_k * q.shape[-1]):
            places = self._places[tokens]
            # Unused entries repeat the first, because other places may hold NaN, which a mask does not remove.
            read = torch.where(places < 0, places[:, :1], places)
            keys = read_places((cache, cache), self.cache_scales, read, torch.float32, self._rank)[0][:, :, 0].float()
            scores = (q[tokens].float() @ keys.mT).mul_(self.scale).masked_fill_(places[:, None] < 0, -torch.inf)
            out[tokens] = scores.softmax(-1) @ keys[..., : self._rank]
        return out
