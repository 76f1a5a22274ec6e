"""What each option of a NeMo RL 0.8.0 policy configuration means for the rollout cells.

An option that `OPTIONS` does not list may change the samples or their logprobs, so it is refused when it is enabled.
Examples are `fp8_cfg`, `fp32_lm_head`, `peft`, `hf_config_overrides` and `router_replay`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import raise_if
from megatron_rollout.config.rollout import LayoutConfig

LAYOUT_KEYS = tuple(field.name for field in fields(LayoutConfig))
EXPERT_KEYS = ("expert_model_parallel_size", "expert_tensor_parallel_size")
#: The option is a section, or `nemo_rl.setup` or the constructor reads it.
_READ = "read"
#: The option is for the trainer or another backend, or it selects only speed, memory or a kernel's rounding.
_NO_EFFECT = "no effect"
_OVERRIDES = "generation.mcore_generation_config"

#: One of the two values above, the field that takes the value ("GROUP.FIELD"), or the values that the cells implement.
type Meaning = str | tuple[Any, ...]


def _all(meaning: Meaning, keys: str) -> dict[str, Meaning]:
    return dict.fromkeys(keys.split(), meaning)


_MEGATRON: dict[str, Meaning] = {
    **dict.fromkeys((*LAYOUT_KEYS, *EXPERT_KEYS, "enabled"), _READ),
    "moe_router_enable_expert_bias": (True,),  # The checkpoint's config decides, so the bias cannot be removed.
    **_all(
        _NO_EFFECT,
        """activation_checkpointing apply_rope_fusion attention_backend bias_activation_fusion calculate_per_token_loss
        checkpoint clear_memory_caches_before_refit converter_type cp_normalize cuda_graph_impl cuda_graph_modules
        cuda_graph_warmup_steps defer_fp32_logits distributed_data_parallel_config do_not_average_loss
        empty_unused_memory_level env_vars fine_grained_activation_offloading first_last_layers_bf16
        force_reconvert_from_hf freeze_audio_encoder freeze_audio_projector freeze_config freeze_moe_router
        freeze_sound_encoder freeze_sound_projection freeze_vision_encoder freeze_vision_model freeze_vision_projection
        freeze_vision_projector fused_linear_logprobs_chunk_size gradient_accumulation_fusion
        hybridep_num_ranks_per_nvlink_domain hybridep_use_mnnvl inference_cuda_graph_scope
        inference_flashinfer_mxfp8_token_capacity inference_grouped_gemm_backend inference_moe_token_dispatcher_type
        moe_aux_loss_coeff moe_enable_deepep moe_flex_dispatcher_backend moe_grouped_gemm moe_hybridep_num_sms
        moe_hybridep_prepad_packed_inputs moe_pad_experts_for_cuda_graph_inference moe_per_layer_logging
        moe_permute_fusion moe_router_bias_update_rate moe_router_dtype moe_router_load_balancing_type
        moe_shared_expert_overlap moe_token_dispatcher_type mtp_detach_heads mtp_loss_scaling_factor mtp_num_layers
        mtp_use_repeated_layer num_layers_at_end_in_bf16 num_layers_at_start_in_bf16 num_layers_in_first_pipeline_stage
        num_layers_in_last_pipeline_stage offload_modules optimizer pipeline_dtype radio_force_cpe_eval_mode
        radio_force_eval_mode recompute_granularity recompute_modules recompute_vision scheduler track_moe_metrics
        train_iters transformer_impl use_fused_linear_logprobs use_fused_weighted_squared_relu use_gloo_process_groups
        virtual_pipeline_model_parallel_size vision_recompute_granularity vision_recompute_method
        vision_recompute_num_layers""",
    ),
}

#: The options of each section. If two of them set the same field, the later one wins.
OPTIONS: dict[str, dict[str, Meaning]] = {
    "": {
        "precision": "engine.dtype",
        "max_total_sequence_length": "engine.max_sequence_length",
        **_all(_READ, "generation megatron_cfg model_name pretrained_checkpoint"),
        **_all(
            _NO_EFFECT,
            """automodel_cfg dequantize_base_checkpoint disable_modelopt_layer_spec draft dynamic_batching
            generation_batch_size is_vlm logprob_batch_size logprob_chunk_size make_sequence_length_divisible_by
            max_grad_norm offload_optimizer_for_logprob offload_optimizer_for_refit offload_policy_before_refit
            on_policy_distillation_full optimizer quant_batch_size quant_calib_data quant_calib_size
            quant_sequence_length refit_buffer_size_gb scheduler sequence_packing tokenizer train_global_batch_size
            train_micro_batch_size worker_extension_cls_fqn""",
        ),
    },
    "generation": {
        "temperature": "sampling.temperature",
        "top_p": "sampling.top_p",
        "top_k": "sampling.top_k",
        "max_new_tokens": "sampling.max_new_tokens",
        "ignore_eos": "sampling.ignore_eos",
        "stop_strings": "sampling.stop",
        "stop_token_ids": "sampling.stop_token_ids",
        "refit_transport": "rollout.refit_transport",
        "num_rollout_cells": "rollout.num_rollout_cells",
        **_all(_READ, "colocated mcore_generation_config"),
        **_all(
            _NO_EFFECT,
            """_debug_payload_metrics _draft_weights_from_refit _mtp_weights_from_refit _pad_token_id backend dynamo_cfg
            model_name port_range_high port_range_low real_quant_export_cpu_offload refit_cfg sglang_cfg trtllm_cfg
            trtllm_kwargs use_async_rollouts val_temperature val_top_k val_top_p vllm_cfg vllm_kwargs""",
        ),
    },
    "megatron_cfg": _MEGATRON,
    _OVERRIDES: {
        **_MEGATRON,
        "max_model_len": "engine.max_sequence_length",
        "expose_http_server": "rollout.expose_http",
        "refit_backend": "rollout.refit_backend",
        "host": "rollout.host",
        "token": "rollout.token",
        # `MegatronGeneration` gives `logprobs_mode` NeMo RL's meaning, which includes top-k and top-p.
        **{field.name: f"engine.{field.name}" for field in fields(EngineConfig)},
        "mamba_inference_ssm_states_dtype": ("float32",),
        **_all(
            _NO_EFFECT,
            """async_sched_mode buffer_guaranteed_fraction cuda_graph_max_tokens cuda_graph_sizing_distribution
            enable_chunked_prefill http_server_num_replicas logging_step_interval mamba_inference_conv_states_dtype
            materialize_only_last_token_logits num_speculative_tokens parsers prefix_cache_ttl_seconds
            prefix_caching_coordinator_policy prefix_caching_eviction_policy prefix_caching_mamba_gb
            prefix_caching_routing_alpha refit_execution_batch_bytes unified_memory_level
            vision_embedding_cache_max_bytes""",
        ),
    },
}


def entry(config: Any, *path: str) -> Any:
    """Return the value at a `path` of nested keys or attributes in `config`, or None if one of them is missing."""
    for name in path:
        config = config.get(name) if isinstance(config, Mapping) else getattr(config, name, None)
    return config


def translate(config: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the fields that a policy configuration sets, in the groups "engine", "rollout" and "sampling".

    Raises:
        ConfigError: An option asks for numbers that the cells would not compute. The message lists all of them.
    """
    raise_if(_refusals(config))
    groups: dict[str, dict[str, Any]] = {"engine": {}, "rollout": {}, "sampling": {}}
    for section, meanings in OPTIONS.items():
        values = _section(config, section)
        for key, meaning in meanings.items():
            if isinstance(meaning, str) and "." in meaning and values.get(key) is not None:
                group, field = meaning.split(".")
                groups[group][field] = values[key]
    return groups


