"""Attention layers whose norms or projections differ from those of megatron-core's `SelfAttention`."""

from __future__ import annotations

from typing import Any

import torch
from megatron.core.tensor_parallel import (
    ColumnParallelLinear,
    RowParallelLinear,
    mappings,
    set_tensor_model_parallel_attributes,
)
from megatron.core.transformer.attention import SelfAttention
from torch import Tensor

from megatron_rollout.model.layers.norm import RMSNorm, WeightlessNorm


class WideNormAttention(SelfAttention):
    """Attention with one RMSNorm over all query heads and one over all key heads, as in OLMo and MiniMax-M2.

    Each TP rank holds the weights of its own heads. The names differ from `q_layernorm` and `k_layernorm`, whose
    gradients megatron-core would sum over the ranks.
    """

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest)
        self.q_norm = self._sharded_norm(self.num_attention_heads_per_partition)
        self.k_norm = self._sharded_norm(self.num_query_groups_per_partition)

    def _sharded_norm(self, heads: int) -> RMSNorm:
        norm = RMSNorm(self.config, heads * self.hidden_size_per_attention_head, self.config.layernorm_epsilon)
        norm.weight.sequence_parallel = False  # type: ignore[attr-defined]
        set_tensor_model_parallel_attributes(norm.weight, is_parallel=True, dim=0, stride=1)
        return norm

    def get_query_key_value_tensors(self, *args: Any, **rest: Any) -> tuple[Tensor, Tensor, Tensor]:
        query, key, value = super().get_query_key_value_tensors(*args, **rest)
        q, k = query.flatten(-2), key.flatten(-2)
        if self.pg_collection.tp.size() == 1:
            return self.q_norm(q).view_as(query), self.k_norm(k).view_as(key), value
        q_scale, k_scale = self._scales(q, k).split(1, -1)
        q = (q * q_scale * self.q_norm.weight).to(q.dtype)
        k = (k * k_scale * self.k_norm.weight).to(k.dtype)
        return q.view_as(query), k.view_as(key), value

    def _scales(self, q: Tensor, k: Tensor) -> Tensor:
        """Return 1 / RMS of the queries and of the keys of all TP ranks, [..., 2]. Replicated KV heads do not alter it."""
        tp = self.pg_collection.tp
        squares = torch.stack([x.float().square().mean(-1) for x in (q, k)], -1)
        total = mappings.reduce_from_tensor_model_parallel_region(squares, group=tp)
        total = mappings.copy_to_tensor_model_parallel_region(total, group=tp)  # Its gradient is a sum over ranks too.
        return (total / tp.size() + self.q_norm.eps).rsqrt()


class ValueNormAttention(SelfAttention):
    """Gemma 4's attention, which normalizes values too. With `KeysAsValues`, they come from the keys' projection."""

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest)
        self.v_norm = WeightlessNorm(self.config, self.hidden_size_per_attention_head, self.config.layernorm_epsilon)

    def get_query_key_value_tensors(self, hidden_states: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor, Tensor]:
        groups, size = self.num_query_groups_per_partition, self.hidden_size_per_attention_head
        queries = self.num_attention_heads_per_partition // groups
        heads = self.linear_qkv(hidden_states)[0].unflatten(-1, (groups, -1, size))
        query = heads[..., :queries, :].flatten(2, 3)
        return self.q_layernorm(query), self.k_layernorm(heads[..., queries, :]), self.v_norm(heads[..., -1, :])


class KeysAsValues(ColumnParallelLinear):
    """A QKV projection without the rows of the values."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, **rest: Any) -> None:
        super().__init__(input_size, output_size - config.num_query_groups * config.kv_channels, config=config, **rest)


class BiasedProjection(RowParallelLinear):
    """An output projection that adds a bias of its own."""

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest | {"bias": True, "skip_bias_add": False})
