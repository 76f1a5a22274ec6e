"""Attention layers in plain torch, with sequence packing (`thd`), grouped queries and context parallelism (CP).

megatron-core's attention needs Transformer Engine for packing and CP, so these classes replace it in the layer spec.
They use torch's varlen flash kernel for 16-bit CUDA tensors, and padded SDPA otherwise. What those cannot compute goes
to `chunked_attention`.

CP uses the zigzag split of `packing.zigzag_indices`. Keys and values are all-gathered, and each local chunk attends to
its own prefix.
"""

from __future__ import annotations

import copy
import functools
import math
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.tensor_parallel import (
    ColumnParallelLinear,
    RowParallelLinear,
    gather_from_sequence_parallel_region,
    mappings,
    set_tensor_model_parallel_attributes,
)
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.spec_utils import ModuleSpec
from torch import Tensor

from megatron_rollout.model.architecture import ATTENTION_VARIANTS, AttentionConfig
from megatron_rollout.model.layers.chunked_attention import chunked_attention
from megatron_rollout.model.layers.norm import RMSNorm, WeightlessNorm
from megatron_rollout.model.layers.rope import deinterleave
from megatron_rollout.sharding.packing import zigzag_indices

_WIDEST_FLASH_HEAD = 256


def varlen_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    q_lens: list[int],
    k_lens: list[int],
    scale: float | None = None,
    window: int | None = None,
    soft_cap: float | None = None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Compute causal attention over packed sequences, aligning each one's last query with its last key.

    `q` and the result are [sum(q_lens), heads, d]. `k` and `v` are [sum(k_lens), kv_heads, d]. `sinks` is [heads].
    See `AttentionConfig` for the meaning of the last three arguments.
    """
    flash = q.is_cuda and q.dtype in (torch.bfloat16, torch.float16)
    plain = soft_cap is None and sinks is None
    if plain and flash and q.shape[-1] <= _WIDEST_FLASH_HEAD:
        from torch.nn.attention.varlen import varlen_attn

        bounds = [_bounds(tuple(lens), q.device) for lens in (q_lens, k_lens)]
        before = -1 if window is None else window - 1
        return varlen_attn(q, k, v, *bounds, max(q_lens), max(k_lens), scale=scale, window_size=(before, 0))
    if plain and not flash and window is None:
        return _varlen_padded(q, k, v, q_lens, k_lens, scale)
    scale = q.shape[-1] ** -0.5 if scale is None else scale
    return chunked_attention(q, k, v, q_lens, k_lens, scale, window=window, soft_cap=soft_cap, sinks=sinks)


@functools.lru_cache(maxsize=16)  # All layers reuse the result.
def _bounds(lens: tuple[int, ...], device: torch.device) -> Tensor:
    with torch.inference_mode(False):  # A tensor cached during generation may later be saved for backward.
        return torch.tensor([0, *lens]).cumsum(0, dtype=torch.int32).to(device)


def _size_class(length: int) -> int:
    """Bucket a length. Lengths in a bucket differ by at most 20%, except that all up to 32 share one."""
    return 0 if length <= 32 else math.ceil(4 * math.log2(length / 32))


def _padded_rows(lens: Tensor, starts: Tensor) -> tuple[Tensor, Tensor]:
    """Return indices [n, longest] into the packed rows, and the mask of those that are not padding."""
    position = torch.arange(int(lens.max()), device=lens.device)
    real = position < lens[:, None]
    padding = torch.where(lens > 0, starts, 0)  # A sequence pads with its own row, since masks do not remove NaN.
    return torch.where(real, starts[:, None] + position, padding[:, None]), real


def _varlen_padded(
    q: Tensor, k: Tensor, v: Tensor, q_lens: list[int], k_lens: list[int], scale: float | None
) -> Tensor:
    """Run SDPA on groups of similar length, so that one long sequence does not inflate the padding of all others."""
    groups: dict[tuple[int, int], list[int]] = {}
    for piece, lens in enumerate(zip(q_lens, k_lens, strict=True)):
        groups.setdefault((_size_class(lens[0]), _size_class(lens[1])), []).append(piece)
    q_len, k_len = (torch.tensor(lens, device=q.device) for lens in (q_lens, k_lens))
    q_start, k_start = (lens.cumsum(0) - lens for lens in (q_len, k_len))
    outputs, rows = [], []
    for pieces in groups.values():
        at = torch.tensor(pieces, device=q.device)
        q_rows, q_real = _padded_rows(q_len[at], q_start[at])
        k_rows, k_real = _padded_rows(k_len[at], k_start[at])
        mask: dict[str, Any] = {"is_causal": True}
        if q_lens != k_lens:
            row = torch.arange(q_rows.shape[1], device=q.device)[:, None] + (k_len - q_len)[at, None, None]
            visible = torch.arange(k_rows.shape[1], device=q.device) <= row
            mask = {"attn_mask": (visible & (k_real[:, None] | ~q_real[:, :, None]))[:, None]}
        out = F.scaled_dot_product_attention(
            q[q_rows].transpose(1, 2),
            k[k_rows].transpose(1, 2),
            v[k_rows].transpose(1, 2),
            scale=scale,
            enable_gqa=q.shape[1] != k.shape[1],
            **mask,
        )
        outputs.append(out.transpose(1, 2)[q_real])
        rows.append(q_rows[q_real])
    if len(outputs) == 1:  # A single group is already in the input order.
        return outputs[0]
    return torch.cat(outputs)[torch.cat(rows).argsort()]


@functools.lru_cache(maxsize=256)  # All layers reuse the result, in forward and backward.
def _zigzag_pieces(
    lens: tuple[int, ...], cp: int, rank: int, device: torch.device
) -> tuple[list[int], list[int], Tensor]:
    """Return the query lengths, key lengths and key indices of this CP rank's chunks.

    `lens` are the full padded lengths. The indices refer to the keys after an all-gather in rank order.
    """
    # These are the token positions in the order in which the CP ranks hold them.
    gathered = torch.cat([zigzag_indices(lens, cp, cp_rank) for cp_rank in range(cp)])
    row_of = gathered.argsort()
    q_lens, k_lens, rows = [], [], []
    start = 0
    for length in lens:
        chunk = length // (2 * cp)
        for number in (rank, 2 * cp - 1 - rank):
            q_lens.append(chunk)
            k_lens.append((number + 1) * chunk)
            rows.append(row_of[start : start + k_lens[-1]])
        start += length
    return q_lens, k_lens, torch.cat(rows).to(device)


def padded_lengths(params: Any) -> list[int]:
    """Return the padded sequence lengths of a pack. They are cached on `params` to avoid a GPU sync per layer."""
    if (lens := getattr(params, "segment_lengths", None)) is None:
        cu = params.cu_seqlens_q if params.cu_seqlens_q_padded is None else params.cu_seqlens_q_padded
        lens = params.segment_lengths = [n for n in (cu[1:] - cu[:-1]).tolist() if n]
    return lens


class CoreAttention(MegatronModule):
    """Causal core attention for padded or packed sequences.

    It maps q [s, b, heads, d] to [s, b, heads·d], and packed q [t, heads, d] to [t, heads·d]. `attention` describes
    the layer if the model's layers are not all plain.
    """

    def __init__(
        self,
        *,
        config: Any,
        softmax_scale: float | None,
        pg_collection: Any,
        attention: AttentionConfig | None = None,
        **_: Any,
    ) -> None:
        super().__init__(config=config)
        self._unimplemented = attention.unimplemented(ATTENTION_VARIANTS) if attention else ""
        self.softmax_scale = attention.scale if attention else softmax_scale
        self.window = attention.window if attention else None
        self.soft_cap = attention.soft_cap if attention else None
        self.cp_group = pg_collection.cp
        self.sinks: Tensor | None = None
        if attention and attention.sinks:
            heads = config.num_attention_heads // pg_collection.tp.size()
            self.sinks = torch.nn.Parameter(torch.zeros(heads, dtype=config.params_dtype))
            set_tensor_model_parallel_attributes(self.sinks, is_parallel=True, dim=0, stride=1)

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *_: Any, packed_seq_params: Any, **__: Any) -> Tensor:
        """Apply attention. megatron-core's mask arguments are ignored, because the mask is always causal."""
        if variant := self._unimplemented:  # The engine builds this module also for variants that only it implements.
            raise NotImplementedError(f"The forward pass for training does not implement attention with {variant}")
        cp = self.cp_group.size()
        if packed_seq_params is not None and packed_seq_params.qkv_format == "thd":
            out = self._packed(query, key, value, padded_lengths(packed_seq_params), cp)
            return out.reshape(out.shape[0], -1)
        s, b = query.shape[:2]
        q, k, v = (x.transpose(0, 1).flatten(0, 1) for x in (query, key, value))
        return self._packed(q, k, v, [s * cp] * b, cp).reshape(b, s, -1).transpose(0, 1)

    def _packed(self, q: Tensor, k: Tensor, v: Tensor, lens: list[int], cp: int) -> Tensor:
        options = self.softmax_scale, self.window, self.soft_cap, self.sinks
        if cp == 1:
            return varlen_attention(q, k, v, lens, lens, *options)
        # Backward is a reduce-scatter.
        k, v = (gather_from_sequence_parallel_region(x, group=self.cp_group) for x in (k, v))
        q_lens, k_lens, index = _zigzag_pieces(tuple(lens), cp, self.cp_group.rank(), q.device)
        return varlen_attention(q, k[index], v[index], q_lens, k_lens, *options)


