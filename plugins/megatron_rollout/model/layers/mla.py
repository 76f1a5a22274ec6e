"""Multi-head latent attention (MLA)."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import (
    ColumnParallelLinear,
    copy_to_tensor_model_parallel_region,
    gather_from_sequence_parallel_region,
)
from megatron.core.transformer.attention import Attention

from megatron_rollout.model.architecture import MLAConfig
from megatron_rollout.model.layers.norm import RMSNorm
from megatron_rollout.model.layers.rope import deinterleave


class LatentAttention(Attention):
    """MLA (DeepSeek-V2, arXiv:2405.04434, section 2.1), with megatron-core's parameter names.

    Training expands the latent to keys and values for every head. The RoPE dimensions are moved to the front of each
    head, where megatron-core expects them. Checkpoints store them last.
    """

    def __init__(self, config: Any, submodules: Any, layer_number: int, *, latent: MLAConfig, **rest: Any) -> None:
        super().__init__(config, submodules, layer_number, attention_type="self", **rest)
        self.latent = latent
        self.k_layernorm = self.q_layernorm = None
        heads, hidden, tp = config.num_attention_heads, config.hidden_size, self.pg_collection.tp

        def shared(size: int) -> torch.nn.Linear:
            """Build a down projection, which is replicated on all TP ranks."""
            linear = torch.nn.Linear(hidden, size, bias=False, dtype=config.params_dtype)
            linear.weight.sequence_parallel = config.sequence_parallel  # type: ignore[assignment]
            return linear

        def of_heads(rank: int, size: int) -> ColumnParallelLinear:
            """Build an up projection with `size` outputs per head, sharded across TP ranks."""
            return ColumnParallelLinear(
                rank, heads * size, config=config, init_method=config.init_method, bias=False, tp_group=tp
            )

        if latent.q_lora_rank is not None:
            self.linear_q_down_proj = shared(latent.q_lora_rank)
            self.q_layernorm = RMSNorm(config, latent.q_lora_rank, _LATENT_EPS)
        self.linear_q_up_proj = of_heads(latent.q_lora_rank or hidden, latent.key)
        self.linear_kv_down_proj = shared(latent.kv_lora_rank + latent.qk_rope_head_dim)
        self.kv_layernorm = RMSNorm(config, latent.kv_lora_rank, _LATENT_EPS)
        self.linear_kv_up_proj = of_heads(latent.kv_lora_rank, latent.qk_nope_head_dim + latent.v_head_dim)

    def project_query(self, hidden_states: torch.Tensor) -> torch.Tensor:
        """Return the queries [s, b, heads, qk_nope_head_dim + qk_rope_head_dim] before RoPE, in the checkpoint's order."""
        return self.expand_query(self.compress_query(hidden_states))

    def compress_query(self, hidden_states: torch.Tensor) -> torch.Tensor:
        """Return the input of the queries' up projection."""
        return hidden_states if self.q_layernorm is None else self.q_layernorm(self.linear_q_down_proj(hidden_states))

    def expand_query(self, compressed: torch.Tensor) -> torch.Tensor:
        return self.linear_q_up_proj(compressed)[0].unflatten(-1, (-1, self.latent.key))

    def kv_up_weight(self) -> torch.Tensor:
        """Return the projection from the latent to keys and values, which generation absorbs into queries and outputs."""
        return self.linear_kv_up_proj.weight

    def get_query_key_value_tensors(
        self, hidden_states: torch.Tensor, *_: Any, **__: Any
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Project [s, b, H] to query, key and value, each [s, b, heads, d]. Values are zero-padded to the key size."""
        latent, tp = self.latent, self.pg_collection.tp
        query = self.project_query(hidden_states)
        content, rotated = query.split([latent.qk_nope_head_dim, latent.qk_rope_head_dim], -1)
        query = torch.cat([deinterleave(rotated), content], -1)

        compressed, rotated = self.linear_kv_down_proj(hidden_states).split(
            [latent.kv_lora_rank, latent.qk_rope_head_dim], -1
        )
        if self.config.sequence_parallel:
            rotated = gather_from_sequence_parallel_region(rotated, group=tp)
        else:
            rotated = copy_to_tensor_model_parallel_region(rotated, group=tp)
        pairs = self.linear_kv_up_proj(self.kv_layernorm(compressed))[0].unflatten(
            -1, (-1, latent.qk_nope_head_dim + latent.v_head_dim)
        )
        content, value = pairs.split([latent.qk_nope_head_dim, latent.v_head_dim], -1)
        key = torch.cat([deinterleave(rotated)[:, :, None].expand(-1, -1, content.shape[2], -1), content], -1)
        return query, key, F.pad(value, (0, key.shape[-1] - value.shape[-1]))


#: The epsilon of the norms inside MLA. transformers uses this default regardless of `rms_norm_eps`.
_LATENT_EPS = 1e-6
