"""The decoder's forward pass over the KV cache, in plain torch. It is the CPU path and the reference for the kernels.

It calls the modules of the same megatron-core model that trains, so weights, tensor parallelism and LoRA are shared.
Activations are [tokens, 1, hidden], as in megatron-core.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device
from megatron_rollout.engine import paged_attention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.images import ImageTokens
from megatron_rollout.engine.kv_cache import KVCache
from megatron_rollout.engine.step_inputs import StepInputs, padded
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.layers.lora import adapter_of, add_product
from megatron_rollout.model.layers.moe import SparseMLP
from megatron_rollout.model.layers.rope import deinterleave


class Forward:
    """Runs this rank's layers on the batch that was loaded last.

    Args:
        model: This rank's part of the model.
        architecture: Its description.
        cache: Its KV cache.
        config: The engine's settings.
        blocks: The number of usable KV blocks. The block after them takes the padding tokens.
        max_tokens: The most tokens in a step, including padding.

    Attributes:
        inputs: The batch on the device.
        routing: The experts of each token of the step, [tokens, layers, k], if they are recorded.
    """

    name = "torch"
    #: Whether a CUDA graph can hold a decode step, and a step with a prefill.
    captures_decode = captures_prefill = False
    batch: Batch

    def __init__(
        self,
        model: Any,
        architecture: Architecture,
        cache: KVCache,
        config: EngineConfig,
        *,
        blocks: int,
        max_tokens: int,
    ) -> None:
        self.model, self.architecture, self.cache, self.config = model, architecture, cache, config
        self.scale = architecture.attention_scale * architecture.head_dim**-0.5
        self.table_width = min(blocks, -(-config.max_sequence_length // config.block_size_tokens))
        self._padding_place = blocks * config.block_size_tokens
        model.rotary_pos_emb.inv_freq = model.rotary_pos_emb.inv_freq.to(device())
        angles = model.rotary_pos_emb.get_freqs_non_repeated(self.table_width * config.block_size_tokens)
        self.rope = angles.cos().to(model.config.params_dtype), angles.sin().to(model.config.params_dtype)
        self.inputs = StepInputs(self._capacities(max_tokens) | {"table": config.max_requests * self.table_width})
        self.routing: Tensor | None = None
        if config.return_routed_experts and architecture.experts:
            shape = max_tokens, architecture.num_layers, architecture.experts.top_k
            self.routing = torch.zeros(shape, dtype=torch.int32, device=device())

    def _capacities(self, tokens: int) -> dict[str, int]:
        per_request = dict.fromkeys(("slots", "lengths", "bounds", "last_tokens"), self.config.max_requests + 1)
        return dict.fromkeys(("tokens", "positions", "places"), tokens) | per_request

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        bounds = batch.bounds
        return {
            "tokens": padded(batch.tokens, size),
            "positions": padded(batch.positions, size),
            "places": padded(batch.places, size, self._padding_place),
            "slots": batch.slots,
            "lengths": batch.cached + batch.counts,
            "bounds": bounds,
            "last_tokens": bounds[1:] - 1,
            "table": batch.table,
        }

    def load(self, batch: Batch, size: int) -> None:
        """Upload a batch, padded to `size` tokens."""
        self.batch = batch
        self.inputs.upload(self._arrays(batch, size))

    def with_images(self, hidden: Tensor, images: ImageTokens) -> Tensor:
        """Run a step that has image tokens. Its `positions` must be the indices of its tokens."""
        if self.model.pre_process:
            images.embed(hidden)
        cos, sin = self.rope
        self.rope = images.per_token(cos), images.per_token(sin)
        try:
            return self(hidden, images)
        finally:
            self.rope = cos, sin

    def __call__(self, residual: Tensor, images: ImageTokens | None = None) -> Tensor:
        """Run this pipeline stage, overwriting its input. The last stage includes the final norm."""
        decoder, update = self.model.decoder, None
        for layer in decoder.layers:
            number, mixer = layer.layer_number - 1, layer.self_attention
            norm = layer.input_layernorm
            x = norm(residual) if update is None else self._add_norm(update, residual, norm)
            if number in self.cache.recurrent:
                mixed = self._gated_delta(mixer, mixer.in_proj(x)[0][:, 0], *self.cache.recurrent[number])
                update, _ = mixer.out_proj(mixed[:, None])
            else:
                attention = self._latent_attention if self.architecture.latent else self._attention
                update, _ = mixer.linear_proj(attention(mixer, x, self.cache.attention[number]).flatten(1)[:, None])
            x = self._add_norm(update, residual, layer.pre_mlp_layernorm)
            if isinstance(layer.mlp, SparseMLP):
                routing = None if self.routing is None else self.routing[:, number]
                update, _ = layer.mlp(x, routing=routing, run_shared=self._mlp)
            else:
                update = self._mlp(layer.mlp, x)
            if images is not None:
                images.add_deepstack(residual, number)
        return (
            self._add_norm(update, residual, decoder.final_layernorm) if self.model.post_process else residual + update
        )

    def _add_norm(self, update: Tensor, residual: Tensor, norm: Any) -> Tensor:
        return norm(residual.add_(update))

    def _mlp(self, mlp: Any, x: Tensor) -> Tensor:
        return mlp(x)[0]

    def _attention(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        q, gate = self._project_and_cache(module, x, cache)
        out = self._attend(q, *cache)
        return out if gate is None else (out.view(gate.shape) * gate.float().sigmoid()).to(out.dtype)

    def _project_and_cache(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor | None]:
        """Cache the step's keys and values. Return its queries [tokens, heads, width], and any output gate."""
        q, k, v, *gate = (tensor[:, 0] for tensor in module.get_query_key_value_tensors(x))
        return self._append(q, k, v, cache), gate[0] if gate else None

    def _append(self, q: Tensor, k: Tensor, v: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        self._store(cache[0], self._rotate(k))
        self._store(cache[1], v)
        return self._rotate(q)

    def _store(self, cache: Tensor, x: Tensor) -> None:
        places = self.inputs["places"][: len(x)]
        cache[places // cache.shape[1], places % cache.shape[1]] = x

    def _rotate(self, x: Tensor) -> Tensor:
        cos, sin = (table[self.inputs["positions"][: len(x)], None] for table in self.rope)
        first, second, rest = x.tensor_split([cos.shape[-1], 2 * cos.shape[-1]], -1)
        return torch.cat((first * cos - second * sin, second * cos + first * sin, rest), -1)

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        batch, n = self.batch, self.batch.decoding
        table, lengths = self.inputs["table"][: batch.table.size].view(batch.table.shape), self.inputs["lengths"]
        out = torch.zeros_like(q)
        out[:n, None] = paged_attention.kvcache(
            q[:n, None], keys, values, lengths[:n], block_table=table[:n], softmax_scale=self.scale
        )
        if batch.has_prefill:
            bounds = torch.from_numpy(batch.bounds[n:])
            key_bounds = bounds + torch.from_numpy(np.append(0, batch.cached[n:].cumsum()))
            out[n:] = paged_attention.varlen(
                q[n:], keys, values, bounds, key_bounds, 0, 0, block_table=table[n:], softmax_scale=self.scale
            )
        return out

    def _latent_attention(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        """MLA with absorbed projections: queries are projected into the latent space, and the result out of it.

        Both projections are views of the model's weight, so a refit leaves nothing to refresh.
        """
        latent = module.latent
        content, q_rope = module.project_query(x)[:, 0].split([latent.qk_nope_head_dim, latent.qk_rope_head_dim], -1)
        if self.architecture.rotary_scale != 1:
            q_rope = q_rope * self.architecture.rotary_scale
        down = module.linear_kv_down_proj(x)
        if module.config.sequence_parallel:
            down = gather_from_sequence_parallel_region(down, group=module.pg_collection.tp)
        tokens, heads, _ = content.shape
        to_keys, to_values = (
            module.kv_up_weight().unflatten(0, (heads, -1)).split([latent.qk_nope_head_dim, latent.v_head_dim], 1)
        )
        q, out = (
            x.new_empty(tokens, heads, latent.kv_lora_rank + latent.qk_rope_head_dim),
            x.new_empty(tokens, heads, latent.v_head_dim),
        )
        if (lora := adapter_of(module.linear_kv_up_proj)) is None:
            torch.bmm(content.transpose(0, 1), to_keys, out=q[..., : latent.kv_lora_rank].transpose(0, 1))
        else:
            b_keys, b_values = lora.b.unflatten(0, (heads, -1)).split([latent.qk_nope_head_dim, latent.v_head_dim], 1)
            by_head = content.transpose(0, 1)
            q[..., : latent.kv_lora_rank] = add_product(by_head @ b_keys @ lora.a, by_head, to_keys).transpose(0, 1)
        self._append_latent(q_rope, down[:, 0], q, cache[0], module.kv_layernorm)
        attended = self._attend(q, *cache)[..., : latent.kv_lora_rank]
        if lora is not None:
            by_head = attended.transpose(0, 1)
            return out.copy_(add_product(by_head @ lora.a.t() @ b_values.mT, by_head, to_values.mT).transpose(0, 1))
        torch.bmm(attended.transpose(0, 1), to_values.mT, out=out.transpose(0, 1))
        return out

    def _append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, cache: Tensor, norm: Any) -> None:
        latent, k_rope = down[:, None].tensor_split([len(norm.weight)], -1)
        self._store(cache, torch.cat((norm(latent), self._rotate(deinterleave(k_rope))), -1))
        q[..., len(norm.weight) :] = self._rotate(deinterleave(q_rope))

    def _gated_delta(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        batch, n, states = self.batch, self.batch.decoding, states.mT
        out = x.new_zeros(len(x), states.shape[1] * states.shape[3])
        if n:
            out[:n] = module.decode(x[:n], self.inputs["slots"][:n].long(), history, states)
        for _, target, snapshot, _ in batch.states[:n][batch.states[:n, 3] > 0].tolist():
            history[snapshot], states[snapshot] = history[target], states[target]
        bounds = batch.bounds.tolist()
        for row, (source, target, snapshot, after) in enumerate(batch.states[n:].tolist(), n):
            start = bounds[row]
            carried = (history[source], states[source]) if source >= 0 else None
            for end, slot in [(start + after, snapshot)] * bool(after) + [(bounds[row + 1], target)]:
                if end > start:
                    out[start:end], carried = module.extend(x[start:end], carried)
                assert carried is not None
                (history[slot], states[slot]), start = carried, end
        return out