class GatedAttention(SelfAttention):
    """Attention with an output gate. As in the checkpoints, each head's gate is stored next to its query."""

    def get_query_key_value_tensors(
        self, hidden_states: Tensor, *_: Any, **__: Any
    ) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        size = self.hidden_size_per_attention_head
        groups = self.linear_qkv(hidden_states)[0].unflatten(-1, (self.num_query_groups_per_partition, -1))
        pairs, key, value = groups.split([groups.shape[-1] - 2 * size, size, size], -1)
        query, gate = pairs.unflatten(-1, (-1, 2, size)).flatten(2, 3).unbind(-2)
        return self.q_layernorm(query), self.k_layernorm(key), value, gate


class PairedAttention(SelfAttention):
    """Attention with interleaved RoPE on the first `rotated` dimensions of each head."""

    def __init__(self, *args: Any, rotated: int, **rest: Any) -> None:
        super().__init__(*args, **rest)
        self.rotated = rotated

    def get_query_key_value_tensors(self, *args: Any, **rest: Any) -> tuple[Tensor, Tensor, Tensor]:
        query, key, value = super().get_query_key_value_tensors(*args, **rest)
        return self._reordered(query), self._reordered(key), value

    def _reordered(self, x: Tensor) -> Tensor:
        return torch.cat([deinterleave(x[..., : self.rotated]), x[..., self.rotated :]], -1)


