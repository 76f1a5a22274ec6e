"""The decoder's loop over its layers, in plain torch. Each layer's attention is an object from `attention/`.

It calls the modules of the same megatron-core model that trains, so weights, tensor parallelism and LoRA are shared.
Activations are [tokens, 1, hidden], as in megatron-core.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import gather_from_tensor_model_parallel_region
from megatron.core.transformer.identity_op import IdentityOp
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.attention.choose import choose_attention
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.block_table import TableMirror, WindowTable
from megatron_rollout.engine.cache.kv_cache import KVCache
from megatron_rollout.engine.images import ImageTokens
from megatron_rollout.engine.step_inputs import StepInputs, padded
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.layers.elementwise import ScaledResidual, capped, gated
from megatron_rollout.model.layers.lora import adapter_of, add_lora, lora_linear
from megatron_rollout.model.layers.moe import SparseMLP
from megatron_rollout.model.rope_tables import tables_by_layer
from megatron_rollout.runtime.device import device


def output_logits(model: Any, hidden: Tensor, config: EngineConfig) -> Tensor:
    """Apply the output layer to `hidden` [tokens, 1, hidden], which all TP ranks have. Return [tokens, vocabulary]."""
    head = model.output_layer
    weight = model.shared_embedding_or_output_weight() if model.share_embeddings_and_output_weights else head.weight
    # LoRA and the batch-invariant mode replace the module's product. Otherwise, calling the module would only add three
    # autograd functions to the host's time per step.
    if config.fp32_lm_head or "_forward_impl" not in vars(head):
        x = hidden[:, 0]
        logits = (
            add_lora(_float32_product(x, weight), x, adapter_of(head)) if config.fp32_lm_head else F.linear(x, weight)
        )
        logits = capped(head, logits)
        return gather_from_tensor_model_parallel_region(logits, head.tp_group) if head.tp_group.size() > 1 else logits
    sharded, head.sequence_parallel = head.sequence_parallel, False
    try:
        return head(hidden, weight=weight, runtime_gather_output=True)[0][:, 0]
    finally:
        head.sequence_parallel = sharded


def _float32_product(x: Tensor, weight: Tensor) -> Tensor:
    """Return x W^T in float32. A GPU accumulates in that type anyway, so it needs no copy of the weight."""
    if x.is_cuda and x.dtype != torch.float32:
        return torch.mm(x, weight.t(), out_dtype=torch.float32)
    return F.linear(x.float(), weight.float())


class Forward:
    """Runs this rank's layers on the batch that was loaded last.

    Args:
        model: This rank's part of the model.
        blocks: The number of usable KV blocks. The block after them takes the padding tokens.
        max_tokens: The most tokens in a step, including padding.

    Attributes:
        inputs: The batch on the device.
        routing: The experts of each token of the step, [tokens, layers, k], if they are recorded.
        selections: The same for the positions of the keys that sparse attention has selected.
        attention_layers: The attention of each layer that has one, by the layer's index.
    """

    name = "torch"
    #: The backend under which `choose_attention` looks up each layer's class.
    attention_backend = "torch"
    #: Whether a CUDA graph can capture a decode step, and a step with a prefill.
    captures_decode = captures_prefill = False
    #: Whether decode attention reads each request's length, rather than each token's number of visible keys.
    decodes_by_length = True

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
        self.model = model
        self.architecture = architecture
        self.cache = cache
        self.config = config
        longest = config.max_sequence_length + config.lookahead
        self.table_width = min(blocks, math.ceil(longest / config.block_size_tokens))
        self._padding_place = blocks * config.block_size_tokens
        self.rope = self._rope_tables(self.table_width * config.block_size_tokens)
        table = torch.zeros(config.max_requests, self.table_width, dtype=torch.int32, device=device())
        reads_in_place = device().type == "cpu" and model.config.params_dtype == torch.float32
        self.context = context = Context(architecture, config, cache, table, reads_in_place)
        ropes = tables_by_layer(model, self.rope)
        self.attention_layers: dict[int, Attention] = {}
        for layer in model.decoder.layers:
            if layer.layer_number - 1 not in architecture.only_mlp:
                self._add_attention(layer, ropes.get(layer.layer_number - 1, self.rope))
        self._planners = list(
            {(type(attention), attention.kind): attention for attention in self.attention_layers.values()}.values()
        )
        self._mirror = TableMirror(*table.shape)
        changes = (3 if cache.window_pages else 2) * table.numel()
        self.inputs = context.inputs = StepInputs(self._capacities(max_tokens) | {"table_changes": changes})
        self.inputs["table"] = table.view(-1)
        if cache.window_pages:
            sizes = dict(blocks=blocks + 1, pages=cache.window_pages, block_size=config.block_size_tokens)
            context.windows = WindowTable(self.inputs["table"], self.inputs["places"], **sizes)
        if config.draft_tokens:
            self._locations = self.inputs.stacked("positions", "places", "visible")
        self.routing: Tensor | None = None
        if config.return_routed_experts and architecture.experts:
            shape = max_tokens, architecture.num_layers, architecture.experts.top_k
            self.routing = torch.zeros(shape, dtype=torch.int32, device=device())
        # This record is large, and all TP ranks would have the same.
        if config.return_indexer_topk and architecture.indexer and model.pg_collection.tp.rank() == 0:
            shape = max_tokens, architecture.num_layers, architecture.indexer.top_k
            context.selections = torch.zeros(shape, dtype=torch.int32, device=device())
        self.selections = context.selections

    @property
    def batch(self) -> Batch:
        """The batch that was loaded last."""
        return self.context.batch

    def _rope_tables(self, positions: int) -> Rope:
        dtype = self.model.config.params_dtype
        if not self.architecture.rotary_share:
            nothing = torch.empty(positions, 0, dtype=dtype, device=device())
            return nothing, nothing
        rotary = self.model.rotary_pos_emb
        rotary.inv_freq = rotary.inv_freq.to(device())
        angles = rotary.get_freqs_non_repeated(positions)
        return angles.cos().to(dtype), angles.sin().to(dtype)

    def _add_attention(self, layer: Any, rope: Rope) -> Attention:
        number = layer.layer_number - 1
        implementation = choose_attention(self.architecture, number, self.attention_backend)
        self.attention_layers[number] = implementation(self.context, layer, rope)
        return self.attention_layers[number]

    def _capacities(self, tokens: int) -> dict[str, int]:
        config = self.config
        sizes = dict.fromkeys(("tokens", "positions", "places"), tokens)
        if config.draft_tokens:
            sizes["visible"] = tokens
        sizes |= dict.fromkeys(("slots", "lengths", "bounds"), config.max_requests + 1)
        sizes["scored"] = config.max_requests + config.max_verified_tokens
        for attention in self._planners:
            sizes |= attention.capacities(tokens)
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
        for attention in self._planners:
            arrays |= attention.arrays(batch, size)
        return arrays

    def load(self, batch: Batch, size: int) -> None:
        """Upload a batch, padded to `size` tokens."""
        windows = self.context.windows
        self.context.batch = batch
        self.context.derived.clear()
        changes = self._mirror.changes(batch)
        if windows:
            changes = windows.with_pages(changes, batch.page_of)
        self.inputs.upload(self._arrays(batch, size) | {"table_changes": changes})
        if changes.size:
            index, blocks, *pages = self.inputs["table_changes"][: changes.size].view(changes.shape)
            self.inputs["table"].index_put_((index,), blocks)
            if windows:
                windows.apply(index, blocks, *pages)

    def relocate(self, locations: Tensor) -> None:
        """Overwrite the decode tokens' RoPE positions, KV slots and numbers of visible keys from [3, requests, width]."""
        _, requests, width = locations.shape
        self.context.derived.clear()
        self._locations[:, : requests * width].view_as(locations).copy_(locations)
        if self.decodes_by_length:
            self.inputs["lengths"][:requests] = locations[2, :, -1]

    def with_images(self, hidden: Tensor, images: ImageTokens) -> Tensor:
        """Run a step that has image tokens. Its RoPE tables have one row per token, because mRoPE mixes three positions."""
        if self.model.pre_process:
            images.embed(hidden)
        positions = self.inputs["positions"]
        n = self.batch.decode_tokens
        cos, sin = (torch.cat((table[positions[:n]], images.per_token(table)[n:])) for table in self.rope)
        rows = torch.arange(len(positions), dtype=positions.dtype, device=device()).clamp_(max=len(cos) - 1)
        self.context.image_rope = cos, sin
        self.inputs["positions"] = rows
        try:
            return self(hidden, images)
        finally:
            self.context.image_rope = None
            self.inputs["positions"] = positions

    def cache_keys(self, layer: Any, residual: Tensor) -> None:
        """Write the step's keys and values of an attention layer into the KV cache, and skip the rest of the layer."""
        # The layer of an MTP head is not part of the model.
        attention = self.attention_layers.get(layer.layer_number - 1) or self._add_attention(layer, self.rope)
        attention.cache_keys(layer.input_layernorm(residual))

    def __call__(self, residual: Tensor, images: ImageTokens | None = None) -> Tensor:
        """Run this pipeline stage, overwriting its input. The last stage includes the final norm."""
        decoder = self.model.decoder
        update = None
        if windows := self.context.windows:
            shards = self.model.config.tensor_model_parallel_size if self.model.config.sequence_parallel else 1
            windows.locate(len(residual) * shards)
        for layer in decoder.layers:
            number = layer.layer_number - 1
            if number not in self.architecture.only_mlp:
                update = self.attention_layers[number](self._normed_sum(update, residual, layer.input_layernorm))
            if number in self.architecture.without_mlp:
                continue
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
        """Return this TP rank's partial output of an MLP, before the all-reduce."""
        activations = self._swiglu(mlp.linear_fc1(x)[0])
        return lora_linear(activations, mlp.linear_fc2.weight, adapter_of(mlp.linear_fc2))

    def _swiglu(self, x: Tensor) -> Tensor:
        return gated(x, self.architecture.activation)
