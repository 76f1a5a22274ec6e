"""DeepSeek Sparse Attention (DeepSeek-V3.2, GLM-5): MLA over the keys that an indexer selects.

The modules' own forward pass scores prompts. `engine/attention/sparse.py` generates with the same weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from torch import Tensor

from megatron_rollout.model.indexer_config import IndexerConfig
from megatron_rollout.model.layers.mla import LatentAttention
from megatron_rollout.model.layers.rope import deinterleave

#: The most elements of a temporary tensor, such as the scores of some queries: 256 MB in float32.
MOST_ELEMENTS = 2**26


def pieces(count: int, elements_each: int) -> Iterator[slice]:
    """Split `count` rows into slices of at most `MOST_ELEMENTS` elements. A slice always has at least one row."""
    step = max(1, MOST_ELEMENTS // elements_each)
    return (slice(start, min(count, start + step)) for start in range(0, count, step))


def select_keys(queries: Tensor, weights: Tensor, keys: Tensor, positions: Tensor, top_k: int) -> Tensor:
    """Return the positions of each query's best keys, as int32 [sequences, queries, top_k].

    The positions ascend, and are followed by -1 if the query sees fewer keys. Of equal scores, the first wins.

    Args:
        queries: [sequences, queries, heads, width].
        weights: [sequences, queries, heads], the weights of the heads.
        keys: [sequences, length, width]. Those after a query's position may hold anything.
        positions: [sequences, queries].
    """
    (sequences, count, heads, _), length = queries.shape, keys.shape[1]
    selected = torch.full((sequences, count, top_k), -1, dtype=torch.int32, device=keys.device)
    columns, keys = torch.arange(length, device=keys.device), keys.float().mT
    for rows in pieces(count, sequences * heads * length):
        by_head = (queries[:, rows].float().flatten(1, 2) @ keys).relu_().unflatten(1, (-1, heads))
        scores, last = (weights[:, rows, None].float() @ by_head)[:, :, 0], positions[:, rows, None]
        # `topk` would break ties in a way that depends on the other sequences' lengths.
        ranking = scores.masked_fill_(columns > last, -torch.inf).argsort(dim=-1, descending=True, stable=True)
        best = ranking[..., :top_k].sort().values
        selected[:, rows, : best.shape[-1]] = best.masked_fill_(best > last, -1)
    return selected


class Indexer(torch.nn.Module):
    """The projections of the sparse-attention indexer, which are replicated on every TP rank.

    The indexer's positive constant factors are left out, because they do not change which keys are selected.
    """

    def __init__(self, config: Any, sizes: IndexerConfig, q_lora_rank: int, rotary_scale: float) -> None:
        super().__init__()
        self.sizes, self.rotary_scale = sizes, rotary_scale
        hidden, dtype = config.hidden_size, config.params_dtype
        self.wq_b = torch.nn.Linear(q_lora_rank, sizes.heads * sizes.head_dim, bias=False, dtype=dtype)
        self.wk = torch.nn.Linear(hidden, sizes.head_dim, bias=False, dtype=dtype)
        self.k_norm = torch.nn.LayerNorm(sizes.head_dim, eps=1e-6, dtype=dtype)
        self.weights_proj = torch.nn.Linear(hidden, sizes.heads, bias=False, dtype=dtype)

    def keys(self, hidden: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Map [s, b, hidden] to keys [s, b, width]. `cos` and `sin` are [s, rotated width / 2]."""
        return self._rotate(self.k_norm(self.wk(hidden)), cos[:, None], sin[:, None])

    def queries(self, compressed: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Map MLA's compressed queries [s, b, q_lora_rank] to queries [s, b, heads, width]."""
        if self.rotary_scale != 1:
            cos, sin = cos * self.rotary_scale, sin * self.rotary_scale
        queries = self.wq_b(compressed).unflatten(-1, (self.sizes.heads, -1))
        return self._rotate(queries, cos[:, None, None], sin[:, None, None])

    def _rotate(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        rotated, rest = x.tensor_split([2 * cos.shape[-1]], -1)
        first, second = (deinterleave(rotated) if self.sizes.interleaved_rope else rotated).chunk(2, -1)
        return torch.cat((first * cos - second * sin, second * cos + first * sin, rest), -1)


class SelectedAttention(torch.nn.Module):
    """Core attention over the keys that the indexer selected. It runs as masked dense attention, in chunks of queries."""

    def __init__(self, *, softmax_scale: float | None, **_: Any) -> None:
        super().__init__()
        self.softmax_scale = softmax_scale

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *_: Any, attention_bias: Tensor, **__: Any) -> Tensor:
        """Map [s, b, heads, d] to [s, b, heads·d]. `attention_bias` is the result of `select_keys`."""
        length, batch, heads, _ = query.shape
        out = torch.empty_like(query)
        for rows in pieces(length, batch * heads * length):
            # Column 0 takes the padding.
            mask = query.new_zeros(batch, rows.stop - rows.start, 1 + rows.stop, dtype=torch.bool)
            mask.scatter_(2, attention_bias[:, rows].long() + 1, True)
            q, k, v = (x.permute(1, 2, 0, 3) for x in (query[rows], key[: rows.stop], value[: rows.stop]))
            attended = F.scaled_dot_product_attention(q, k, v, mask[:, None, :, 1:], scale=self.softmax_scale)
            out[rows] = attended.permute(2, 0, 1, 3)
        return out.flatten(2)


class SparseLatentAttention(LatentAttention):
    """MLA over the keys that an indexer selects. A layer without `indexer` reuses the previous layer's selection."""

    def __init__(
        self, config: Any, *args: Any, indexer: IndexerConfig | None, rotary_scale: float, **rest: Any
    ) -> None:
        super().__init__(config, *args, **rest)
        assert self.latent.q_lora_rank is not None
        self.indexer = indexer and Indexer(config, indexer, self.latent.q_lora_rank, rotary_scale)
        # These hold a selection on its way from the layer before, and to the next one.
        self._received: list[Tensor] = []
        self._passed_on: list[Tensor] | None = None

    def whole(self, x: Tensor) -> Tensor:
        """Gather the tokens that sequence parallelism has split."""
        if not self.config.sequence_parallel:
            return x
        return gather_from_sequence_parallel_region(x, group=self.pg_collection.tp)

    def forward(self, hidden_states: Tensor, *args: Any, rotary_pos_emb: Tensor, **options: Any) -> Any:
        """Attend within each sequence of [s, b, hidden]. Raises ValueError for packed sequences."""
        if options.get("packed_seq_params") is not None or self.config.context_parallel_size > 1:
            raise ValueError("sparse attention supports neither packed sequences nor context parallelism")
        selected = self._select(self.indexer, hidden_states, rotary_pos_emb) if self.indexer else self._received.pop()
        if self._passed_on is not None:
            self._passed_on[:] = [selected]
        options["attention_bias"] = selected  # megatron-core hands this argument to the core attention.
        return super().forward(hidden_states, *args, rotary_pos_emb=rotary_pos_emb, **options)

    @torch.no_grad()
    def _select(self, indexer: Indexer, hidden: Tensor, angles: Tensor) -> Tensor:
        compressed, hidden = self.whole(self.compress_query(hidden)), self.whole(hidden)
        angles = angles[: len(hidden), 0, 0, : angles.shape[-1] // 2]
        rope = angles.cos().to(hidden.dtype), angles.sin().to(hidden.dtype)
        parts = indexer.queries(compressed, *rope), indexer.weights_proj(hidden), indexer.keys(hidden, *rope)
        queries, weights, keys = (x.transpose(0, 1) for x in parts)
        positions = torch.arange(len(hidden), device=hidden.device)[None]
        return select_keys(queries, weights, keys, positions, indexer.sizes.top_k)


def share_selections(layers: Iterable[Any]) -> None:
    """Link consecutive decoder layers, so that a layer without an indexer gets the keys that the previous one selected."""
    for before, after in pairwise(layer.self_attention for layer in layers):
        if after.indexer is None:
            before._passed_on = after._received
