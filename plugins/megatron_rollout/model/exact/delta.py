"""Gated DeltaNet for `--true-on-policy`. A trainer runs its sequences through the engine's own kernels, as prefills."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from megatron_rollout.kernels.gated_delta import gated_delta
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig


@dataclass(frozen=True)
class DeltaHeads:
    """A TP rank's heads of a Gated DeltaNet layer, with the parameters and the order of rows of `layers.GatedDelta`."""

    delta: GatedDeltaNetConfig
    eps: float
    in_proj: Tensor
    conv: Tensor
    A_log: Tensor
    dt_bias: Tensor
    norm: Tensor
    out_proj: Tensor

    def empty_cache(self, slots: int) -> tuple[Tensor, ...]:
        """Return the `cache` of `mix` for prefills, which all share one ring because they never read it."""
        delta, value_heads, channels = self.delta, len(self.A_log), len(self.conv)
        history = self.conv.new_empty(slots, delta.window - 1, channels)
        states = history.new_empty(slots, value_heads, delta.value, delta.key, dtype=torch.float32)
        updates = history.new_empty(1, 1, 1, 1), states.new_empty(1, 1, 1, 1), states.new_empty(1, 1, 1)
        return history, states, torch.empty_like(history[:1]), *updates

    def mix(
        self,
        x: Tensor,
        cache: Sequence[Tensor],
        plan: Mapping[str, Tensor],
        side_by_side: int,
        *,
        prefills: bool = True,
        precise: bool = False,
    ) -> Tensor:
        """Return the input of `out_proj` for the output `x` of `in_proj`, as `gated_delta` describes.

        `cache` has the convolution's history, the states, and the fields of the layer's `StateRing`.
        """
        history, states, *ring = cache
        return gated_delta(
            self, x, history, states, plan, side_by_side, prefills=prefills, ring=ring, precise=precise, eps=self.eps
        )


def heads_of_whole_layer(
    a: Architecture,
    inputs: Sequence[Tensor],
    conv: Tensor,
    a_log: Tensor,
    dt_bias: Tensor,
    norm: Tensor,
    out_proj: Tensor,
    rank: int,
    size: int,
) -> DeltaHeads:
    """Select the heads of TP rank `rank` of `size` from a layer's tensors as a Hugging Face checkpoint has them.

    slime and Miles keep these whole on every rank. The result is partly a copy, and so is valid for only one pass.
    `inputs` are the input projections, in the order of `Family.delta`.
    """
    delta = a.delta
    assert delta is not None
    convolved = [rows * delta.key_heads for rows in delta.rows[:3]]

    def by_key_head(parts: Sequence[Tensor]) -> Tensor:
        local = [part.detach().unflatten(0, (delta.key_heads, -1)).chunk(size)[rank] for part in parts]
        return torch.cat(local, 1).flatten(0, 1)

    if len(inputs[0]) == delta.channels:  # Qwen3.5 has all queries, then all keys, then all values.
        inputs = [*inputs[0].split(convolved), *inputs[1:]]
    # Miles keeps `A_log` in float32, and a weight update rounds it to the servers' type.
    dtype = out_proj.dtype
    return DeltaHeads(
        delta,
        a.norm_eps,
        in_proj=by_key_head(inputs),
        conv=by_key_head(conv.split(convolved)).to(dtype),
        A_log=by_key_head([a_log]).to(dtype),
        dt_bias=by_key_head([dt_bias]).to(dtype),
        norm=norm.detach().to(dtype),
        out_proj=out_proj.detach().chunk(size, 1)[rank],
    )