class WideNormAttention(SelfAttention):
    """Attention with one RMSNorm over all query heads and one over all key heads, as in OLMo and MiniMax-M2.

    Each TP rank holds the weights of its own heads. The names differ from `q_layernorm` and `k_layernorm`, whose
    gradients megatron-core would sum over the ranks.
    """

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest)
        self.q_norm = self._sharded_norm(self.num_attention_heads_per_partition)
        self.k_norm = self._sharded_norm(self.num_query_groups_per_partition)

    def _sharded_norm(self, heads: int) -> RMSNorm:
        norm = RMSNorm(self.config, heads * self.hidden_size_per_attention_head, self.config.layernorm_epsilon)
        norm.weight.sequence_parallel = False  # type: ignore[attr-defined]
        set_tensor_model_parallel_attributes(norm.weight, is_parallel=True, dim=0, stride=1)
        return norm

    def get_query_key_value_tensors(self, *args: Any, **rest: Any) -> tuple[Tensor, Tensor, Tensor]:
        query, key, value = super().get_query_key_value_tensors(*args, **rest)
        q, k = query.flatten(-2), key.flatten(-2)
        if self.pg_collection.tp.size() == 1:
            return self.q_norm(q).view_as(query), self.k_norm(k).view_as(key), value
        q_scale, k_scale = self._scales(q, k).split(1, -1)
        q = (q * q_scale * self.q_norm.weight).to(q.dtype)
        k = (k * k_scale * self.k_norm.weight).to(k.dtype)
        return q.view_as(query), k.view_as(key), value

    def _scales(self, q: Tensor, k: Tensor) -> Tensor:
        """Return 1 / RMS of the queries and of the keys of all TP ranks, [..., 2]. Replicated KV heads do not alter it."""
        tp = self.pg_collection.tp
        squares = torch.stack([x.float().square().mean(-1) for x in (q, k)], -1)
        total = mappings.reduce_from_tensor_model_parallel_region(squares, group=tp)
        total = mappings.copy_to_tensor_model_parallel_region(total, group=tp)  # Its gradient is a sum over ranks too.
        return (total / tp.size() + self.q_norm.eps).rsqrt()


