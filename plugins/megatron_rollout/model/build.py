"""Build the megatron-core model for an `Architecture`.

Only this module chooses the model class. Upstream is deprecating `GPTModel` in favor of `HybridModel`.
"""

from __future__ import annotations

import functools
from typing import Any
from zlib import crc32

import torch
import torch.nn.functional as F
from megatron.core.models.gpt import GPTModel
from megatron.core.pipeline_parallel.utils import is_pp_first_stage, is_pp_last_stage
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.attention import Attention
from megatron.core.transformer.identity_op import IdentityFuncOp, IdentityOp
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules, get_num_layers_to_build
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer, get_transformer_layer_offset

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.fp8_layout import convert_layer
from megatron_rollout.model.layers.attention import (
    BiasedProjection,
    CoreAttention,
    GatedAttention,
    KeysAsValues,
    NormedProjection,
    PairedAttention,
    ValueNormAttention,
    ValueProjection,
    WideNormAttention,
    layer_spec,
    with_head_sizes,
    with_rotary_scale,
)
from megatron_rollout.model.layers.elementwise import ScaledResidual, cap_logits, gelu, scale_embeddings, squared_relu
from megatron_rollout.model.layers.fp8 import Fp8Weight
from megatron_rollout.model.layers.gated_delta import GatedDelta
from megatron_rollout.model.layers.mamba2 import Mamba2
from megatron_rollout.model.layers.mla import LatentAttention
from megatron_rollout.model.layers.moe import ParallelMLP, SparseMLP
from megatron_rollout.model.layers.norm import RMSNorm
from megatron_rollout.model.layers.sparse_mla import SelectedAttention, SparseLatentAttention, share_selections
from megatron_rollout.model.rope_tables import set_frequencies
from megatron_rollout.runtime.device import device, on_gpu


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
    """Return the `TransformerConfig` for a model and a parallel layout.

    `dtype` applies to parameters and activations, and `overrides` take precedence over all other fields.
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
        layernorm_zero_centered_gamma=a.centered_norms,
        attention_output_gate=a.gated_attention,
        gated_linear_unit=a.activation.inputs == 2,
        activation_func={"gelu": gelu, "relu2": squared_relu}.get(a.activation.kind, F.silu),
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
        moe_token_dispatcher_type="alltoall",  # variable_seq_lengths requires this, even for dense models.
        use_cpu_initialization=not on_gpu(),
        perform_initialization=False,  # Every weight is loaded afterwards.
        bias_dropout_fusion=False,
        bias_activation_fusion=on_gpu() and a.activation.kind == "silu",
        masked_softmax_fusion=False,
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
        apply_rope_fusion=False,
        attention_softmax_in_fp32=True,
    )
    if len(set(map(len, a.stages(pp)))) > 1:
        first, *_, last = map(len, a.stages(pp))
        fields.update(num_layers_in_first_pipeline_stage=first, num_layers_in_last_pipeline_stage=last)
    return TransformerConfig(**fields | overrides)


def build_model(
    architecture: Architecture,
    config: TransformerConfig,
    *,
    max_sequence_length: int,
    pg_collection: ProcessGroupCollection | None = None,
    invariant: bool = False,
) -> GPTModel:
    """Build this rank's part of the model on the current device, with uninitialized parameters.

    Args:
        config: The result of `transformer_config`.
        pg_collection: The process groups. The default is megatron-core's global ones.
        invariant: Apply `make_invariant`.

    Raises:
        ValueError: The parallel sizes do not divide the model.
    """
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
            layer_specs=[decoder_layer_spec(architecture, number, config.params_dtype) for number in layers],
            layer_norm=RMSNorm,
        ),
        vocab_size=architecture.vocab_size,
        max_sequence_length=max_sequence_length,
        pre_process=is_pp_first_stage(groups.pp),
        post_process=is_pp_last_stage(groups.pp),
        parallel_output=True,
        share_embeddings_and_output_weights=architecture.tied_embeddings,
        position_embedding_type="rope" if architecture.rotary_share else "none",
        rotary_percent=architecture.rotary_share,
        rotary_base=architecture.rope_theta,  # type: ignore[arg-type]
        pg_collection=groups,
    )
    set_frequencies(model, architecture)
    if architecture.family.scaled and model.pre_process:
        scale_embeddings(model.embedding, architecture.hidden_size**0.5, config.params_dtype)
    if architecture.logit_cap and model.post_process:
        cap_logits(model.output_layer, architecture.logit_cap)
    for module in model.modules():
        if isinstance(module, Attention):
            module.softmax_scale = config.softmax_scale  # The inference path reads the scale from here.
    if architecture.indexer:
        share_selections(model.decoder.layers)
    model.architecture = architecture
    model.to(device())
    if invariant:
        make_invariant(model)
    return model


def make_invariant(model: torch.nn.Module) -> None:
    """Give an unwrapped model from `build_model` the batch-invariant forward pass of `--true-on-policy`.

    The model's results then depend neither on the batch nor on the parallel layout. Gradients use the ordinary kernels.
    This requires Triton.

    Raises:
        ConfigError: The option does not cover this model or this layout.
    """
    from megatron_rollout.model.exact.training import make_exact

    make_exact(model, model.architecture)  # type: ignore[arg-type]


class _Fp8Layer(TransformerLayer):
    """A decoder layer that converts itself to FP8 as it is built, so that the whole model never exists in bfloat16."""

    def __init__(self, *args: Any, architecture: Architecture, index: int, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        convert_layer(self, architecture, index)


def decoder_layer_spec(a: Architecture, number: int, dtype: torch.dtype = torch.float32) -> ModuleSpec:
    """Return megatron-core's specification of the layer with index `number`."""
    layer = layer_spec(qk_layernorm=a.qk_norm)
    attention = layer.submodules.self_attention
    if a.gated_attention:
        attention.module = GatedAttention
    if a.delta is not None and number in a.delta.layers:
        layer.submodules.self_attention = ModuleSpec(module=GatedDelta, params={"delta": a.delta})
    if a.latent is not None:
        attention.module, attention.params["latent"] = LatentAttention, a.latent
        attention.submodules.linear_proj = functools.partial(ValueProjection, size=a.latent.v_head_dim)
    if a.family.wide_qk_norm:
        attention.module = WideNormAttention
    if a.family.value_norm:
        attention.module = ValueNormAttention
    if a.attention(number).keys_are_values:
        attention.submodules.linear_qkv = KeysAsValues
    if a.output_bias:
        attention.submodules.linear_proj = BiasedProjection
    if a.indexer is not None:
        attention.module, attention.submodules.core_attention = SparseLatentAttention, SelectedAttention
        attention.params |= {"indexer": a.indexer_of(number), "rotary_scale": a.rotary_scale}
    if a.family.interleaved_rope:
        attention.module, attention.params["rotated"] = PairedAttention, int(a.head_dim * a.rotary_share)
    if a.rotary_scale != 1:
        attention.module = with_rotary_scale(attention.module, int(a.head_dim * a.rotary_share), a.rotary_scale)
    if a.attention_layers:
        layer_attention = a.attention(number)
        attention.submodules.core_attention = functools.partial(CoreAttention, attention=layer_attention)
        if (layer_attention.num_kv_heads, layer_attention.head_dim) != (a.num_kv_heads, a.head_dim):
            attention.module = with_head_sizes(attention.module, layer_attention)
    if a.family.norms_after:
        attention.submodules.linear_proj = NormedProjection
        layer.submodules.mlp.keywords["submodules"].linear_fc2 = NormedProjection
    if not a.family.norms.before_attention:
        layer.submodules.input_layernorm = IdentityOp
    if not a.family.norms.before_mlp:
        layer.submodules.pre_mlp_layernorm = IdentityOp
    if a.family.scaled:
        layer.submodules.mlp_bda = ModuleSpec(module=ScaledResidual, params={"dtype": dtype})
    if a.experts is not None and number in a.experts.layers:
        sparse = SparseMLP
        if a.family.parallel_mlp:
            sparse, layer.submodules.pre_mlp_layernorm = ParallelMLP, IdentityOp
        layer.submodules.mlp = functools.partial(sparse, experts=a.experts, dense=layer.submodules.mlp)
    if a.mamba is not None and number in a.mamba.layers:
        layer.submodules.self_attention = ModuleSpec(module=Mamba2, params={"mamba": a.mamba})
    if number in a.only_mlp:
        layer.submodules.input_layernorm = layer.submodules.self_attention = IdentityOp
        layer.submodules.self_attn_bda = IdentityFuncOp
    if number in a.without_mlp:
        layer.submodules.pre_mlp_layernorm = layer.submodules.mlp = IdentityOp
        layer.submodules.mlp_bda = IdentityFuncOp
    if a.fp8:
        layer.module, layer.params = _Fp8Layer, {"architecture": a, "index": number}
    return layer


@torch.no_grad()
def randomize(model: torch.nn.Module, *, seed: int, std: float = 0.02) -> None:
    """Fill matrices with normal random values, norm weights with values around 1 and biases with 0."""
    generator = torch.Generator(device()).manual_seed(seed)
    for name, parameter in model.named_parameters():
        if isinstance(parameter, Fp8Weight):
            for matrix in parameter.view(-1, *parameter.shape[-2:]):
                matrix.copy_(torch.randn(matrix.shape, generator=generator, device=device()))
            parameter.scale.fill_(std)
            if parameter.gates is not None:
                parameter.gates.normal_(0.0, std, generator=generator)
        elif parameter.ndim > 1:
            parameter.normal_(0.0, std, generator=generator)
        elif name.endswith("bias"):
            parameter.zero_()
        else:  # Tensor-parallel ranks have different seeds, but must have the same norms.
            parameter.uniform_(0.7, 1.3, generator=torch.Generator(device()).manual_seed(crc32(name.encode())))
