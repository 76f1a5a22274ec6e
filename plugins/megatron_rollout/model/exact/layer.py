"""The bitwise-reproducible arithmetic of a decoder layer, for `--true-on-policy`. Activations are [tokens, hidden].

A matmul over a dimension that TP shards is defined as `SLICES` partial products, each rounded, which are added in a fixed
tree. A TP rank computes one subtree, so the TP size does not change the result. The experts are split into `SLICES`
ranges too, whose sums are added in the same tree.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config.engine import INVARIANT_TILE
from megatron_rollout.kernels.exact.attention import apply_gates, attend, plan_attention, prefill_rows
from megatron_rollout.kernels.exact.norms import add_norm, rotate_and_cache
from megatron_rollout.kernels.exact.products import expert_outputs, product, sliced_product, weighted_sum
from megatron_rollout.kernels.moe import choose
from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.exact.coverage import SLICES
from megatron_rollout.model.exact.delta import DeltaHeads
from megatron_rollout.model.exact.ranks import Group, Ranks
from megatron_rollout.model.exact.weights import Experts, Mlp, RecurrentWeights, Weights
from megatron_rollout.model.rope_tables import frequencies
from megatron_rollout.sharding.packing import zigzag_indices

#: The most tokens that pass through an MLP at once, which bounds the memory for a long prompt.
_MLP_TOKENS = 32768


def inverse_frequencies(a: Architecture) -> Tensor:
    """Return the inverse RoPE frequencies as float64 on the CPU."""
    if a.rope_scaling:
        return frequencies(a, dict(a.rope_scaling), a.head_dim).double()
    width = int(a.head_dim * a.rotary_share)
    return torch.tensor([a.rope_theta ** (-i / width) for i in range(0, width, 2)], dtype=torch.float64)


def rope_tables(a: Architecture, positions: int, like: Tensor) -> tuple[Tensor, Tensor]:
    """Return the RoPE cosines and sines, each [positions, rotated width / 2].

    They are computed in float64, so that the version of torch cannot change how they are rounded.
    """
    angles = torch.outer(torch.arange(positions, device=like.device).double(), inverse_frequencies(a).to(like.device))
    return angles.cos().to(like.dtype), angles.sin().to(like.dtype)


def normed(a: Architecture, x: Tensor, update: Tensor | None, weight: Tensor) -> Tensor:
    """Add `update`, if there is one, to `x` in place, and return the model's RMSNorm of `x`."""
    return add_norm(x, update, weight, a.norm_eps, centered=a.centered_norms)


