"""The decoder's forward pass with GPU kernels. Nothing in it depends on the host, so CUDA graphs can hold it."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from megatron.core.transformer.attention import SelfAttention
from torch import Tensor

from megatron_rollout.device import on_gpu
from megatron_rollout.engine.attention.kinds import AttentionKind
from megatron_rollout.engine.attention.plan import plan_chunked
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH
from megatron_rollout.engine.forward import Forward
from megatron_rollout.kernels.fused import add_rms_norm, swiglu
from megatron_rollout.kernels.gated_delta import gated_delta, has_chunked_kernels
from megatron_rollout.kernels.kv_append import append_kv, append_latent
from megatron_rollout.kernels.planned_attention import PlannedAttention
from megatron_rollout.model.architecture import AttentionConfig
from megatron_rollout.model.layers.attention import GatedAttention


class FusedForward(Forward):
    """Fused Triton kernels between the model's matrix products."""

    name = "triton"
    captures_decode = captures_prefill = True
    decodes_by_length = False
    _chunked: Sequence[Sequence[int]] = ()

    @functools.cached_property
    def _has_chunked_kernels(self) -> bool:
        wanted = bool(self.cache.recurrent) and on_gpu() and self.config.dtype == "bfloat16"
        wanted = wanted and not self.config.deterministic  # The library chooses its tiles by timing them.
        return wanted and self.config.attention_backend == "flash" and has_chunked_kernels()

    @functools.cached_property
    def _attention_kinds(self) -> dict[AttentionConfig, AttentionKind]:
        """The kernels for each kind of attention. A pipeline stage with only Gated DeltaNet layers has none."""
        a, config = self.architecture, self.model.config
        kinds = {}
        for kind, number in {kind: number for number, kind in self._kinds.items()}.items():
            kernel = PlannedAttention(
                a.num_heads // config.tensor_model_parallel_size,
                self.cache.attention[number][0],
                a.latent.kv_lora_rank if a.latent else kind.head_dim,
                kind.scale,
                window=kind.window,
                soft_cap=kind.soft_cap,
                dtype=config.params_dtype,
            )
            kinds[kind] = AttentionKind(kernel, self.config, self.table_width, number)
        return kinds

    @property
    def attention(self) -> PlannedAttention | None:
        """The kernels of the first attention layer, or None in a pipeline stage with only Gated DeltaNet layers."""
        return next((kind.kernel for kind in self._attention_kinds.values()), None)

    def _rows(self, tokens: int) -> int:
        """Return the maximum number of requests in a step of `tokens` tokens."""
        return min(tokens, self.config.max_requests)

    def _append(self, q: Tensor, k: Tensor, v: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        qkv = q.unflatten(1, (k.shape[1], -1)), k, v
        return self._append_kv(qkv, cache)

    def _append_kv(self, qkv: tuple[Tensor, Tensor, Tensor], cache: tuple[Tensor, Tensor], *norms: Any) -> Tensor:
        positions, places = self.inputs["positions"], self.paging["places"]
        return append_kv(qkv, cache, self.rope, positions, places, *norms, scales=self.cache_scales)

    def _capacities(self, tokens: int) -> dict[str, int]:
        sizes = super()._capacities(tokens)
        for kind in self._attention_kinds.values():
            sizes |= kind.capacities(tokens)
        if self._has_chunked_kernels:
            sizes["after_chunks"] = sizes["state_requests"]
        return sizes

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super()._arrays(batch, size)
        for kind in self._attention_kinds.values():
            arrays |= kind.arrays(batch, arrays["lengths"], size)
        self._chunked = ()
        if size > MAX_PREFILL_GRAPH and batch.has_prefill and self._has_chunked_kernels:
            self._chunked, arrays["after_chunks"] = plan_chunked(arrays["state_requests"])
        return arrays

    def _add_norm(self, update: Tensor, residual: Tensor, norm: Any) -> Tensor:
        return add_rms_norm(update, residual, norm.weight, norm.eps, norm.centred, self.architecture.fp8)

    def _mlp(self, mlp: Any, x: Tensor) -> Tensor:
        return mlp.linear_fc2(self._swiglu(mlp.linear_fc1(x)[0]))[0]

    def _swiglu(self, x: Tensor) -> Tensor:
        return swiglu(x, self.architecture.fp8, self.architecture.activation)

    def _project_and_cache(self, module: Any, x: Tensor, cache: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor | None]:
        if type(module) not in (SelfAttention, GatedAttention):  # Other classes reorder or scale their heads.
            return super()._project_and_cache(module, x, cache)
        kv_heads, width = cache[0].shape[2:]
        heads = module.linear_qkv(x)[0][:, 0].unflatten(-1, (kv_heads, -1, width))
        q, gate = heads[:, :, :-2], None
        if isinstance(module, GatedAttention):
            q, gate = q[:, :, 0::2], q[:, :, 1::2]
        norms: tuple[Any, ...] = ()
        if self.architecture.qk_norm:
            norm = module.q_layernorm
            norms = (norm.weight, module.k_layernorm.weight), norm.eps, norm.centred
        qkv = q, heads[:, :, -2], heads[:, :, -1]
        return self._append_kv(qkv, cache, *norms), gate

    def _append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, cache: Tensor, norm: Any) -> None:
        positions, places = self.inputs["positions"], self.inputs["places"]
        append_latent(q_rope, down, q, cache, self.rope, positions, places, norm.weight, norm.eps, self.cache_scales)

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        kernel, plan = self._planned()
        rows = min(len(q), self.config.max_decode_tokens)
        out = (q.new_empty if rows == len(q) else q.new_zeros)(*q.shape[:2], kernel.width)
        kernel.decode(q, keys, values, out, plan, rows, self.sinks, self.cache_scales)
        if self.batch.has_prefill:
            kernel.prefill(q, keys, values, out, plan, self.sinks, self.cache_scales)
        return out

    def _planned(self) -> tuple[PlannedAttention, dict[str, Tensor]]:
        """Return the running layer's kernels and their work lists."""
        kind = self._attention_kinds[self.kind]
        return kind.kernel, kind.plan(self.inputs, self.paging["table"])

    def _gated_delta(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        return gated_delta(module, x, history, states, self.inputs, self._rows(len(x)), self._chunked)

    def _advance_states(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        return gated_delta(module, x, history, states, self.inputs, self._rows(len(x)))


class FlashForward(FusedForward):
    """FlashAttention 4 for the prefills that are too large for a CUDA graph. On Hopper it has no split-KV for decoding."""

    name = "flash+decode"
    #: For more prompts in a step, FlashAttention would compile another kernel while requests wait.
    _MOST_PROMPTS = 256
    _WIDEST_HEAD = 256

    def _capacities(self, tokens: int) -> dict[str, int]:
        return super()._capacities(tokens) | {"prefill_bounds": self.config.max_requests + 1}

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super()._arrays(batch, size)
        if batch.has_prefill:
            arrays["prefill_bounds"] = arrays["bounds"][batch.decoding :] - batch.decode_tokens
        return arrays

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        from flash_attn.cute import flash_attn_varlen_func

        batch, n, rows = self.batch, self.batch.decoding, len(self.batch.slots)
        if not batch.has_prefill or len(q) <= MAX_PREFILL_GRAPH or rows - n > self._MOST_PROMPTS:
            return super()._attend(q, keys, values)
        if not self.plain or keys.shape[-1] > self._WIDEST_HEAD:
            return super()._attend(q, keys, values)
        out, _ = flash_attn_varlen_func(
            q[batch.decode_tokens :],
            keys,
            values,
            cu_seqlens_q=self.inputs["prefill_bounds"][: rows - n + 1],
            seqused_k=self.inputs["lengths"][n:rows],
            max_seqlen_q=len(q),
            page_table=self._table[n:rows],
            softmax_scale=self.scale,
            causal=True,
        )
        if n:
            out = torch.cat((q[: batch.decode_tokens], out))
            kernel, plan = self._planned()
            kernel.decode(q, keys, values, out, plan, batch.decode_tokens)
        out[len(batch.tokens) :] = 0
        return out
