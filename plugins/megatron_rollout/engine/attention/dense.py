"""Multi-head and grouped-query attention in plain torch. It is the CPU path and the reference for the kernels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.attention import reference
from megatron_rollout.engine.attention.base import Attention, Context, Rope
from megatron_rollout.engine.attention.cpu import InPlaceAttention
from megatron_rollout.engine.cache.fp8 import quantize, read_places
from megatron_rollout.model.layers.attention import varlen_attention
from megatron_rollout.model.layers.rope import deinterleave


class DenseAttention(Attention):
    """Attention over the paged KV cache, with the layer's window, sinks and soft cap. A new kernel overrides `attend`.

    Attributes:
        keys, values: The layer's cache, [blocks, block size, KV heads, width].
        scales: The two scales of an FP8 cache.
        plain: Whether the layer has no window, sinks, soft cap or FP8 cache.
    """

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        super().__init__(context, layer, rope)
        self.keys, self.values = context.cache.attention[self.number]
        self.scales = context.cache.scales.get(self.number)
        self.plain = not (self.kind.window or self.kind.sinks or self.kind.soft_cap or self.scales)

    @property
    def sinks(self) -> Tensor | None:
        """The logit of each head's sink."""
        return self.module.core_attention.sinks if self.kind.sinks else None

    @property
    def paging(self) -> Mapping[str, Tensor]:
        """The block `table` and the tokens' KV slots (`places`) that address this layer's cache."""
        windows = self.context.windows
        return windows.inputs if windows and self.kind.window else self.context.inputs

    def __call__(self, x: Tensor) -> Tensor:
        q, gate = self.project_and_cache(x)
        out = self.attend(q)
        if gate is not None:
            out = (out.view(gate.shape) * gate.float().sigmoid()).to(out.dtype)
        return self.module.linear_proj(out.flatten(1)[:, None])[0]

    def cache_keys(self, x: Tensor) -> None:
        self.project_and_cache(x)

    def project_and_cache(self, x: Tensor) -> tuple[Tensor, Tensor | None]:
        """Cache the step's keys and values. Return its queries [tokens, heads, width], and any output gate."""
        q, k, v, *gate = (tensor[:, 0] for tensor in self.module.get_query_key_value_tensors(x))
        return self.append(q, k, v), gate[0] if gate else None

    def append(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Apply RoPE, cache the keys and values, and return the queries."""
        self._store(self._rotate(k), v)
        return self._rotate(q)

    def append_latent(self, q_rope: Tensor, down: Tensor, q: Tensor, norm: Any) -> None:
        """Cache MLA's latents and RoPE keys, which `down` holds, and write the rotated `q_rope` into the end of `q`."""
        rank = len(norm.weight)
        latent, k_rope = down[:, None].tensor_split([rank], -1)
        self._store(norm(latent), self._rotate(deinterleave(k_rope)))
        q[..., rank:] = self._rotate(deinterleave(q_rope))

    def _store(self, *parts: Tensor) -> None:
        """Cache the step's keys and values, or its latents and RoPE keys, each [tokens, KV heads, width]."""
        _, size, heads, _ = self.keys.shape
        slots = self.paging["places"][: len(parts[0]), None].long()
        rows = (slots // size * heads + torch.arange(heads, device=slots.device)) * size + slots % size
        scales: tuple[Tensor, ...] = ()
        if self.scales:
            parts, scales = zip(*map(quantize, parts), strict=True)
        if self.context.architecture.latent:
            parts = (torch.cat(parts, -1),)
        targets = (self.keys, self.values)[: len(parts)] + (self.scales or ())
        for target, part in zip(targets, parts + scales, strict=True):
            # In its deterministic mode, torch would copy the whole of a target that is not contiguous.
            target.transpose(1, 2).view(-1, *target.shape[3:])[rows] = part

    def _rotate(self, x: Tensor) -> Tensor:
        cos, sin = (table[self.context.inputs["positions"][: len(x)], None] for table in self.rope)
        first, second, rest = x.tensor_split([cos.shape[-1], 2 * cos.shape[-1]], -1)
        return torch.cat((first * cos - second * sin, second * cos + first * sin, rest), -1)

    def attend(self, q: Tensor) -> Tensor:
        """Return the attention of q [tokens, heads, width] over the cache, in the same shape. Decode tokens come first."""
        if not self.plain:
            return self._attend_gathered(q)
        batch = self.context.batch
        n = batch.decoding
        decoded = batch.decode_tokens
        table = self.context.table[: len(batch.slots)]
        out = torch.zeros_like(q)
        out[:decoded] = self._decode(q[:decoded], table[:n])
        if batch.has_prefill:
            bounds = torch.from_numpy(batch.bounds[n:])
            key_bounds = bounds + torch.from_numpy(np.append(0, batch.cached[n:].cumsum()))
            arguments = q[decoded:], self.keys, self.values, bounds, key_bounds
            out[decoded:] = reference.varlen(*arguments, block_table=table[n:], softmax_scale=self.kind.scale)
        return out

    def _decode(self, q: Tensor, table: Tensor) -> Tensor:
        context = self.context
        width = context.batch.width
        lengths = context.inputs["lengths"][: len(table)]
        if len(q) and context.reads_in_place:
            if self.kind not in context.derived:
                context.derived[self.kind] = InPlaceAttention(
                    table.numpy(), lengths.numpy(), width, q.shape[1], self.keys
                )
            return context.derived[self.kind](q, self.keys, self.values, self.kind.scale)
        q = q.unflatten(0, (len(table), width))
        out = reference.kvcache(q, self.keys, self.values, lengths, block_table=table, softmax_scale=self.kind.scale)
        return out.flatten(0, 1)

    def _attend_gathered(self, q: Tensor) -> Tensor:
        """Copy the keys and values that each request sees out of the cache, and attend to them as in training."""
        context = self.context
        kind = self.kind
        counts = context.batch.counts
        size = context.config.block_size_tokens
        ends = context.inputs["lengths"][: len(counts)].cpu().numpy()
        seen = np.minimum(ends, counts + kind.window - 1) if kind.window else ends
        positions = np.arange(seen.sum()) + (ends - seen.cumsum()).repeat(seen)
        entries = (np.arange(len(counts)) * context.table.shape[1]).repeat(seen) + positions // size
        entry, offset = torch.from_numpy(np.array((entries, positions % size))).to(q.device)
        latent = context.architecture.latent
        slots = self.paging["table"][entry] * size + offset
        k, v = read_places((self.keys, self.values), self.scales, slots, q.dtype, latent.kv_lora_rank if latent else 0)
        if not v.sum().isfinite():  # Requests share a product, and masks keep only the NaN of keys from the others.
            k = k.masked_fill(~v.isfinite().all(-1, keepdim=True), torch.nan)
            v = v.nan_to_num(0.0, 0.0, 0.0)
        out = torch.zeros_like(q)
        tokens = len(context.batch.tokens)  # The last rows may be padding.
        options = kind.scale, kind.window, kind.soft_cap, self.sinks
        out[:tokens] = varlen_attention(q[:tokens], k, v, counts.tolist(), seen.tolist(), *options)
        return out
