"""MoE routing replay: train with the experts that were selected during the rollout."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from megatron_rollout.device import device
from megatron_rollout.model.layers.moe import Router
from megatron_rollout.packing import PackedBatch
from trainer_hooks.training.group import TrainSpec

#: A cell's part of a batch: columns by name.
Shard = Mapping[str, Any]


class Replay:
    """Rollout routing replay: the experts that the tokens of one micro-batch went through when they were generated.

    Rows are this rank's tokens in the order in which its layers see them. experts: [tokens, layers, k], -1 where none are
    known. weights: [tokens], in the loss, of the tokens that they predict. overruled: sum of the weights where a router
    would have chosen others, over this rank's routers.
    """

    def __init__(self, pack: PackedBatch, shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> None:
        experts = shard["rollout_routed_experts"]  # [tokens - 1, layers, k] of each row

        def seen(packed: torch.Tensor) -> torch.Tensor:
            own = pack.local(packed, spec.cp, groups.cp.rank())
            own = (pack.as_rows(own) if spec.qkv_format == "bshd" else own).transpose(0, 1).flatten(0, 1)
            return (own.chunk(spec.tp)[groups.tp.rank()] if spec.sequence_parallel else own).to(device())

        chosen = experts[0].shape[-1] if len(experts) else 1
        known = np.full((1, pack.total_length, layers, chosen), -1, np.int32)
        for row, start, length in pack.spans():
            known[0, start : start + length - 1] = experts[row]
        counted = pack.pack_response(shard["weights"]) if "weights" in shard else torch.zeros(1, pack.total_length)
        self.experts = seen(torch.from_numpy(known))
        self.weights = seen(counted)
        self.overruled = torch.zeros((), device=device())

    def run(self, model: torch.nn.Module, forward: Callable[[], Any]) -> Any:
        """`forward` of `model`, whose routers send the tokens where the rollout's sent them."""
        routers = [module for module in model.modules() if isinstance(module, Router)]
        try:
            for router in routers:
                router.replayed = self.experts[:, router.replay.layer_number - 1].long()
            result = forward()
        finally:
            for router in routers:
                router.replayed = None
        for router in routers:
            self.overruled += (router.overruled * self.weights).sum()
        return result
