"""The indexer of DeepSeek Sparse Attention (DSA), as a Hugging Face config describes it. This module needs no torch."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from megatron_rollout.model.families import Family

_SIZES = ("index_n_heads", "index_head_dim", "index_topk")


@dataclass(frozen=True)
class IndexerConfig:
    """The indexer, which selects the `top_k` keys that a token's MLA attends to.

    Attributes:
        interleaved_rope: Whether its RoPE is interleaved. It rotates as many leading dimensions as MLA does.
        shared: The indices of the layers that have no indexer and reuse the selection of the layer before.
    """

    heads: int
    head_dim: int
    top_k: int
    interleaved_rope: bool
    shared: frozenset[int] = frozenset()

    def tensors(self, hidden: int, q_lora_rank: int) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the indexer's tensors by name. The names are the same in checkpoints and in our model."""
        return {
            "wq_b.weight": (self.heads * self.head_dim, q_lora_rank),
            "wk.weight": (self.head_dim, hidden),
            "k_norm.weight": (self.head_dim,),
            "k_norm.bias": (self.head_dim,),
            "weights_proj.weight": (self.heads, hidden),
        }


@functools.cache
def starting_with_indexers(sizes: tuple[int, ...], shared: frozenset[int]) -> tuple[int, ...]:
    """Return pipeline stage sizes for which no stage begins with a layer that reuses the previous layer's indexer.

    `shared` has the indices of such layers. The result is `sizes` if those already fit, or if no sizes do.
    """
    total, inner = sum(sizes), len(sizes) - 2
    if shared.isdisjoint(accumulate(sizes)):
        return sizes
    options = (
        (first, *[middle] * inner, last)
        for first in range(1, total)
        for middle in range(1, total)
        if (last := total - first - middle * inner) > 0
    )
    return min((option for option in options if shared.isdisjoint(accumulate(option))), key=max, default=sizes)


def read_indexer(config: Mapping[str, Any], family: Family) -> IndexerConfig | None:
    """Return the indexer of a config that transformers has resolved, if its family has one."""
    if not family.indexer:
        return None
    kinds = (config.get("indexer_types") or ())[: config["num_hidden_layers"]]
    shared = frozenset(i for i, kind in enumerate(kinds) if kind == "shared")
    heads, head_dim, top_k = (config[key] for key in _SIZES)
    return IndexerConfig(heads, head_dim, top_k, family.interleaved_indexer, shared)


def indexer_problems(resolved: Mapping[str, Any], stated: Mapping[str, Any], family: Family) -> Iterator[str]:
    """Yield every reason why our indexer would not compute what the config describes."""
    if not family.indexer:
        if stated.get("index_topk"):
            yield f"index_topk={stated['index_topk']}: this family has no sparse attention"
        return
    yield from (f"{key}={resolved[key]} must be at least 1" for key in _SIZES if resolved[key] < 1)
    if (width := resolved["index_head_dim"]) < (rotated := resolved["qk_rope_head_dim"]):
        yield f"index_head_dim={width} must be at least qk_rope_head_dim, {rotated}"
    if not resolved["q_lora_rank"]:
        yield "the indexer needs q_lora_rank"
    # SGLang and Miles read this key, and transformers does not.
    if stated.get("indexer_rope_interleave") not in (None, family.interleaved_indexer):
        yield f"indexer_rope_interleave must be {str(family.interleaved_indexer).lower()} for this family"
    if stated.get("index_kpool") not in (None, 1):
        yield f"index_kpool={stated['index_kpool']} is not supported, only 1"
    if (kinds := resolved.get("indexer_types")) is None:
        keys = ("indexer_types", "index_topk_freq", "index_topk_pattern")
        yield from (
            f"{key}: this family has an indexer in every layer" for key in keys if stated.get(key) not in (None, 1)
        )
    elif len(kinds) < resolved["num_hidden_layers"] or kinds[0] != "full" or set(kinds) - {"full", "shared"}:
        yield f'indexer_types={kinds} must give "full" or "shared" for every layer, and "full" for the first'