class ValueNormAttention(SelfAttention):
    """Gemma 4's attention, which normalizes the values too. With `KeysAsValues`, the key projection gives the values."""

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest)
        self.v_norm = WeightlessNorm(self.config, self.hidden_size_per_attention_head, self.config.layernorm_epsilon)

    def get_query_key_value_tensors(self, hidden_states: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor, Tensor]:
        groups, size = self.num_query_groups_per_partition, self.hidden_size_per_attention_head
        queries = self.num_attention_heads_per_partition // groups
        heads = self.linear_qkv(hidden_states)[0].unflatten(-1, (groups, -1, size))
        query = heads[..., :queries, :].flatten(2, 3)
        return self.q_layernorm(query), self.k_layernorm(heads[..., queries, :]), self.v_norm(heads[..., -1, :])


def with_head_sizes(module: Any, attention: AttentionConfig) -> Any:
    """Subclass an attention `module` for a layer whose KV heads or head size are not those of the model's config."""

    class ResizedAttention(module):
        def __init__(self, *args: Any, config: Any, **rest: Any) -> None:
            config = copy.copy(config)
            config.kv_channels = attention.head_dim
            config.num_query_groups = attention.num_kv_heads * attention.kv_copies
            super().__init__(*args, config=config, **rest)

    return ResizedAttention


def with_rotary_scale(attention: Any, rotated: int, scale: float) -> Any:
    """Subclass `attention` so that it multiplies the first `rotated` dimensions of each query by `scale`.

    This is YaRN's attention temperature for a RoPE that rotates only a part of each head. Rotation is linear, so it gives
    the same scores as multiplying cosine and sine by the square root of `scale`.
    """

    class YarnAttention(attention):
        def get_query_key_value_tensors(self, *args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
            query, *rest = super().get_query_key_value_tensors(*args, **kwargs)
            return torch.cat([query[..., :rotated] * scale, query[..., rotated:]], -1), *rest

    return YarnAttention


class KeysAsValues(ColumnParallelLinear):
    """A QKV projection that outputs only queries and keys, for layers whose values come from the key projection."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, **rest: Any) -> None:
        super().__init__(input_size, output_size - config.num_query_groups * config.kv_channels, config=config, **rest)


class BiasedProjection(RowParallelLinear):
    """An output projection that adds a bias of its own."""

    def __init__(self, *args: Any, **rest: Any) -> None:
        super().__init__(*args, **rest | {"bias": True, "skip_bias_add": False})


class NormedProjection(RowParallelLinear):
    """An output projection to the hidden size, followed by an RMSNorm."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, **rest: Any) -> None:
        super().__init__(input_size, output_size, config=config, **rest)
        self.norm = RMSNorm(config, output_size, config.layernorm_epsilon)

    def forward(self, input_: Tensor) -> tuple[Tensor, Tensor | None]:
        output, bias = super().forward(input_)
        return self.norm(output), bias


class ValueProjection(RowParallelLinear):
    """The output projection of MLA. It strips the padding that extends values from `size` to the key size."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, size: int, **rest: Any) -> None:
        super().__init__(config.num_attention_heads * size, output_size, config=config, **rest)
        self.padded, self.size = input_size // config.num_attention_heads, size

    def forward(self, input_: Tensor) -> tuple[Tensor, Tensor | None]:
        if input_.shape[-1] != self.input_size_per_partition:  # In generation, the values are not padded.
            input_ = input_.unflatten(-1, (-1, self.padded))[..., : self.size].flatten(-2)
        return super().forward(input_)


def layer_spec(*, qk_layernorm: bool) -> ModuleSpec:
    """Return the spec of a dense decoder layer that uses our attention and RMSNorm."""
    layer: ModuleSpec = get_gpt_layer_local_spec(normalization="RMSNorm", qk_layernorm=qk_layernorm)
    parts = layer.submodules
    attention = parts.self_attention.submodules
    attention.core_attention = CoreAttention
    parts.input_layernorm = parts.pre_mlp_layernorm = RMSNorm
    if qk_layernorm:
        attention.q_layernorm = attention.k_layernorm = RMSNorm
    return layer
