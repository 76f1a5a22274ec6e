"""The decoder's forward pass for `--true-on-policy`: the layers of `model.exact` on the engine's cache."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import raise_if
from megatron_rollout.engine.attention.base import Rope
from megatron_rollout.engine.attention.recurrent import side_by_side
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.kv_cache import KVCache
from megatron_rollout.engine.forward import Forward
from megatron_rollout.engine.images import ImageTokens
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.kernels.exact.attention import plan_attention, plan_sizes, prefill_rows
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.exact.layer import Step, normed, rope_tables
from megatron_rollout.model.exact.training import exact_layer


class InvariantForward(Forward):
    """The engine's forward pass for `--true-on-policy`, which computes the same bits as the trainers.

    The constructor raises ConfigError for a model or setting that the option does not cover.
    """

    name = "triton"
    captures_decode = captures_prefill = True
    decodes_by_length = False

    def __init__(
        self, model: Any, architecture: Architecture, cache: KVCache, config: EngineConfig, **sizes: int
    ) -> None:
        self._tp = model.decoder.pg_collection.tp
        raise_if(exact_problems(architecture, tp=self._tp.size(), engine=config))
        super().__init__(model, architecture, cache, config, **sizes)
        layers = model.decoder.layers
        self._layers = {layer.layer_number - 1: exact_layer(layer, architecture, self._tp) for layer in layers}

    def _rope_tables(self, positions: int) -> Rope:
        return rope_tables(self.architecture, positions, super()._rope_tables(positions)[0])

    @property
    def _group(self) -> int:
        return self.architecture.num_heads // max(self.architecture.num_kv_heads, self._tp.size())

    def _capacities(self, tokens: int) -> dict[str, int]:
        plan = plan_sizes(tokens, self.config.max_requests, self._group)
        return super()._capacities(tokens) | plan | {"visible": tokens}

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super()._arrays(batch, size)
        rows = np.arange(len(batch.slots))
        visible = np.arange(len(batch.tokens)) + (batch.cached + 1 - batch.bounds[:-1]).repeat(batch.counts)
        lengths = arrays["lengths"] + batch.lag * (rows < batch.decoding)
        few = len(rows) if size <= self.config.max_decode_tokens else batch.decoding  # Small steps have one launch.
        tiling = dict(group=self._group, decoding=few, rows=prefill_rows(self.rope[0]))
        plan = plan_attention(batch.counts, lengths, rows * self.table_width, **tiling)
        return arrays | plan | {"visible": padded(visible, size)}

    def _cache_of(self, number: int) -> tuple[Tensor, ...]:
        if self.architecture.is_recurrent(number):
            return *self.cache.recurrent[number], *self.cache.rings[number]
        return self.cache.attention[number]

    def __call__(self, residual: Tensor, images: ImageTokens | None = None) -> Tensor:
        hidden = residual.view(len(residual), -1)
        update, prefills, rope = None, self.batch.has_prefill, self.context.image_rope or self.rope
        for number, layer in self._layers.items():
            tokens = len(hidden) * (layer.ranks.size if layer.ranks.sequence_parallel else 1)
            decoded = min(tokens, self.config.max_decode_tokens)
            requests = side_by_side(self.config, tokens, prefill=prefills)
            step = Step(self.inputs, rope, decoded=decoded, side_by_side=requests, prefills=prefills)
            update, chosen = layer(hidden, update, step, self._cache_of(number))
            if self.routing is not None and chosen is not None:
                self.routing[:tokens, number] = layer.ranks.all_tokens(chosen)
            if images is not None:
                images.add_deepstack(residual, number)
        if self.model.post_process:
            weight = self.model.decoder.final_layernorm.weight
            return normed(self.architecture, hidden, update, weight)[:, None]
        return (hidden + update)[:, None]
