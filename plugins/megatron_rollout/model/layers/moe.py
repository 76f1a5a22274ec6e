"""Mixture-of-experts (MoE) layer: the router, the experts and routing capture."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.inference.utils import InferenceMode
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import mappings, set_tensor_model_parallel_attributes
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.moe.moe_utils import router_gating_linear, topk_routing_with_score_function
from megatron.core.transformer.moe.router_replay import RouterReplay, RouterReplayAction
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn.utils import skip_init

from megatron_rollout.model.architecture import MoEConfig
from megatron_rollout.model.layers.elementwise import gated
from megatron_rollout.model.layers.expert_exchange import ExpertExchange
from megatron_rollout.model.layers.fp8 import Fp8Weight
from megatron_rollout.model.layers.lora import LowRank, adapter_of, add_lora, lora_linear
from megatron_rollout.model.layers.norm import RMSNorm, WeightlessNorm
from megatron_rollout.runtime.device import device, on_gpu

# These layers replace megatron-core's `MoELayer`, whose experts need Transformer Engine. Whole experts are sharded
# across the TP ranks. Every rank sees all tokens, and the outputs are all-reduced as in a dense layer. The optimizer
# and weight updates therefore see ordinary tensor-parallel parameters, and no expert-parallel groups are needed.


def _by_kernels(tokens: Tensor) -> bool:
    """Return whether to use the inference kernels, whose static shapes allow CUDA graphs."""
    return InferenceMode.is_active() and on_gpu() and tokens.dtype == torch.bfloat16


class Router(torch.nn.Module):
    """Map tokens [T, H] to float32 routing weights [T, top_k] and expert indices [T, top_k].

    Attributes:
        replayed: [T, top_k], the experts to force for routing replay, or -1 to let the router choose.
        routing_mismatch: [T], whether the router would have chosen other experts than the last replay forced.
    """

    replayed: Tensor | None = None
    routing_mismatch: Tensor

    def __init__(self, experts: MoEConfig, config: TransformerConfig) -> None:
        super().__init__()
        self.experts = experts
        self.weight = replicated(config, experts.num_experts, config.hidden_size)
        self.logit_bias = replicated(config, experts.num_experts) if experts.names.biased else None
        # A frozen parameter instead of a buffer, so that loading, saving and weight updates include it.
        self.bias = (
            _parameter(experts.num_experts, dtype=torch.float32).requires_grad_(False) if experts.sigmoid else None
        )
        self.replay = RouterReplay()
        RouterReplay.global_router_replay_instances.pop()  # Otherwise megatron-core would keep every router alive.

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        if _by_kernels(tokens) and self.experts.groups is None:
            return self._choose(tokens)
        experts = self.experts
        groups, of_groups = experts.groups or (None, None)
        route = functools.partial(
            topk_routing_with_score_function,
            self._logits(router_gating_linear(tokens, self.weight, None, torch.float32), tokens),
            experts.top_k,
            use_pre_softmax=not experts.normalized,
            num_groups=groups,
            group_topk=of_groups,
            scaling_factor=experts.scale,
            score_function="sigmoid" if experts.sigmoid else "softmax",
            expert_bias=self.bias,
            dense_output=True,
        )
        # An engine that shares this model leaves routing capture enabled.
        scores, chosen = route(router_replay=self.replay if InferenceMode.is_active() else None)
        if self.replayed is None:
            return scores, chosen
        replayed = self.replayed.where(self.replayed >= 0, chosen)
        self.routing_mismatch = (replayed.sort().values != chosen.sort().values).any(-1)
        return route(precomputed_indices=replayed)

    def _logits(self, product: Tensor, tokens: Tensor) -> Tensor:
        """Add any adapter and bias to the float32 product of the tokens and the weight."""
        logits = add_lora(product, tokens, adapter_of(self))
        return logits if self.logit_bias is None else logits + self.logit_bias

    def _choose(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        from megatron_rollout.kernels.moe import choose

        logits = self._logits(torch.mm(tokens, self.weight.t(), out_dtype=torch.float32), tokens)
        e = self.experts
        scores, chosen = choose(
            logits, e.top_k, sigmoid=e.sigmoid, normalized=e.normalized, bias=self.bias, scale=e.scale
        )
        if self.replay.router_replay_action is RouterReplayAction.RECORD:
            self.replay.record_indices(chosen)
        return scores, chosen

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Router:
        """Keep the bias in float32 when the model is cast, because rounding it would change the routing."""
        bias = None if self.bias is None else self.bias.data
        super()._apply(fn, recurse)
        if self.bias is not None and bias is not None:
            self.bias.data = bias.to(self.bias.device)
        return self


class SparseMLP(MegatronModule):
    """An MoE layer with megatron-core's MLP interface: [S, B, H] to ([S, B, H], None).

    The constructor's `dense` argument builds the shared expert.
    """

    _router_class = Router

    def __init__(
        self,
        *,
        experts: MoEConfig,
        dense: Callable[..., torch.nn.Module],
        config: TransformerConfig,
        pg_collection: ProcessGroupCollection,
        **_: Any,
    ) -> None:
        super().__init__(config=config)
        self.tp = pg_collection.tp
        self.router = self._router_class(experts, config)
        self.activation = experts.activation
        self.exchange = ExpertExchange(pg_collection.dp) if experts.attention_dp > 1 else None
        self._shards = self.tp.size() * experts.attention_dp
        count, hidden, size = experts.num_experts // self._shards, config.hidden_size, experts.ffn_hidden_size
        group = pg_collection.dp.rank() if self.exchange else 0
        self.first = (group * self.tp.size() + self.tp.rank()) * count
        rows, width = experts.activation.inputs * size, experts.latent_size or hidden
        self.fc1 = _parameter(count, rows, width, dtype=config.params_dtype)  # Any gate rows, then up rows.
        self.fc2 = _parameter(count, width, size, dtype=config.params_dtype)
        self.fc1_bias = self.fc2_bias = None
        if experts.names.biased:
            self.fc1_bias = _parameter(count, rows, dtype=config.params_dtype)
            self.fc2_bias = _parameter(count, width, dtype=config.params_dtype)
        for weight in self.parameters(recurse=False):
            set_tensor_model_parallel_attributes(weight, is_parallel=True, dim=0, stride=1)
        self.to_latent = self.from_latent = None
        if experts.latent_size:
            # Every TP rank has these whole. Their gradients would be partial, so they serve only generation.
            options = dict(bias=False, dtype=config.params_dtype, device=device())
            self.to_latent = skip_init(torch.nn.Linear, hidden, width, **options)
            self.from_latent = skip_init(torch.nn.Linear, width, hidden, **options)
        self.shared = self.shared_gate = None
        if experts.shared_size:
            config = copy.copy(config)
            config.ffn_hidden_size = experts.shared_size
            self.shared = dense(config=config, pg_collection=pg_collection, is_mtp_layer=False)
        if experts.names.shared_gate:
            self.shared_gate = replicated(config, 1, hidden)

    def set_layer_number(self, number: int) -> None:
        """Record the 1-based layer number. megatron-core calls this."""
        self.router.replay.layer_number = number

    def forward(
        self,
        hidden: Tensor,
        *,
        routing: Tensor | None = None,
        run_shared: Callable[[torch.nn.Module, Tensor], Tensor] = lambda mlp, x: mlp(x)[0],
        shared_is_partial: bool = False,
        routed_by: Tensor | None = None,
        **_: Any,
    ) -> tuple[Tensor, None]:
        """Apply the layer.

        Args:
            hidden: [S, B, H].
            routing: [tokens, k], which receives the chosen experts.
            run_shared: Computes the shared expert.
            shared_is_partial: `run_shared` leaves out its all-reduce, so that the layer needs only one. The shared
                gate's gradient would be incomplete, so this is for inference only.
            routed_by: The router's input, if it is not `hidden`.
        """
        tokens = hidden.flatten(0, 1)
        scores, chosen = self.router(tokens if routed_by is None else routed_by.flatten(0, 1))
        enter, leave = mappings.copy_to_tensor_model_parallel_region, mappings.reduce_from_tensor_model_parallel_region
        if self.config.sequence_parallel:
            enter = mappings.gather_from_sequence_parallel_region
            leave = mappings.reduce_scatter_to_sequence_parallel_region
        tokens, scores, chosen = (enter(x, group=self.tp) for x in (tokens, scores, chosen))
        if routing is not None:
            routing[: len(chosen)] = chosen
        if isinstance(self.fc1, Fp8Weight) and not self.config.sequence_parallel:
            vars(tokens).update(vars(hidden))  # Keep the FP8 copy that the norm may have attached.
        experts = functools.partial(self.exchange, self._experts) if self.exchange else self._experts
        if self.to_latent is None or self.from_latent is None:
            out = experts(tokens, scores, chosen)
        else:  # The second projection is linear, so it may precede the sum over the TP ranks.
            out = self.from_latent(experts(self.to_latent(tokens), scores, chosen))
        if self.shared is not None and shared_is_partial:
            out = out + self._gated(run_shared(self.shared, hidden).flatten(0, 1), tokens)
        out = leave(out, group=self.tp).view_as(hidden)
        if self.shared is not None and not shared_is_partial:
            out = out + self._gated(run_shared(self.shared, hidden), hidden)
        return out, None

    def _gated(self, shared: Tensor, x: Tensor) -> Tensor:
        if self.shared_gate is None:
            return shared
        return shared * lora_linear(x, self.shared_gate, adapter_of(self, "shared_gate")).sigmoid()

    def _experts(self, tokens: Tensor, scores: Tensor, chosen: Tensor) -> Tensor:
        """Return the weighted output of this rank's experts, [T, H]."""
        if not _by_kernels(tokens):
            return self._grouped(tokens, scores, chosen)
        from megatron_rollout.kernels import moe as moe_kernels

        adapters = adapter_of(self, "fc1"), adapter_of(self, "fc2")
        scales = [weight.scale if isinstance(weight, Fp8Weight) else None for weight in (self.fc1, self.fc2)]
        return moe_kernels.experts(
            tokens,
            scores,
            chosen,
            self.fc1.data,
            self.fc2.data,
            self.first,
            *adapters,
            scales=scales,
            ranks=self._shards,
            biases=(self.fc1_bias, self.fc2_bias),
            activation=self.activation,
        )

    def _grouped(self, tokens: Tensor, scores: Tensor, chosen: Tensor) -> Tensor:
        """Sort the tokens by expert, and run all experts as grouped matmuls."""
        count, k = len(self.fc1), chosen.shape[1]
        expert = chosen.flatten() - self.first
        expert = expert.where((expert >= 0) & (expert < count), count)  # `count` marks another rank's expert.
        ends = expert.bincount(minlength=count + 1)[:count].cumsum(0, dtype=torch.int32)
        rows = expert.argsort(stable=True)
        if self._shards > 1:  # Rows after the last local expert's would stay uninitialized.
            rows = rows[: int(ends[-1])]
        weights = scores.flatten()[rows, None]
        between = _grouped_linear(tokens[rows // k], self.fc1, ends, adapter_of(self, "fc1"))
        if self.fc1_bias is not None:
            between = between + self.fc1_bias[expert[rows]]
        weighted = gated(between, self.activation) * weights
        out = _grouped_linear(weighted.to(tokens.dtype), self.fc2, ends, adapter_of(self, "fc2"))
        if self.fc2_bias is not None:
            out = (out + self.fc2_bias[expert[rows]] * weights).to(out.dtype)
        parts = out.new_zeros(chosen.numel(), out.shape[1]).index_copy(0, rows, out)
        return parts.view(len(tokens), k, -1).sum(1)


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
    """Gemma 4's MoE layer: the normalized sum of a dense MLP and the experts, which each have their own norms.

    Its input is the residual stream. The constructor's `dense` argument builds an MLP that normalizes its output.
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


def _grouped_linear(x: Tensor, weight: Tensor, ends: Tensor, adapter: LowRank | None) -> Tensor:
    """Multiply the rows of each expert, which end at `ends`, by its weight [experts, out, in] and LoRA adapter."""
    if adapter is None and not isinstance(weight, Fp8Weight):
        return F.grouped_mm(x, weight.mT, offs=ends)
    outputs = []
    for expert, rows in enumerate(x.tensor_split(ends[:-1].tolist())):
        matrix = weight.dequantized(expert) if isinstance(weight, Fp8Weight) else weight[expert]
        outputs.append(lora_linear(rows, matrix, adapter and LowRank(adapter.a[expert], adapter.b[expert])))
    return torch.cat(outputs)


def _parameter(*shape: int, dtype: torch.dtype) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.empty(shape, dtype=dtype, device=device()))


def replicated(config: TransformerConfig, *shape: int) -> torch.nn.Parameter:
    """Return a new parameter that is replicated on every TP rank.

    Under sequence parallelism each rank applies it to other tokens, so it is marked for a gradient all-reduce.
    """
    parameter = _parameter(*shape, dtype=config.params_dtype)
    parameter.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]
    return parameter