def without_effect(config: Mapping[str, Any]) -> list[str]:
    """Return the enabled options of `mcore_generation_config` that the cells accept and do not use."""
    values = _section(config, _OVERRIDES)
    return sorted(key for key in values if OPTIONS[_OVERRIDES].get(key) == _NO_EFFECT and _enabled(values[key]))


def _section(config: Mapping[str, Any], section: str) -> Mapping[str, Any]:
    return (entry(config, *section.split(".")) if section else config) or {}


def _enabled(value: Any) -> bool:
    switch = entry(value, "enabled")
    return bool(value if switch is None else switch)


def _refusals(config: Mapping[str, Any]) -> Iterator[str]:
    for section, meanings in OPTIONS.items():
        for key, value in _section(config, section).items():
            if section == "megatron_cfg" and key in _section(config, _OVERRIDES):
                continue  # The trainer's value does not apply to generation.
            name = ".".join(filter(None, ("policy", section, key)))
            meaning = meanings.get(key)
            if meaning is None and _enabled(value):
                remedy = f", or override it in policy.{_OVERRIDES}" if section == "megatron_cfg" else ""
                yield (
                    f"{name} is {value!r}, but the servers do not implement it, so their samples or logprobs could "
                    f"differ from what it asks for; turn it off{remedy}"
                )
            elif isinstance(meaning, tuple) and value not in (None, *meaning):
                yield f"{name} is {value!r}, but the servers implement only {meaning[0]!r}; set that, or remove it"
