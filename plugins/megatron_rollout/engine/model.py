"""Builds the megatron-core model of an `Architecture`: the one place that chooses the model class, and the sparse layers of
mixtures of experts.

Upstream deprecates `GPTModel` for `HybridModel`; whoever moves does it here.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.inference.utils import InferenceMode
from megatron.core.models.gpt import GPTModel
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import mappings, set_tensor_model_parallel_attributes
from megatron.core.transformer.attention import Attention
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.moe.moe_utils import router_gating_linear, topk_routing_with_score_function
from megatron.core.transformer.moe.router_replay import RouterReplay, RouterReplayAction
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules, get_num_layers_to_build
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import get_transformer_layer_offset
from torch import Tensor

from megatron_rollout.device import device, on_gpu
from megatron_rollout.engine.architecture import Architecture, Experts
from megatron_rollout.engine.attention import (
    GatedAttention,
    LatentAttention,
    NormedProjection,
    PairedAttention,
    RMSNorm,
    ValueProjection,
    layer_spec,
    make_invariant,
)
from megatron_rollout.engine.gated_delta import GatedDelta


def transformer_config(
    architecture: Architecture,
    *,
    tp: int = 1,
    pp: int = 1,
    cp: int = 1,
    sequence_parallel: bool = False,
    dtype: torch.dtype = torch.float32,
    **overrides: Any,
) -> TransformerConfig:
    """TransformerConfig of `architecture` in a TP·PP·CP layout; `overrides` win over every field.

    Fused SwiGLU on CUDA; activations in `dtype`, which is also the parameters' dtype.
    """
    a = architecture
    fields: dict[str, Any] = dict(
        num_layers=a.num_layers,
        hidden_size=a.hidden_size,
        ffn_hidden_size=a.ffn_hidden_size,
        num_attention_heads=a.num_heads,
        num_query_groups=a.num_kv_heads * a.kv_copies,
        kv_channels=a.head_dim,
        softmax_scale=None if a.attention_scale == 1 else a.attention_scale * a.head_dim**-0.5,
        layernorm_epsilon=a.norm_eps,
        add_qkv_bias=a.qkv_bias,
        qk_layernorm=a.qk_norm,
        normalization="RMSNorm",
        layernorm_zero_centered_gamma=a.delta is not None,
        attention_output_gate=a.delta is not None,
        gated_linear_unit=True,
        activation_func=F.silu,
        add_bias_linear=False,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        tensor_model_parallel_size=tp,
        pipeline_model_parallel_size=pp,
        context_parallel_size=cp,
        sequence_parallel=sequence_parallel and tp > 1,
        params_dtype=dtype,
        pipeline_dtype=dtype,
        bf16=dtype == torch.bfloat16,
        variable_seq_lengths=pp > 1,
        moe_token_dispatcher_type="alltoall",  # asked for by variable_seq_lengths, for dense models too
        use_cpu_initialization=not on_gpu(),
        perform_initialization=False,  # every weight is loaded
        bias_dropout_fusion=False,
        bias_activation_fusion=on_gpu(),
        masked_softmax_fusion=False,
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
        apply_rope_fusion=False,
        attention_softmax_in_fp32=True,
    )
    if a.num_layers % pp:
        first, *_, last = map(len, a.stages(pp))
        fields.update(num_layers_in_first_pipeline_stage=first, num_layers_in_last_pipeline_stage=last)
    fields.update(overrides)
    return TransformerConfig(**fields)


def build_model(
    architecture: Architecture,
    config: TransformerConfig,
    *,
    max_sequence_length: int,
    pg_collection: ProcessGroupCollection | None = None,
    invariant: bool = False,
) -> GPTModel:
    """The model part of this rank, parameters uninitialised, on this process' device.

    invariant: a token's logprobs have the same bits in every batch, see `make_invariant`.
    pg_collection: explicit process groups (a second layout in one process); default: megatron-core's global ones.
    Raises ValueError where the layout does not divide the model.
    """
    from megatron.core.pipeline_parallel.utils import is_pp_first_stage, is_pp_last_stage

    groups = pg_collection or ProcessGroupCollection.use_mpu_process_groups()
    architecture.check_parallel(
        tp=config.tensor_model_parallel_size,
        pp=config.pipeline_model_parallel_size,
        cp=config.context_parallel_size,
    )
    first = get_transformer_layer_offset(config, pp_rank=groups.pp.rank())
    layers = range(first, first + get_num_layers_to_build(config, pp_rank=groups.pp.rank()))
    model = GPTModel(
        config=config,
        transformer_layer_spec=TransformerBlockSubmodules(
            layer_specs=[_layer_spec(architecture, number) for number in layers], layer_norm=RMSNorm
        ),
        vocab_size=architecture.vocab_size,
        max_sequence_length=max_sequence_length,
        pre_process=is_pp_first_stage(groups.pp),
        post_process=is_pp_last_stage(groups.pp),
        parallel_output=True,
        share_embeddings_and_output_weights=architecture.tied_embeddings,
        position_embedding_type="rope",
        rotary_percent=architecture.rotary_share,
        rotary_base=architecture.rope_theta,  # type: ignore[arg-type]
        pg_collection=groups,
    )
    if architecture.rope_scaling:
        model.rotary_pos_emb.inv_freq = _scaled_frequencies(architecture)
    for module in model.modules():
        if isinstance(module, Attention):
            module.softmax_scale = config.softmax_scale  # generation looks for it here
    if invariant:
        make_invariant(model)
    return model.to(device())


def _scaled_frequencies(a: Architecture) -> Tensor:
    """[rotated / 2], as transformers computes them for the scaling that the config asks for."""
    from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

    scaling = dict(a.rope_scaling)
    config: Any = SimpleNamespace(
        rope_parameters=scaling | {"rope_theta": a.rope_theta, "partial_rotary_factor": 1.0},
        head_dim=int(a.head_dim * a.rotary_share),
        hidden_size=a.hidden_size,
        num_attention_heads=a.num_heads,
        max_position_embeddings=a.max_positions,
        standardize_rope_params=lambda: None,
    )
    return ROPE_INIT_FUNCTIONS[scaling["rope_type"]](config)[0]


def _layer_spec(a: Architecture, number: int) -> ModuleSpec:
    layer = layer_spec(qk_layernorm=a.qk_norm)
    attention = layer.submodules.self_attention
    if a.delta is not None:
        attention.module = GatedAttention
        if number in a.delta.layers:
            layer.submodules.self_attention = ModuleSpec(module=GatedDelta, params={"delta": a.delta})
    if a.latent is not None:
        attention.module, attention.params["latent"] = LatentAttention, a.latent
        attention.submodules.linear_proj = functools.partial(ValueProjection, size=a.latent.value)
    if a.family.rotates_pairs:
        attention.module, attention.params["rotated"] = PairedAttention, int(a.head_dim * a.rotary_share)
    if a.family.norms_after:
        attention.submodules.linear_proj = NormedProjection
        layer.submodules.mlp.keywords["submodules"].linear_fc2 = NormedProjection
    if a.experts is not None and number in a.experts.layers:
        layer.submodules.mlp = functools.partial(SparseMLP, experts=a.experts, dense=layer.submodules.mlp)
    return layer


@torch.no_grad()
def randomize(model: torch.nn.Module, *, seed: int, std: float = 0.02) -> None:
    """Normal matrices, norms of one, biases of zero, drawn on the model's own device."""
    generator = torch.Generator(device()).manual_seed(seed)
    for name, parameter in model.named_parameters():
        if parameter.ndim > 1:
            parameter.normal_(0.0, std, generator=generator)
        else:
            parameter.fill_(0.0 if name.endswith("bias") else 1.0)


