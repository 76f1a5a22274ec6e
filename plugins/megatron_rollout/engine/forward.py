"""The decoder's forward pass over the KV cache, in plain torch. It is the CPU path and the reference for the kernels.

It calls the modules of the same megatron-core model that trains, so weights, tensor parallelism and LoRA are shared.
Activations are [tokens, 1, hidden], as in megatron-core.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region, gather_from_tensor_model_parallel_region
from megatron.core.transformer.identity_op import IdentityOp
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device
from megatron_rollout.engine.attention import reference
from megatron_rollout.engine.attention.cpu import InPlaceAttention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.block_table import TableMirror
from megatron_rollout.engine.cache.fp8 import quantize, read_places
from megatron_rollout.engine.cache.kv_cache import KVCache
from megatron_rollout.engine.cache.window_table import WindowTable
from megatron_rollout.engine.images import ImageTokens
from megatron_rollout.engine.step_inputs import StepInputs, padded
from megatron_rollout.model.architecture import Architecture, AttentionConfig
from megatron_rollout.model.layers.attention import varlen_attention
from megatron_rollout.model.layers.elementwise import ScaledResidual, capped, gated
from megatron_rollout.model.layers.lora import adapter_of, add_product, lora_linear
from megatron_rollout.model.layers.moe import SparseMLP
from megatron_rollout.model.layers.rope import deinterleave
from megatron_rollout.model.rope_tables import tables_by_layer


def output_logits(model: Any, hidden: Tensor) -> Tensor:
    """Apply the output layer to `hidden` [tokens, 1, hidden], which all TP ranks have. Return [tokens, vocabulary]."""
    head = model.output_layer
    weight = model.shared_embedding_or_output_weight() if model.share_embeddings_and_output_weights else head.weight
    # LoRA and the batch-invariant mode replace the module's product. Otherwise, calling the module would only add three
    # autograd functions to the host's time per step.
    if "_forward_impl" not in vars(head):
        logits = capped(head, F.linear(hidden[:, 0], weight))
        return gather_from_tensor_model_parallel_region(logits, head.tp_group) if head.tp_group.size() > 1 else logits
    sharded, head.sequence_parallel = head.sequence_parallel, False
    try:
        return head(hidden, weight=weight, runtime_gather_output=True)[0][:, 0]
    finally:
        head.sequence_parallel = sharded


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
        selections: The same for the positions of the keys that sparse attention has selected.
        kind: The attention of the layer that is running.
        scale, sinks, cache_scales: That layer's factor on the scores, its sinks, and the scales of its FP8 cache.
        plain: Whether that layer has no window, sinks, soft cap or FP8 cache.
        paging: That layer's `table` and `places`.
    """

    name = "torch"
    #: Whether a CUDA graph can hold a decode step, and a step with a prefill.
    captures_decode = captures_prefill = False
    #: Whether decode attention reads each request's length, rather than each token's number of visible keys.
    decodes_by_length = True
    batch: Batch
    selections: Tensor | None = None
    kind: AttentionConfig
    scale: float
    sinks: Tensor | None
    cache_scales: tuple[Tensor, Tensor] | None
    plain: bool
    paging: Mapping[str, Tensor]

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
        self._kinds = {number: architecture.attention(number) for number in cache.attention}
        self._in_place: dict[AttentionConfig, InPlaceAttention] = {}
        self.table_width = min(blocks, -(-(config.max_sequence_length + config.lookahead) // config.block_size_tokens))
        self._reads_in_place = device().type == "cpu" and model.config.params_dtype == torch.float32
        self._padding_place = blocks * config.block_size_tokens
        model.rotary_pos_emb.inv_freq = model.rotary_pos_emb.inv_freq.to(device())
        angles = model.rotary_pos_emb.get_freqs_non_repeated(self.table_width * config.block_size_tokens)
        self.rope = angles.cos().to(model.config.params_dtype), angles.sin().to(model.config.params_dtype)
        self._layer_ropes = tables_by_layer(model, self.rope)
        self._table = torch.zeros(config.max_requests, self.table_width, dtype=torch.int32, device=device())
        self._mirror = TableMirror(*self._table.shape)
        changes = (3 if cache.window_pages else 2) * self._table.numel()
        self.inputs = StepInputs(self._capacities(max_tokens) | {"table_changes": changes})
        self.inputs["table"] = self._table.view(-1)
        self._windows = None
        if cache.window_pages:
            sizes = dict(blocks=blocks + 1, pages=cache.window_pages, block_size=config.block_size_tokens)
            self._windows = WindowTable(self.inputs["table"], self.inputs["places"], **sizes)
        if config.draft_tokens:
            self._locations = self.inputs.stacked("positions", "places", "visible")
        self.routing: Tensor | None = None
        if config.return_routed_experts and architecture.experts:
            shape = max_tokens, architecture.num_layers, architecture.experts.top_k
            self.routing = torch.zeros(shape, dtype=torch.int32, device=device())

    def _capacities(self, tokens: int) -> dict[str, int]:
        config = self.config
        sizes = dict.fromkeys(("tokens", "positions", "places"), tokens)
        if config.draft_tokens:
            sizes["visible"] = tokens
        sizes |= dict.fromkeys(("slots", "lengths", "bounds"), config.max_requests + 1)
        sizes["scored"] = config.max_requests + config.max_verified_tokens
        if self.cache.recurrent:
            sizes.update(state_requests=6 * config.max_requests, request_count=1, token_rows=tokens)
        return sizes

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        bounds = batch.bounds
        arrays = {
            "tokens": padded(batch.tokens, size),
            "positions": padded(batch.positions, size),
            "places": padded(batch.places, size, self._padding_place),
            "slots": batch.slots,
            "lengths": batch.cached + batch.counts,
            "bounds": bounds,
            "scored": np.concatenate((np.arange(batch.decode_tokens), bounds[batch.decoding + 1 :] - 1)),
        }
        if self.config.draft_tokens:
            arrays["visible"] = arrays["lengths"][: batch.decoding]
        if self.cache.recurrent:
            arrays["state_requests"] = np.column_stack((bounds[:-1], batch.counts, batch.states))
            arrays["request_count"] = np.array([len(batch.slots)])
            arrays["token_rows"] = padded(np.arange(len(batch.slots)).repeat(batch.counts), size, -1)
        return arrays

    def load(self, batch: Batch, size: int) -> None:
        """Upload a batch, padded to `size` tokens."""
        self.batch = batch
        self._in_place.clear()
        changes = self._mirror.changes(batch)
        if self._windows:
            changes = self._windows.with_pages(changes, batch.page_of)
        self.inputs.upload(self._arrays(batch, size) | {"table_changes": changes})
        if changes.size:
            index, blocks, *pages = self.inputs["table_changes"][: changes.size].view(changes.shape)
            self.inputs["table"].index_put_((index,), blocks)
            if self._windows:
                self._windows.apply(index, blocks, *pages)

    def relocate(self, locations: Tensor) -> None:
        """Set the decode tokens' RoPE positions, KV cache places and numbers of visible keys, [3, requests, width]."""
        _, requests, width = locations.shape
        self._in_place.clear()
        self._locations[:, : requests * width].view_as(locations).copy_(locations)
        if self.decodes_by_length:
            self.inputs["lengths"][:requests] = locations[2, :, -1]

    def with_images(self, hidden: Tensor, images: ImageTokens) -> Tensor:
        """Run a step that has image tokens. Its RoPE tables have one row per token, because mRoPE mixes three positions."""
        if self.model.pre_process:
            images.embed(hidden)
        rope, positions, n = self.rope, self.inputs["positions"], self.batch.decode_tokens
        cos, sin = (torch.cat((table[positions[:n]], images.per_token(table)[n:])) for table in rope)
        rows = torch.arange(len(positions), dtype=positions.dtype, device=device()).clamp_(max=len(cos) - 1)
        self.rope, self.inputs["positions"] = (cos, sin), rows
        try:
            return self(hidden, images)
        finally:
            self.rope, self.inputs["positions"] = rope, positions

    def _enter(self, layer: Any) -> tuple[Tensor, Tensor]:
        """Make an attention layer the running one, and return its keys and values."""
        number = layer.layer_number - 1
        self.kind = kind = self._kinds[number]
        self.scale, self.rope = kind.scale, self._layer_ropes.get(number, self.rope)
        self.sinks = layer.self_attention.core_attention.sinks if kind.sinks else None
        self.cache_scales = self.cache.scales.get(number)
        self.plain = not (kind.window or kind.sinks or kind.soft_cap or self.cache_scales)
        self.paging = self._windows.inputs if self._windows and kind.window else self.inputs
        return self.cache.attention[number]

    def cache_keys(self, layer: Any, residual: Tensor) -> None:
        """Write the step's keys and values of an attention layer into the KV cache, and skip the rest of the layer."""
        x, module = layer.input_layernorm(residual), layer.self_attention
        cache = self._enter(layer)
        if (latent := self.architecture.latent) is None:
            self._project_and_cache(module, x, cache)
        else:
            q_rope, q = x.new_zeros(len(x), 1, latent.qk_rope_head_dim), x.new_empty(len(x), 1, cache[0].shape[-1])
            self._append_latent(q_rope, module.linear_kv_down_proj(x)[:, 0], q, cache[0], module.kv_layernorm)

    def commit_states(self, size: int) -> None:
        """Advance the Gated DeltaNet states over the accepted tokens, which `state_requests` must name by now."""
        for layer in self.model.decoder.layers:
            if (number := layer.layer_number - 1) in self.cache.recurrent:
                self._advance_states(
                    layer.self_attention, self.cache.unverified[number][:size], *self.cache.recurrent[number]
                )

    def __call__(self, residual: Tensor, images: ImageTokens | None = None) -> Tensor:
        """Run this pipeline stage, overwriting its input. The last stage includes the final norm."""
        decoder, update = self.model.decoder, None
        if self._windows:
            shards = self.model.config.tensor_model_parallel_size if self.model.config.sequence_parallel else 1
            self._windows.locate(len(residual) * shards)
        for layer in decoder.layers:
            number, mixer = layer.layer_number - 1, layer.self_attention
            x = self._normed_sum(update, residual, layer.input_layernorm)
            if number in self.cache.recurrent:
                projected, unverified = mixer.in_proj(x)[0][:, 0], self.cache.unverified[number]
                unverified[: len(projected)] = projected[: len(unverified)]
                mixed = self._gated_delta(mixer, projected, *self.cache.recurrent[number])
                update, _ = mixer.out_proj(mixed[:, None])
            else:
                attention = self._latent_attention if self.architecture.latent else self._attention
                update, _ = mixer.linear_proj(attention(mixer, x, self._enter(layer)).flatten(1)[:, None])
            x = self._normed_sum(update, residual, layer.pre_mlp_layernorm)
            if isinstance(layer.mlp, SparseMLP):
                routing = None if self.routing is None else self.routing[:, number]
                sharded = layer.mlp.tp.size() > 1
                run_shared = self._partial_mlp if sharded else self._mlp
                update, _ = layer.mlp(x, routing=routing, run_shared=run_shared, shared_is_partial=sharded)
            else:
                update = self._mlp(layer.mlp, x)
            if isinstance(layer.mlp_bda, ScaledResidual):
                residual.add_(update).mul_(layer.mlp_bda.scale)
                update = None
            if images is not None:
                images.add_deepstack(residual, number)
        if self.model.post_process:
            return self._normed_sum(update, residual, decoder.final_layernorm)
        return residual if update is None else residual + update

    def _normed_sum(self, update: Tensor | None, residual: Tensor, norm: Any) -> Tensor:
        """Add any pending `update` to `residual` in place, and apply `norm`. Some layers have an identity there."""
        if update is None:
            return norm(residual)
        return residual.add_(update) if isinstance(norm, IdentityOp) else self._add_norm(update, residual, norm)

    def _add_norm(self, update: Tensor, residual: Tensor, norm: Any) -> Tensor:
        return norm(residual.add_(update))

    def _mlp(self, mlp: Any, x: Tensor) -> Tensor:
        return mlp(x)[0]

    def _partial_mlp(self, mlp: Any, x: Tensor) -> Tensor:
        """Return this TP rank's summand of an MLP's output."""
        activations = self._swiglu(mlp.linear_fc1(x)[0])
        return lora_linear(activations, mlp.linear_fc2.weight, adapter_of(mlp.linear_fc2))

    def _swiglu(self, x: Tensor) -> Tensor:
        return gated(x, self.architecture.activation)

    def _attention(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        q, gate = self._project_and_cache(module, x, cache)
        out = self._attend(q, *cache)
        return out if gate is None else (out.view(gate.shape) * gate.float().sigmoid()).to(out.dtype)

    def _project_and_cache(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor | None]:
        """Cache the step's keys and values. Return its queries [tokens, heads, width], and any output gate."""
        q, k, v, *gate = (tensor[:, 0] for tensor in module.get_query_key_value_tensors(x))
        return self._append(q, k, v, cache), gate[0] if gate else None

    def _append(self, q: Tensor, k: Tensor, v: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        self._store(cache, (self._rotate(k), v))
        return self._rotate(q)

    def _store(self, targets: Sequence[Tensor], parts: Sequence[Tensor]) -> None:
        """Cache the step's keys and values, or its latents and RoPE keys."""
        places, size = self.paging["places"][: len(parts[0])], self.config.block_size_tokens
        at = places // size, places % size
        for index, (target, part) in enumerate(zip(targets, parts, strict=True)):
            if self.cache_scales is None:
                target[at] = part
            else:
                target[at], self.cache_scales[index][at] = quantize(part)

    def _rotate(self, x: Tensor) -> Tensor:
        cos, sin = (table[self.inputs["positions"][: len(x)], None] for table in self.rope)
        first, second, rest = x.tensor_split([cos.shape[-1], 2 * cos.shape[-1]], -1)
        return torch.cat((first * cos - second * sin, second * cos + first * sin, rest), -1)

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        if not self.plain:
            return self._attend_gathered(q, keys, values)
        batch, n, d = self.batch, self.batch.decoding, self.batch.decode_tokens
        table, lengths = self._table[: len(batch.slots)], self.inputs["lengths"]
        out = torch.zeros_like(q)
        if n and self._reads_in_place:
            if self.kind not in self._in_place:
                self._in_place[self.kind] = InPlaceAttention(
                    table.numpy(), lengths[:n].numpy(), batch.width, q.shape[1], keys
                )
            out[:d] = self._in_place[self.kind](q[:d], keys, values, self.scale)
        else:
            queries = q[:d].unflatten(0, (n, batch.width))
            out[:d] = reference.kvcache(
                queries, keys, values, lengths[:n], block_table=table[:n], softmax_scale=self.scale
            ).flatten(0, 1)
        if batch.has_prefill:
            bounds = torch.from_numpy(batch.bounds[n:])
            key_bounds = bounds + torch.from_numpy(np.append(0, batch.cached[n:].cumsum()))
            out[d:] = reference.varlen(
                q[d:], keys, values, bounds, key_bounds, 0, 0, block_table=table[n:], softmax_scale=self.scale
            )
        return out

    def _attend_gathered(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        """Copy the keys and values that each request sees out of the cache, and attend to them as in training."""
        kind, counts, size = self.kind, self.batch.counts, self.config.block_size_tokens
        ends = self.inputs["lengths"][: len(counts)].cpu().numpy()
        seen = np.minimum(ends, counts + kind.window - 1) if kind.window else ends
        positions = np.arange(seen.sum()) + (ends - seen.cumsum()).repeat(seen)
        entries = (np.arange(len(counts)) * self.table_width).repeat(seen) + positions // size
        entry, offset = torch.from_numpy(np.array((entries, positions % size))).to(q.device)
        rank = self.architecture.latent.kv_lora_rank if self.architecture.latent else 0
        k, v = read_places(
            (keys, values), self.cache_scales, self.paging["table"][entry] * size + offset, q.dtype, rank
        )
        out, tokens = torch.zeros_like(q), len(self.batch.tokens)  # The last rows may be padding.
        options = self.scale, kind.window, kind.soft_cap, self.sinks
        out[:tokens] = varlen_attention(q[:tokens], k, v, counts.tolist(), seen.tolist(), *options)
        return out

    def _latent_attention(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        """MLA with absorbed projections: queries are projected into the latent space, and the result out of it.

        Both projections are views of the model's weight, so a refit leaves nothing to refresh.
        """
        latent = module.latent
        queries = self._latent_queries(module, x)[:, 0]
        content, q_rope = queries.split([latent.qk_nope_head_dim, latent.qk_rope_head_dim], -1)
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
        attended = self._attend_latent(q, cache[0])[..., : latent.kv_lora_rank]
        if lora is not None:
            by_head = attended.transpose(0, 1)
            return out.copy_(add_product(by_head @ lora.a.t() @ b_values.mT, by_head, to_values.mT).transpose(0, 1))
        torch.bmm(attended.transpose(0, 1), to_values.mT, out=out.transpose(0, 1))
        return out

    def _latent_queries(self, module: Any, x: Tensor) -> Tensor:
        return module.project_query(x)

    def _attend_latent(self, q: Tensor, cache: Tensor) -> Tensor:
        return self._attend(q, cache, cache)

    def _append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, cache: Tensor, norm: Any) -> None:
        latent, k_rope = down[:, None].tensor_split([len(norm.weight)], -1)
        self._store(cache.tensor_split([len(norm.weight)], -1), (norm(latent), self._rotate(deinterleave(k_rope))))
        q[..., len(norm.weight) :] = self._rotate(deinterleave(q_rope))

    def _advance_states(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        """Run the decode tokens of a speculative step on copies of the states, and store what `state_requests` asks for."""
        n, width, states = self.batch.decoding, self.batch.width, states.mT
        _, count, source, target, snapshot, after = self.inputs["state_requests"].view(-1, 6)[:n].long().T
        copies, rows, outputs = (history[source], states[source]), torch.arange(n, device=device()), []
        for done, tokens in enumerate(x[: n * width].unflatten(0, (n, width)).unbind(1), 1):
            outputs.append(module.decode(tokens, rows, *copies))
            for slots, due in ((target, count), (snapshot, after)):
                now = rows[(due == done) & (done <= count) & (target >= 0)]
                history[slots[now]], states[slots[now]] = copies[0][now], copies[1][now]
        return torch.stack(outputs, 1).flatten(0, 1)

    def _gated_delta(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        batch, n, states = self.batch, self.batch.decoding, states.mT
        out = x.new_zeros(len(x), states.shape[1] * states.shape[3])
        if batch.speculative:
            out[: batch.decode_tokens] = self._advance_states(module, x, history, states.mT)
        elif n:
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
