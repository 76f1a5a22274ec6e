"""MoE routing replay: train with the experts that were selected during the rollout."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from megatron_rollout.model.layers.moe import Router
from megatron_rollout.runtime.device import device
from megatron_rollout.sharding.packing import PackedBatch
from trainer_hooks.trainer.step.driver import TrainSpec

#: A cell's part of a batch: columns by name.
Shard = Mapping[str, Any]


class Replay:
    """The recorded MoE routing of one micro-batch, for this rank's tokens in the order in which the layers see them.

    Attributes:
        experts: [tokens, layers, top_k], with -1 where no routing was recorded.
        weights: [tokens], the loss weight of the token that each position predicts.
        mismatch: The total weight of the decisions in which this rank's routers would have selected other experts.
    """

    def __init__(self, pack: PackedBatch, shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> None:
        experts = shard["rollout_routed_experts"]  # Each sample has [tokens - 1, layers, k].

        def seen(packed: torch.Tensor) -> torch.Tensor:
            local = pack.local(packed, spec.cp, groups.cp.rank())
            local = (pack.as_rows(local) if spec.qkv_format == "bshd" else local).transpose(0, 1).flatten(0, 1)
            return (local.chunk(spec.tp)[groups.tp.rank()] if spec.sequence_parallel else local).to(device())

        top_k = experts[0].shape[-1] if len(experts) else 1
        known = np.full((1, pack.total_length, layers, top_k), -1, np.int32)
        for row, start, length in pack.spans():
            known[0, start : start + length - 1] = experts[row]
        counted = pack.pack_response(shard["weights"]) if "weights" in shard else torch.zeros(1, pack.total_length)
        self.experts = seen(torch.from_numpy(known))
        self.weights = seen(counted)
        self.mismatch = torch.zeros((), device=device())

    def run(self, model: torch.nn.Module, forward: Callable[[], Any]) -> Any:
        """Call `forward` with the routers of `model` forced to use the recorded experts."""
        routers = [module for module in model.modules() if isinstance(module, Router)]
        try:
            for router in routers:
                router.replayed = self.experts[:, router.replay.layer_number - 1].long()
            result = forward()
        finally:
            for router in routers:
                router.replayed = None
        for router in routers:
            self.mismatch += (router.routing_mismatch * self.weights).sum()
        return result
