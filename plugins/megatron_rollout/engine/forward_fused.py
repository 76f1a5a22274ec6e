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
from megatron_rollout.engine.attention_plan import PLAN_SLACK, DecodePlanner, plan_chunked, plan_prefill
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH
from megatron_rollout.engine.forward import Forward
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.kernels.attention import invariant_attention
from megatron_rollout.kernels.fused import add_rms_norm, swiglu
from megatron_rollout.kernels.gated_delta import gated_delta, has_chunked_kernels
from megatron_rollout.kernels.kv_append import append_kv, append_latent
from megatron_rollout.kernels.planned_attention import PlannedAttention
from megatron_rollout.model.layers.attention import GatedAttention


class _KernelForward(Forward):
    """The base class of the fused and the batch-invariant forward pass."""

    name = "triton"
    captures_decode = True

    def _rows(self, tokens: int) -> int:
        """Return the maximum number of requests in a step of `tokens` tokens."""
        return min(tokens, self.config.max_requests)

    def _append(self, q: Tensor, k: Tensor, v: Tensor, cache: tuple[Tensor, Tensor]) -> Tensor:
        qkv = q.unflatten(1, (k.shape[1], -1)), k, v
        return append_kv(qkv, cache, self.rope, self.inputs["positions"], self.inputs["places"])


class FusedForward(_KernelForward):
    """Fused Triton kernels between the model's matrix products."""

    captures_prefill = True
    decodes_by_length = False
    _chunked: Sequence[Sequence[int]] = ()

    @functools.cached_property
    def _has_chunked_kernels(self) -> bool:
        wanted = bool(self.cache.recurrent) and on_gpu() and self.config.dtype == "bfloat16"
        wanted = wanted and not self.config.deterministic  # The library chooses its tiles by timing them.
        return wanted and self.config.attention_backend == "flash" and has_chunked_kernels()

    @functools.cached_property
    def attention(self) -> PlannedAttention | None:
        """The attention kernels, or None in a pipeline stage that has only Gated DeltaNet layers."""
        a = self.architecture
        heads = a.num_heads // self.model.config.tensor_model_parallel_size
        for keys, _ in self.cache.attention.values():
            return PlannedAttention(heads, keys, a.latent.kv_lora_rank if a.latent else a.head_dim, self.scale)
        return None

    @functools.cached_property
    def _planner(self) -> DecodePlanner:
        kernel, config = self.attention, self.config
        assert kernel is not None
        # Only the kernel for drafts accepts upper bounds. A reused plan makes the rounding depend on earlier steps.
        slack = PLAN_SLACK if config.draft_tokens and not config.deterministic else 0
        return DecodePlanner(slack, block_size=kernel.block_size, workers=kernel.workers, queries=kernel.decode_queries)

    def _capacities(self, tokens: int) -> dict[str, int]:
        sizes, requests = super()._capacities(tokens), self.config.max_requests
        if self.attention:
            workers, items = self.attention.workers, tokens // self.attention.prefill_queries + requests
            decoded = self.config.max_decode_tokens
            sizes.update(decode_items=6 * (2 * decoded + workers), work=workers + 1, members=2 * decoded)
            sizes.update(merges=6 * decoded, prefill_items=4 * items, prefill_count=1)
        if self._has_chunked_kernels:
            sizes["after_chunks"] = sizes["state_requests"]
        return sizes

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays, n = super()._arrays(batch, size), batch.decoding
        if kernel := self.attention:
            table = batch.table[:, : self.table_width]  # The plan's offsets need the width of the device's table.
            arrays |= self._planner.plan(arrays["lengths"][:n] + batch.lag, table, batch.shared, batch.width)
            arrays["merges"] = padded(arrays["merges"], min(size, self.config.max_decode_tokens))
            if batch.has_prefill:
                arrays |= plan_prefill(
                    batch.cached[n:],
                    batch.counts[n:],
                    first=n,
                    first_token=batch.decode_tokens,
                    width=self.table_width,
                    queries=kernel.prefill_queries,
                )
        self._chunked = ()
        if size > MAX_PREFILL_GRAPH and batch.has_prefill and self._has_chunked_kernels:
            self._chunked, arrays["after_chunks"] = plan_chunked(arrays["state_requests"])
        return arrays

    def _add_norm(self, update: Tensor, residual: Tensor, norm: Any) -> Tensor:
        return add_rms_norm(update, residual, norm.weight, norm.eps, norm.centred, self.architecture.fp8)

    def _mlp(self, mlp: Any, x: Tensor) -> Tensor:
        return mlp.linear_fc2(self._swiglu(mlp.linear_fc1(x)[0]))[0]

    def _swiglu(self, x: Tensor) -> Tensor:
        return swiglu(x, self.architecture.fp8)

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
        return append_kv(qkv, cache, self.rope, self.inputs["positions"], self.inputs["places"], *norms), gate

    def _append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, cache: Tensor, norm: Any) -> None:
        positions, places = self.inputs["positions"], self.inputs["places"]
        append_latent(q_rope, down, q, cache, self.rope, positions, places, norm.weight, norm.eps)

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        assert self.attention is not None
        rows = min(len(q), self.config.max_decode_tokens)
        out = (q.new_empty if rows == len(q) else q.new_zeros)(*q.shape[:2], self.attention.width)
        self.attention.decode(q, keys, values, out, self.inputs, rows)
        if self.batch.has_prefill:
            self.attention.prefill(q, keys, values, out, self.inputs)
        return out

    def _gated_delta(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        return gated_delta(module, x, history, states, self.inputs, self._rows(len(x)), self._chunked)

    def _advance_states(self, module: Any, x: Tensor, history: Tensor, states: Tensor) -> Tensor:
        return gated_delta(module, x, history, states, self.inputs, self._rows(len(x)))


class FlashForward(FusedForward):
    """FlashAttention 4 for the prefills that are too large for a CUDA graph. On Hopper it has no split-KV for decoding."""

    name = "flash+decode"
    #: For more prompts in a step, FlashAttention would compile another kernel while requests wait.
    _MOST_PROMPTS = 256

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
        assert self.attention is not None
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
            self.attention.decode(q, keys, values, out, self.inputs, batch.decode_tokens)
        out[len(batch.tokens) :] = 0
        return out


class InvariantForward(_KernelForward):
    """For `--true-on-policy`: the batch-invariant kernels that the training forward uses too, and no split-KV."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.captures_decode = not self.cache.recurrent  # Gated DeltaNet uses the torch path here.

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super()._arrays(batch, size)
        arrays["bounds"] = padded(arrays["bounds"], self._rows(size) + 1, len(batch.tokens))
        return arrays

    def _attend(self, q: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        rows = len(self.batch.slots) if self.batch.has_prefill else self._rows(len(q))
        longest = int(self.batch.counts.max())
        bounds, lengths = self.inputs["bounds"], self.inputs["lengths"][:rows]
        return invariant_attention(q, keys, values, bounds, lengths, self._table, longest, self.scale)
