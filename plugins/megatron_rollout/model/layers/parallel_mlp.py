"""Gemma 4's MoE layer, in which a dense MLP and the experts each have their own norms."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megatron_rollout.model.architecture import MoEConfig
from megatron_rollout.model.layers.moe import Router, SparseMLP, replicated
from megatron_rollout.model.layers.norm import RMSNorm, WeightlessNorm


class _ScaledRouter(Router):
    """A router that normalizes its input, with a learned scale per channel and one per expert."""

    def __init__(self, experts: MoEConfig, config: TransformerConfig) -> None:
        super().__init__(experts, config)
        self.norm = WeightlessNorm(config, config.hidden_size, config.layernorm_epsilon)
        self.scale = replicated(config, config.hidden_size)
        self.expert_scale = replicated(config, experts.num_experts)

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        scores, chosen = super().forward(self.norm(tokens) * self.scale * len(self.scale) ** -0.5)
        return scores * self.expert_scale[chosen], chosen


class ParallelMLP(SparseMLP):
    """The normalized sum of a dense MLP and the experts. Its input is the residual stream, without a norm.

    The constructor's `dense` argument builds an MLP that normalizes its output.
    """

    _router_class = _ScaledRouter

    def __init__(
        self, *, experts: MoEConfig, dense: Callable[..., torch.nn.Module], config: TransformerConfig, **rest: Any
    ) -> None:
        super().__init__(experts=replace(experts, shared_size=0), dense=dense, config=config, **rest)
        self.dense = dense(config=config, pg_collection=rest["pg_collection"], is_mtp_layer=False)
        self.before_dense, self.before_experts, self.after_experts, self.norm = (
            RMSNorm(config, config.hidden_size, config.layernorm_epsilon) for _ in range(4)
        )

    def forward(self, hidden: Tensor, **options: Any) -> tuple[Tensor, None]:
        routed, _ = super().forward(self.before_experts(hidden), routed_by=hidden, **options)
        dense, _ = self.dense(self.before_dense(hidden))
        return self.norm(dense + self.after_experts(routed)), None
