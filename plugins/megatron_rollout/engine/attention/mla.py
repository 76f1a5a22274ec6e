"""Multi-head latent attention (MLA) with absorbed projections."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from torch import Tensor

from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.attention.dense import DenseAttention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.model.layers.lora import adapter_of, add_product


class AbsorbedMLA(Attention):
    """Projects the queries into the latent space, attends there with one KV head, and projects the result out of it.

    Both projections are views of the model's weight, so nothing has to be refreshed after a weight update.
    """

    #: The class that caches the latents and attends to them.
    core_class = DenseAttention

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        self.core = self.core_class(context, layer, rope)
        self.latent = self.module.latent

    def capacities(self, tokens: int) -> dict[str, int]:
        return self.core.capacities(tokens)

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        return self.core.arrays(batch, size)

    def queries(self, x: Tensor) -> Tensor:
        """Return the step's queries, [tokens, 1, heads, width]."""
        return self.module.project_query(x)

    def attend(self, q: Tensor) -> Tensor:
        """Return [tokens, heads, at least the latent's size] for queries in the latent space."""
        return self.core.attend(q)

    def cache_keys(self, x: Tensor) -> None:
        q_rope = x.new_zeros(len(x), 1, self.latent.qk_rope_head_dim)
        q = x.new_empty(len(x), 1, self.core.keys.shape[-1])
        self.core.append_latent(q_rope, self.module.linear_kv_down_proj(x)[:, 0], q, self.module.kv_layernorm)

    def __call__(self, x: Tensor) -> Tensor:
        module = self.module
        latent = self.latent
        rank = latent.kv_lora_rank
        content, q_rope = self.queries(x)[:, 0].split([latent.qk_nope_head_dim, latent.qk_rope_head_dim], -1)
        if (rotary_scale := self.context.architecture.rotary_scale) != 1:
            q_rope = q_rope * rotary_scale
        down = module.linear_kv_down_proj(x)
        if module.config.sequence_parallel:
            down = gather_from_sequence_parallel_region(down, group=module.pg_collection.tp)
        tokens, heads, _ = content.shape
        widths = [latent.qk_nope_head_dim, latent.v_head_dim]
        to_keys, to_values = module.kv_up_weight().unflatten(0, (heads, -1)).split(widths, 1)
        q = x.new_empty(tokens, heads, rank + latent.qk_rope_head_dim)
        out = x.new_empty(tokens, heads, latent.v_head_dim)
        by_head = content.transpose(0, 1)
        if (lora := adapter_of(module.linear_kv_up_proj)) is None:
            torch.bmm(by_head, to_keys, out=q[..., :rank].transpose(0, 1))
        else:
            b_keys, b_values = lora.b.unflatten(0, (heads, -1)).split(widths, 1)
            q[..., :rank] = add_product(by_head @ b_keys @ lora.a, by_head, to_keys).transpose(0, 1)
        self.core.append_latent(q_rope, down[:, 0], q, module.kv_layernorm)
        attended = self.attend(q)[..., :rank].transpose(0, 1)
        if lora is None:
            torch.bmm(attended, to_values.mT, out=out.transpose(0, 1))
        else:
            out.copy_(add_product(attended @ lora.a.t() @ b_values.mT, attended, to_values.mT).transpose(0, 1))
        return module.linear_proj(out.flatten(1)[:, None])[0]