@dataclass(frozen=True)
class Step:
    """The positions, KV cache slots and attention plan of the tokens in one forward pass.

    Attributes:
        inputs: The `plan` of `attend`, and the `positions` and `places` of `rotate_and_cache`. With CP, `places`
            only counts this rank's tokens, and `gathered_places` has those of all ranks' tokens in the cache.
            Gated DeltaNet adds the `plan` of `gated_delta`. With CP, that is for whole sequences: `gathered_order`
            sorts all ranks' tokens into them, and `held` has the indices of this rank's tokens there.
        rope: The result of `rope_tables`.
        decoded: An upper bound on the tokens of decoding requests.
        batch: The number of padded sequences whose tokens alternate, as in megatron-core's [sequence, batch].
        blocks: The number of KV blocks that a pass without a cache needs.
        side_by_side, prefills: The `rows` and `prefills` of `gated_delta`.
    """

    inputs: Mapping[str, Tensor]
    rope: tuple[Tensor, Tensor]
    decoded: int = 0
    batch: int = 1
    blocks: int = 0
    side_by_side: int = 1
    prefills: bool = True

    @classmethod
    def of_sequences(
        cls, a: Architecture, lengths: Sequence[int], group: int, like: Tensor, batch: int = 1, cp: Group = None
    ) -> Step:
        """Return the `Step` for complete sequences of these `lengths`, each of which starts a new KV block.

        `group` is the number of query heads per KV head.

        With `cp`, the `lengths` span all its ranks, and this rank's chunks attend like the pieces of a prefill.
        """
        counts = np.array(lengths)
        *firsts, blocks = accumulate((-(-length // INVARIANT_TILE) for length in lengths), initial=0)
        offsets = np.array(firsts)
        positions = np.concatenate([np.arange(length) for length in lengths])
        slots = positions + offsets.repeat(counts) * INVARIANT_TILE
        arrays = {"table": np.arange(blocks), "places": slots} | (recurrent_plan(counts) if a.delta else {})
        if cp is not None:
            held = [zigzag_indices(lengths, cp.size(), rank).numpy() for rank in range(cp.size())]
            positions = positions[held[cp.rank()]]
            arrays |= {"places": np.arange(len(positions)), "gathered_places": slots[np.concatenate(held)]}
            if a.delta:
                arrays |= {"gathered_order": np.concatenate(held).argsort(), "held": held[cp.rank()]}
            counts = counts.repeat(2) // (2 * cp.size())
            offsets = offsets.repeat(2)
        arrays |= {"positions": positions, "visible": positions + 1}
        ends = arrays["visible"][counts.cumsum() - 1]
        arrays |= plan_attention(counts, ends, offsets, group=group, rows=prefill_rows(like))
        inputs = upload_plan(arrays, like.device)
        return cls(inputs, rope_tables(a, max(lengths), like), batch=batch, blocks=blocks, side_by_side=len(lengths))

    def by_sequence(self, x: Tensor) -> Tensor:
        """Reorder the rows of `x` so that each sequence's tokens are consecutive, and make it contiguous."""
        return x.unflatten(0, (-1, self.batch)).transpose(0, 1).flatten(0, 1).contiguous()

    def by_position(self, x: Tensor) -> Tensor:
        """Undo `by_sequence`."""
        return x.unflatten(0, (self.batch, -1)).transpose(0, 1).flatten(0, 1)


@dataclass(frozen=True)
class ExactLayer:
    """One rank's part of a decoder layer."""

    architecture: Architecture
    weights: Weights | RecurrentWeights
    ranks: Ranks

    @property
    def heads(self) -> tuple[int, int]:
        """This rank's query heads and KV heads."""
        a, size = self.architecture, self.ranks.size
        return a.num_heads // size, max(1, a.num_kv_heads // size)

    def __call__(
        self, residual: Tensor, update: Tensor | None, step: Step, cache: tuple[Tensor, ...] | None = None
    ) -> tuple[Tensor, Tensor | None]:
        """Add the previous layer's `update` and this layer's attention to `residual`, in place.

        `cache` has the layer's keys and values, or is that of `DeltaHeads.mix`. Whole sequences need none.

        Returns:
            The MLP's update, and the experts [tokens, k] that this rank's tokens chose, if the layer has any.
        """
        a, w = self.architecture, self.weights
        x = self.ranks.all_tokens(normed(a, residual, update, w.input_norm))
        if isinstance(w, RecurrentWeights):
            update, after_mlp = self._recurrence(x, w.heads(self.ranks.rank, self.ranks.size), step, cache), None
        else:
            update, after_mlp = self._attention(x, w, step, cache), w.after_mlp
        x = normed(a, residual, update, w.mlp_norm)
        if len(x) <= _MLP_TOKENS or self.ranks.ep is not None:  # Expert-parallel ranks would differ in their chunks.
            update, chosen = self._feed_forward(x)
        else:
            updates, choices = zip(*map(self._feed_forward, x.split(_MLP_TOKENS)), strict=True)
            update, chosen = torch.cat(updates), None if choices[0] is None else torch.cat(choices)
        return self._normed(update, after_mlp), chosen

    def _normed(self, x: Tensor, weight: Tensor | None) -> Tensor:
        return x if weight is None else normed(self.architecture, x, None, weight)

    def _project(self, x: Tensor, weight: Tensor) -> Tensor:
        return self.ranks.sum(sliced_product(x, weight, len(self.ranks.slices)))

    def _recurrence(self, x: Tensor, heads: DeltaHeads, step: Step, cache: tuple[Tensor, ...] | None) -> Tensor:
        """Run Gated DeltaNet. A token needs the state after all earlier ones, so every CP rank runs whole sequences."""
        x, cp = step.by_sequence(x), self.ranks.cp
        if cp is not None:
            x = self.ranks.all_gather(x, cp)[step.inputs["gathered_order"]]
        x = product(x, heads.in_proj)
        x = heads.mix(x, cache or heads.empty_cache(1), step.inputs, step.side_by_side, prefills=step.prefills)
        return self._project(step.by_position(x if cp is None else x[step.inputs["held"]]), heads.out_proj)

    def _attention(self, x: Tensor, w: Weights, step: Step, cache: tuple[Tensor, ...] | None) -> Tensor:
        a, (_, kv_heads) = self.architecture, self.heads
        qkv, gates = self._own_heads(step.by_sequence(product(x, w.qkv, w.qkv_bias)), w)
        if cache is None:
            cache = qkv.new_empty(2, step.blocks, kv_heads, INVARIANT_TILE, a.head_dim).transpose(2, 3).unbind()
        local_kv = None if self.ranks.cp is None else qkv.new_empty(len(qkv), 2, 1, kv_heads, a.head_dim)
        q = rotate_and_cache(
            qkv,
            cache if local_kv is None else local_kv.unbind(1),  # With CP, each token first gets a block of its own.
            step.rope,
            step.inputs["positions"],
            step.inputs["places"],
            norms=w.qk_norms,
            eps=a.norm_eps,
            interleaved=a.family.interleaved_rope,
            query_scale=a.rotary_scale,
            centered=a.centered_norms,
        )
        if local_kv is not None:
            slots = step.inputs["gathered_places"]
            for full_cache, gathered in zip(
                cache, self.ranks.all_gather(local_kv, self.ranks.cp).unbind(1), strict=True
            ):
                full_cache[slots // INVARIANT_TILE, slots % INVARIANT_TILE] = gathered[:, 0]
        out = attend(q, cache, step.inputs, a.attention_scale * a.head_dim**-0.5, step.decoded)
        if gates is not None:
            apply_gates(out, gates)
        return self._normed(self._project(step.by_position(out.flatten(1)), w.projection), w.after_attention)

    def _own_heads(self, projected: Tensor, w: Weights) -> tuple[Tensor, Tensor | None]:
        """Return this rank's `qkv` for `rotate_and_cache`, and its output gates [tokens, KV heads, group, width], if any.

        With more TP ranks than KV heads, megatron-core shards the projection's rows without regard to the heads, so the
        projection is first gathered from all TP ranks.
        """
        a, ranks, (heads, kv_heads) = self.architecture, self.ranks, self.heads
        is_gated, members = a.gated_attention, slice(None)
        if projected.shape[1] != ((1 + is_gated) * heads + 2 * kv_heads) * a.head_dim:
            kv_head, copy = divmod(ranks.rank, ranks.size // a.num_kv_heads)
            projected = ranks.all_gather(projected[None]).transpose(0, 1).flatten(1).chunk(a.num_kv_heads, 1)[kv_head]
            members = slice(copy * heads, (copy + 1) * heads)
        elif not is_gated:
            return projected, None
        queries, keys_and_values = projected.unflatten(1, (kv_heads, -1, a.head_dim)).tensor_split([-2], 2)
        gates = None
        if is_gated:
            queries, gates = (queries[:, :, 0::2], queries[:, :, 1::2]) if w.paired_gates else queries.chunk(2, 2)
            gates = gates[:, :, members]
        return torch.cat((queries[:, :, members], keys_and_values), 2).flatten(1), gates

    def _feed_forward(self, x: Tensor) -> tuple[Tensor, Tensor | None]:
        w = self.weights.mlp
        if isinstance(w, Mlp):
            return self._mlp(x, w), None
        scores, chosen = self._route(x, w)
        out = (self._experts_over_tp if self.ranks.ep is None else self._experts_over_ep)(x, scores, chosen, w)
        if w.shared is not None:
            shared = self._mlp(x, w.shared)
            out += shared if w.shared_gate is None else shared * product(x, w.shared_gate, activation="sigmoid")
        return out, chosen

    def _mlp(self, x: Tensor, w: Mlp) -> Tensor:
        return self._project(product(self.ranks.all_tokens(x), w.fc1, activation="swiglu"), w.fc2)

    def _route(self, x: Tensor, w: Experts) -> tuple[Tensor, Tensor]:
        e, tokens = w.config, len(x)
        # Triton would compile another `choose` for a number of rows that 16 does not divide.
        logits = x.new_zeros(tokens + -tokens % 16, e.num_experts, dtype=torch.float32)
        product(x, w.router, out=logits[:tokens])
        bias = w.router_bias()
        scores, chosen = choose(logits, e.top_k, sigmoid=e.sigmoid, normalized=e.normalized, bias=bias, scale=e.scale)
        return scores[:tokens], chosen[:tokens]

    def _experts_over_tp(self, x: Tensor, scores: Tensor, chosen: Tensor, w: Experts) -> Tensor:
        """Run experts that are sharded across TP ranks. Every rank sees all tokens, and sums its own experts' outputs."""
        ranks, count = self.ranks, w.config.num_experts
        x, scores, chosen = map(ranks.all_tokens, (x, scores, chosen))
        outputs = expert_outputs(x, chosen, *w.matrices(), ranks.rank * count // ranks.size, count)
        return ranks.sum(weighted_sum(outputs, scores, chosen, count, ranks.slices, SLICES))

    def _experts_over_ep(self, x: Tensor, scores: Tensor, chosen: Tensor, w: Experts) -> Tensor:
        """Run the experts under expert parallelism (EP): send tokens to their experts' ranks, and get the outputs back.

        The rank that owns a token adds up all its outputs, so every EP size gives the same sum.
        """
        ranks, count = self.ranks, w.config.num_experts
        assert ranks.ep is not None
        size = ranks.ep.size()
        local_count = count // size
        if size == 1:
            outputs = expert_outputs(x, chosen, *w.matrices(), 0, count)
        else:
            order = chosen.flatten().argsort(stable=True)
            leaving = chosen.flatten().bincount(minlength=count)
            arriving = ranks.exchange(leaving, [local_count] * size, [local_count] * size)
            sent, received = torch.stack((leaving, arriving)).view(2, size, local_count).sum(2).tolist()
            rows = ranks.exchange(x[order // chosen.shape[1]], sent, received)
            experts = (torch.arange(count, device=x.device) % local_count).repeat_interleave(
                arriving, output_size=len(rows)
            )
            results = expert_outputs(rows, experts[:, None], *w.matrices(), 0, local_count)[:, 0]
            outputs = x.new_empty(*chosen.shape, x.shape[1])
            outputs.flatten(0, 1)[order] = ranks.exchange(results, received, sent)
        return weighted_sum(outputs, scores, chosen, count, range(SLICES), SLICES)