# -- mixtures of experts ------------------------------------------------------------------------------------------------

# These layers take the place of megatron-core's `MoELayer`, whose experts need Transformer Engine. Experts are one more
# thing that tensor parallelism deals out: each rank has some of them, whole, and sees all tokens, and the ranks' parts are
# added up as those of a dense layer. So the engine, gradients, the optimizer and refits see ordinary tensor-parallel
# parameters, and no groups of expert parallelism.


def _by_kernels(tokens: Tensor) -> bool:
    """Whether these tokens are generated by kernels whose shapes do not depend on what is chosen, as CUDA graphs need it."""
    return InferenceMode.is_active() and on_gpu() and tokens.dtype == torch.bfloat16


class Router(torch.nn.Module):
    """Tokens [T, H] → the scores [T, k] and numbers [T, k] of the experts of each, in float32 whatever the model's dtype.

    replayed: [T, k], experts to take instead of the best ones, -1 where the router has the choice. overruled: [T], whether
    it would have chosen others in the last forward with `replayed`.
    """

    replayed: Tensor | None = None
    overruled: Tensor

    def __init__(self, experts: Experts, config: TransformerConfig) -> None:
        super().__init__()
        self.experts = experts
        self.weight = _parameter(experts.count, config.hidden_size, dtype=config.params_dtype)
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]
        # a parameter that does not train, not a buffer: it is loaded, saved and refitted as the others are
        self.bias = _parameter(experts.count, dtype=torch.float32).requires_grad_(False) if experts.sigmoid else None
        self.replay = RouterReplay()
        RouterReplay.global_router_replay_instances.pop()  # `record_experts` enters those of the engine's model alone

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        if _by_kernels(tokens) and self.experts.groups is None:
            return self._choose(tokens)
        experts = self.experts
        groups, of_groups = experts.groups or (None, None)
        route = functools.partial(
            topk_routing_with_score_function,
            router_gating_linear(tokens, self.weight, None, torch.float32),
            experts.chosen,
            use_pre_softmax=not experts.normalized,
            num_groups=groups,
            group_topk=of_groups,
            scaling_factor=experts.scale,
            score_function="sigmoid" if experts.sigmoid else "softmax",
            expert_bias=self.bias,
            dense_output=True,
        )
        # an engine that shares the model leaves its note-taking on
        scores, chosen = route(router_replay=self.replay if InferenceMode.is_active() else None)
        if self.replayed is None:
            return scores, chosen
        replayed = self.replayed.where(self.replayed >= 0, chosen)
        self.overruled = (replayed.sort().values != chosen.sort().values).any(-1)
        return route(precomputed_indices=replayed)

    def _choose(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        from megatron_rollout.engine.triton_experts import choose

        logits = torch.mm(tokens, self.weight.t(), out_dtype=torch.float32)
        e = self.experts
        scores, chosen = choose(
            logits, e.chosen, sigmoid=e.sigmoid, normalized=e.normalized, bias=self.bias, scale=e.scale
        )
        if self.replay.router_replay_action is RouterReplayAction.RECORD:
            self.replay.record_indices(chosen)
        return scores, chosen

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Router:
        """A model that is converted to 16 bits keeps the bias as it is: rounded, it would choose other experts."""
        bias = None if self.bias is None else self.bias.data
        super()._apply(fn, recurse)
        if self.bias is not None and bias is not None:
            self.bias.data = bias.to(self.bias.device)
        return self


class SparseMLP(MegatronModule):
    """hidden [S, B, H] → (hidden [S, B, H], None), as megatron-core calls an MLP.

    dense: builds megatron-core's own, for the shared expert.
    """

    def __init__(
        self,
        *,
        experts: Experts,
        dense: Callable[..., torch.nn.Module],
        config: TransformerConfig,
        pg_collection: ProcessGroupCollection,
        **_: Any,
    ) -> None:
        super().__init__(config=config)
        self.tp = pg_collection.tp
        self.router = Router(experts, config)
        count, hidden, size = experts.count // self.tp.size(), config.hidden_size, experts.ffn_hidden_size
        self.first = self.tp.rank() * count
        self.fc1 = _parameter(count, 2 * size, hidden, dtype=config.params_dtype)  # gate over up
        self.fc2 = _parameter(count, hidden, size, dtype=config.params_dtype)
        for weight in (self.fc1, self.fc2):
            set_tensor_model_parallel_attributes(weight, is_parallel=True, dim=0, stride=1)
        self.shared = self.shared_gate = None
        if experts.shared_size:
            config = copy.copy(config)
            config.ffn_hidden_size = experts.shared_size
            self.shared = dense(config=config, pg_collection=pg_collection, is_mtp_layer=False)
        if experts.names.shared_gate:
            self.shared_gate = _parameter(1, hidden, dtype=config.params_dtype)
            self.shared_gate.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def set_layer_number(self, number: int) -> None:
        """megatron-core says it, from 1 on."""
        self.router.replay.layer_number = number

    def forward(self, hidden: Tensor, **_: Any) -> tuple[Tensor, None]:
        tokens = hidden.flatten(0, 1)
        scores, chosen = self.router(tokens)
        enter, leave = mappings.copy_to_tensor_model_parallel_region, mappings.reduce_from_tensor_model_parallel_region
        if self.config.sequence_parallel:
            enter = mappings.gather_from_sequence_parallel_region
            leave = mappings.reduce_scatter_to_sequence_parallel_region
        out = self._experts(*(enter(x, group=self.tp) for x in (tokens, scores, chosen)))
        out = leave(out, group=self.tp).view_as(hidden)
        if self.shared is not None:
            shared, _bias = self.shared(hidden)
            out = out + (shared if self.shared_gate is None else shared * F.linear(hidden, self.shared_gate).sigmoid())
        return out, None

    def _experts(self, tokens: Tensor, scores: Tensor, chosen: Tensor) -> Tensor:
        """What this rank's experts give to each token [T, H]."""
        if not _by_kernels(tokens):
            return self._grouped(tokens, scores, chosen)
        from megatron_rollout.engine import triton_experts

        return triton_experts.experts(tokens, scores, chosen, self.fc1, self.fc2, self.first)

    def _grouped(self, tokens: Tensor, scores: Tensor, chosen: Tensor) -> Tensor:
        """Rows are sorted by expert; one product for all experts."""
        count, k = len(self.fc1), chosen.shape[1]
        expert = chosen.flatten() - self.first
        expert = expert.where((expert >= 0) & (expert < count), count)  # another rank's
        ends = expert.bincount(minlength=count + 1)[:count].cumsum(0, dtype=torch.int32)
        rows = expert.argsort(stable=True)
        if self.tp.size() > 1:  # rows behind the last end would stay unwritten
            rows = rows[: int(ends[-1])]
        gate, up = F.grouped_mm(tokens[rows // k], self.fc1.transpose(1, 2), offs=ends).chunk(2, -1)
        weighted = F.silu(gate) * up * scores.flatten()[rows, None]
        out = F.grouped_mm(weighted.to(tokens.dtype), self.fc2.transpose(1, 2), offs=ends)
        parts = out.new_zeros(chosen.numel(), out.shape[1]).index_copy(0, rows, out)
        return parts.view(len(tokens), k, -1).sum(1)


def record_experts(model: torch.nn.Module, *, wanted: bool) -> None:
    """Let the next engine of `model` note which experts each token goes through, or not: megatron-core decides that when it
    builds the layers."""
    config: Any = model.config
    config.moe_enable_routing_replay = wanted
    RouterReplay.global_router_replay_instances[:] = [m.replay for m in model.modules() if isinstance(m, Router)]


def _parameter(*shape: int, dtype: torch.dtype) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.empty(shape, dtype=dtype, device=device()))
