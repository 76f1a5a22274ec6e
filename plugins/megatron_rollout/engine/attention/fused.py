"""Dense attention and MLA with Triton kernels. Nothing in them depends on the host, so CUDA graphs can hold them."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import numpy as np
from megatron.core.transformer.attention import SelfAttention
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.attention.dense import DenseAttention
from megatron_rollout.engine.attention.mla import AbsorbedMLA
from megatron_rollout.engine.attention.plan import PLAN_SLACK, DecodePlanner, plan_prefill
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.kernels.kv_append import append_kv, append_latent
from megatron_rollout.kernels.planned_attention import PlannedAttention
from megatron_rollout.model.layers.attention import GatedAttention

_LISTS = ("decode_items", "work", "members", "merges", "prefill_items", "prefill_count")


class AttentionKind:
    """Plans each step once for all layers of the kind.

    Args:
        kernel: The kernels for the shape of these layers.
        config: The engine's settings.
        table_width: The width of the block table on the device.
        layer: The number of one of the layers. It tells their step inputs from those of other kinds.
    """

    def __init__(self, kernel: PlannedAttention, config: EngineConfig, table_width: int, layer: int) -> None:
        self.kernel = kernel
        self._config = config
        self._table_width = table_width
        self._names = {name: f"{name} {layer}" for name in _LISTS}
        # Only the kernel for drafts accepts upper bounds. A reused plan makes the rounding depend on earlier steps.
        slack = PLAN_SLACK if config.draft_tokens and not config.deterministic else 0
        self._planner = DecodePlanner(
            slack, block_size=kernel.block_size, workers=kernel.workers, queries=kernel.decode_queries
        )

    def capacities(self, tokens: int) -> dict[str, int]:
        """Return the sizes of the step inputs for steps of up to `tokens` tokens."""
        workers, decoded = self.kernel.workers, self._config.max_decode_tokens
        items = tokens // self.kernel.prefill_queries + self._config.max_requests
        sizes = dict(decode_items=6 * (2 * decoded + workers), work=workers + 1, members=2 * decoded)
        sizes.update(merges=6 * decoded, prefill_items=4 * items, prefill_count=1)
        return {self._names[name]: size for name, size in sizes.items()}

    def arrays(self, batch: Batch, lengths: np.ndarray, size: int) -> dict[str, np.ndarray]:
        """Return the step inputs for a batch that is padded to `size` tokens. `lengths` include this step's tokens."""
        n, window = batch.decoding, self.kernel.window
        table = batch.table[:, : self._table_width]  # The plan's offsets need the width of the device's table.
        first_keys = None if window is None else batch.cached[:n] + 1 - window
        arrays = dict(self._planner.plan(lengths[:n] + batch.lag, table, batch.shared, batch.width, first_keys))
        arrays["merges"] = padded(arrays["merges"], min(size, self._config.max_decode_tokens))
        if batch.has_prefill:
            arrays |= plan_prefill(
                batch.cached[n:],
                batch.counts[n:],
                first=n,
                first_token=batch.decode_tokens,
                width=self._table_width,
                queries=self.kernel.prefill_queries,
            )
        return {self._names[name]: array for name, array in arrays.items()}

    def plan(self, inputs: Mapping[str, Tensor], table: Tensor) -> dict[str, Tensor]:
        """Return the kernels' view of the step inputs."""
        plan = {name: inputs[own] for name, own in self._names.items()}
        plan["table"] = table
        if self._config.draft_tokens:
            plan["visible"] = inputs["visible"]
        elif self.kernel.window is not None:
            plan["visible"] = inputs["lengths"]
        return plan


class FusedAttention(DenseAttention):
    """One kernel for QK-norm, RoPE and the write into the cache, and one each for decoding and prefill."""

    @functools.cached_property
    def planner(self) -> AttentionKind:
        """The kernels and work lists, which all layers of this kind share."""
        return self.context.shared(self.kind, self._make_planner)

    def _make_planner(self) -> AttentionKind:
        a = self.context.architecture
        kernel = PlannedAttention(
            a.num_heads // self.module.config.tensor_model_parallel_size,
            self.keys,
            a.latent.kv_lora_rank if a.latent else self.kind.head_dim,
            self.kind.scale,
            window=self.kind.window,
            soft_cap=self.kind.soft_cap,
            dtype=self.module.config.params_dtype,
        )
        return AttentionKind(kernel, self.context.config, self.context.table.shape[1], self.number)

    def capacities(self, tokens: int) -> dict[str, int]:
        return self.planner.capacities(tokens)

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        return self.planner.arrays(batch, batch.cached + batch.counts, size)

    def project_and_cache(self, x: Tensor) -> tuple[Tensor, Tensor | None]:
        module = self.module
        if type(module) not in (SelfAttention, GatedAttention):  # Other classes reorder or scale their heads.
            return super().project_and_cache(x)
        kv_heads, width = self.keys.shape[2:]
        heads = module.linear_qkv(x)[0][:, 0].unflatten(-1, (kv_heads, -1, width))
        q = heads[:, :, :-2]
        gate = None
        if isinstance(module, GatedAttention):
            gate = q[:, :, 1::2]
            q = q[:, :, 0::2]
        norms: tuple[Any, ...] = ()
        if self.context.architecture.qk_norm:
            norm = module.q_layernorm
            norms = (norm.weight, module.k_layernorm.weight), norm.eps, norm.centred
        return self._append_grouped((q, heads[:, :, -2], heads[:, :, -1]), *norms), gate

    def append(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        return self._append_grouped((q.unflatten(1, (k.shape[1], -1)), k, v))

    def _append_grouped(self, qkv: tuple[Tensor, Tensor, Tensor], *norms: Any) -> Tensor:
        at = self.context.inputs["positions"], self.paging["places"]
        return append_kv(qkv, (self.keys, self.values), self.rope, *at, *norms, scales=self.scales)

    def append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, norm: Any) -> None:
        at = self.context.inputs["positions"], self.paging["places"]
        append_latent(q_rope, down, q, self.keys, self.rope, *at, norm.weight, norm.eps, self.scales)

    def attend(self, q: Tensor) -> Tensor:
        kernel = self.planner.kernel
        plan = self.planner.plan(self.context.inputs, self.paging["table"])
        rows = min(len(q), self.context.config.max_decode_tokens)
        out = (q.new_empty if rows == len(q) else q.new_zeros)(*q.shape[:2], kernel.width)
        kernel.decode(q, self.keys, self.values, out, plan, rows, self.sinks, self.scales)
        if self.context.batch.has_prefill:
            kernel.prefill(q, self.keys, self.values, out, plan, self.sinks, self.scales)
        return out


class FusedMLA(AbsorbedMLA):
    """MLA on the same kernels."""

    core_class = FusedAttention
