"""Dense attention and MLA with Triton kernels. They read nothing from the host, so CUDA graphs can capture them."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from megatron.core.transformer.attention import SelfAttention
from torch import Tensor

from megatron_rollout.engine.attention.dense import DenseAttention
from megatron_rollout.engine.attention.mla import AbsorbedMLA
from megatron_rollout.engine.attention.plan import PLAN_SLACK, DecodePlanner, plan_prefill
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.kernels.kv_append import append_kv, append_latent
from megatron_rollout.kernels.planned_attention import PlannedAttention
from megatron_rollout.model.layers.attention import GatedAttention

_LISTS = ("decode_items", "work", "members", "merges", "prefill_items", "prefill_count")


class FusedAttention(DenseAttention):
    """Attention with Triton kernels: one for QK-norm, RoPE and the KV cache write, one for decode and one for prefill.

    Layers with the same `AttentionConfig` share their kernels and work lists. One of those layers plans each step.
    """

    @functools.cached_property
    def kernel(self) -> PlannedAttention:
        """The kernels for the shape of this layer."""
        return self.context.shared(self.kind, self._make_kernel)

    def _make_kernel(self) -> PlannedAttention:
        a = self.context.architecture
        return PlannedAttention(
            a.num_heads // self.module.config.tensor_model_parallel_size,
            self.keys,
            a.latent.kv_lora_rank if a.latent else self.kind.head_dim,
            self.kind.scale,
            window=self.kind.window,
            soft_cap=self.kind.soft_cap,
            dtype=self.module.config.params_dtype,
        )

    @functools.cached_property
    def _names(self) -> dict[str, str]:
        """Map each attention work list to its key in the step inputs.

        The key includes a layer's number, so that different kinds of layers get separate lists.
        """
        return self.context.shared((_LISTS, self.kind), lambda: {name: f"{name} {self.number}" for name in _LISTS})

    @functools.cached_property
    def _planner(self) -> DecodePlanner:
        kernel = self.kernel
        # Only the kernel for speculative decoding accepts upper bounds on the lengths. A reused plan makes the rounding
        # depend on earlier steps.
        slack = PLAN_SLACK if self.context.config.draft_tokens and not self.context.config.deterministic else 0
        return DecodePlanner(slack, block_size=kernel.block_size, workers=kernel.workers, queries=kernel.decode_queries)

    def capacities(self, tokens: int) -> dict[str, int]:
        workers = self.kernel.workers
        decoded = self.context.config.max_decode_tokens
        items = tokens // self.kernel.prefill_queries + self.context.config.max_requests
        sizes = dict(decode_items=6 * (2 * decoded + workers), work=workers + 1, members=2 * decoded)
        sizes.update(merges=6 * decoded, prefill_items=4 * items, prefill_count=1)
        return {self._names[name]: size for name, size in sizes.items()}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        n = batch.decoding
        width = self.context.table.shape[1]  # The plan's offsets need the width of the device's table.
        lengths = batch.cached[:n] + batch.counts[:n] + batch.lag
        first_keys = None if self.kernel.window is None else batch.cached[:n] + 1 - self.kernel.window
        arrays = dict(self._planner.plan(lengths, batch.table[:, :width], batch.shared, batch.width, first_keys))
        arrays["merges"] = padded(arrays["merges"], min(size, self.context.config.max_decode_tokens))
        if batch.has_prefill:
            arrays |= plan_prefill(
                batch.cached[n:],
                batch.counts[n:],
                first=n,
                first_token=batch.decode_tokens,
                width=width,
                queries=self.kernel.prefill_queries,
            )
        return {self._names[name]: array for name, array in arrays.items()}

    def plan(self) -> dict[str, Tensor]:
        """Return the step inputs that the attention kernels read: the work lists, the block table and the visible keys."""
        inputs = self.context.inputs
        plan = {name: inputs[input_name] for name, input_name in self._names.items()}
        plan["table"] = self.paging["table"]
        if self.context.config.draft_tokens:
            plan["visible"] = inputs["visible"]
        elif self.kernel.window is not None:
            plan["visible"] = inputs["lengths"]
        return plan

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
        plan = self.plan()
        rows = min(len(q), self.context.config.max_decode_tokens)
        out = (q.new_empty if rows == len(q) else q.new_zeros)(*q.shape[:2], self.kernel.width)
        self.kernel.decode(q, self.keys, self.values, out, plan, rows, self.sinks, self.scales)
        if self.context.batch.has_prefill:
            self.kernel.prefill(q, self.keys, self.values, out, plan, self.sinks, self.scales)
        return out


class FusedMLA(AbsorbedMLA):
    """MLA with absorbed projections, on the Triton kernels of `FusedAttention`."""

    core_class = FusedAttention
