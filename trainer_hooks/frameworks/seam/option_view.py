"""The read-only view through which shared code reads a run's options.

An option that a release has moved or removed must not read as "off", which could turn off a refusal or train other weights.
So a name raises an error unless the framework has it, or the adapter declares what its absence implies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.seam.adapter import adapter


class UnknownOption(ConfigError):
    """The framework lacks options that we read, and its adapter does not say what that implies."""

    @classmethod
    def of(cls, *names: str) -> UnknownOption:
        problem = f"this {adapter().package} lacks these options, on which the plugin relies: {', '.join(names)}"
        remedy = "If it has no such feature, set each to null in a --custom-config-path file"
        return cls([f"{problem}. {remedy}. Otherwise, use {adapter().release}"])


class Options:
    """The options that shared code reads by name. mypy rejects any other, and the launcher looks each of these up."""

    # The framework's, with those of its Megatron, SGLang and router
    actor_num_gpus_per_node: Any
    actor_num_nodes: Any
    advantage_estimator: Any
    async_save: Any
    balance_by_flops: Any
    buffer_filter_path: Any
    calculate_per_token_loss: Any
    check_for_nan_in_loss_and_grad: Any
    ci_inject_rollout_data_path: Any
    ci_test: Any
    ckpt_format: Any
    ckpt_step: Any
    colocate: Any
    colocate_memory_peak_device: Any
    compute_advantages_and_returns: Any
    context_parallel_size: Any
    cuda_graph_impl: Any
    custom_advantage_function_path: Any
    custom_config_path: Any
    custom_convert_samples_to_train_data_path: Any
    custom_eval_rollout_log_function_path: Any
    custom_generate_function_path: Any
    custom_megatron_init_path: Any
    custom_model_provider_path: Any
    custom_rm_path: Any
    custom_rollout_log_function_path: Any
    custom_tis_function_path: Any
    data_pad_size_multiplier: Any
    data_parallel_size: Any
    data_source_path: Any
    debug_rollout_only: Any
    debug_skip_weight_update: Any
    debug_train_only: Any
    deterministic_mode: Any
    distributed_backend: Any
    distributed_timeout_minutes: Any
    dump_details: Any
    dynamic_sampling_filter_path: Any
    enable_mtp_training: Any
    eval_datasets: Any
    eval_interval: Any
    eval_num_gpus: Any
    eval_uses_snapshots: Any
    expert_model_parallel_size: Any
    expert_tensor_parallel_size: Any
    finetune: Any
    fp16: Any
    fp8: Any
    fp8_recipe: Any
    ft_components: Any
    fully_async: Any
    get_mismatch_metrics: Any
    global_batch_size: Any
    hf_checkpoint: Any
    indep_dp: Any
    input_key: Any
    keep_old_actor: Any
    kl_coef: Any
    kl_loss_coef: Any
    load: Any
    load_debug_rollout_data: Any
    log_multi_turn: Any
    lora_adapter_path: Any
    lora_alpha: Any
    lora_rank: Any
    lora_type: Any
    loss_type: Any
    max_seq_len: Any
    max_tokens_per_gpu: Any
    max_weight_staleness: Any
    megatron_config: Any
    megatron_config_path: Any
    megatron_to_hf_mode: Any
    micro_batch_size: Any
    moe_router_bias_update_rate: Any
    moe_router_load_balancing_type: Any
    mtp_num_layers: Any
    multi_lora: Any
    multimodal_keys: Any
    n_samples_per_prompt: Any
    no_load_optim: Any
    no_save_optim: Any
    no_save_rng: Any
    normalize_advantages: Any
    num_critic_only_steps: Any
    num_epoch: Any
    num_gpus_per_node: Any
    num_rollout: Any
    num_steps_per_rollout: Any
    offload_rollout: Any
    offload_train: Any
    offload_train_retain_host_backup: Any
    offload_train_target: Any
    opd_top_k_strategy: Any
    opd_topk_per_position: Any
    optimizer: Any
    optimizer_cpu_offload: Any
    over_sampling_batch_size: Any
    params_dtype: Any
    partial_rollout: Any
    pipeline_model_parallel_size: Any
    prefill_num_servers: Any
    prompt_data: Any
    qk_clip: Any
    recompute_granularity: Any
    recompute_method: Any
    ref_ckpt_step: Any
    ref_load: Any
    ref_update_interval: Any
    reset_optimizer_states: Any
    reward_key: Any
    rm_type: Any
    rm_url: Any
    rollout_all_samples_process_path: Any
    rollout_batch_size: Any
    rollout_data_postprocess_path: Any
    rollout_external: Any
    rollout_external_engine_addrs: Any
    rollout_function_path: Any
    rollout_global_dataset: Any
    rollout_max_response_len: Any
    rollout_num_gpus: Any
    rollout_num_gpus_per_engine: Any
    rollout_sample_filter_path: Any
    rollout_seed: Any
    rollout_shuffle: Any
    rollout_submission_granularity: Any
    rollout_temperature: Any
    rollout_top_k: Any
    router: Any
    router_retry_max_backoff_ms: Any
    router_retry_max_retries: Any
    save: Any
    save_debug_rollout_data: Any
    save_debug_train_data: Any
    save_hf: Any
    save_interval: Any
    save_retain_interval: Any
    save_trigger_sentinel: Any
    sglang_admin_api_key: Any
    sglang_api_key: Any
    sglang_config: Any
    sglang_context_length: Any
    sglang_enable_deterministic_inference: Any
    sglang_enable_dp_attention: Any
    sglang_mem_fraction_static: Any
    sglang_pp_size: Any
    sglang_router_ip: Any
    sglang_router_port: Any
    sglang_speculative_algorithm: Any
    sglang_watchdog_timeout: Any
    skip_actor_forward_only: Any
    spec: Any
    start_rollout_id: Any
    tensor_model_parallel_size: Any
    tis_clip: Any
    tis_clip_low: Any
    tool_key: Any
    train_backend: Any
    train_env_vars: Any
    train_gc_freeze: Any
    true_on_policy_mode: Any
    update_weight_start_version: Any
    update_weight_transport: Any
    use_checkpoint_opt_param_scheduler: Any
    use_critic: Any
    use_dynamic_batch_size: Any
    use_dynamic_global_batch_size: Any
    use_fault_tolerance: Any
    use_kl_loss: Any
    use_opd: Any
    use_precision_aware_optimizer: Any
    use_rollout_indexer_replay: Any
    use_rollout_logprobs: Any
    use_rope_scaling: Any
    use_session_server: Any
    use_tis: Any
    use_wandb: Any
    virtual_pipeline_model_parallel_size: Any
    wandb_always_use_train_step: Any
    wandb_mode: Any
    wandb_run_id: Any
    world_size: Any
    zero_advantage_has_no_gradient: Any

    # Ours
    cell_save_timeout: Any
    deterministic: Any
    dry_run: Any
    lean_steps: Any
    max_rollouts_ahead: Any
    no_rollout_drafts: Any
    no_warm_spares: Any
    num_trainer_cells: Any
    on_data_change: Any
    output_dir: Any
    recovery_save_interval: Any
    recovery_timeout: Any
    rollout_backend: Any
    rollout_drafts: Any
    rollout_http_token: Any
    rollout_kv_cache_gb: Any
    rollout_manager_timeout: Any
    rollout_pipeline_model_parallel_size: Any
    rollout_python: Any
    rollout_request_timeout: Any
    rollout_silence_timeout: Any
    rollout_tensor_model_parallel_size: Any
    run_dir: Any
    scratch_dir: Any
    skip_zero_advantages: Any
    stop_by: Any
    true_on_policy: Any

    def __init__(self, args: object) -> None:
        object.__setattr__(self, "_args", args)

    def __getitem__(self, name: str) -> Any:
        """Return the option whose name is computed."""
        args = vars(self)["_args"]
        try:
            return getattr(args, name)
        except AttributeError:
            pass
        try:
            return adapter().absent_option(args, name)
        except KeyError:
            raise UnknownOption.of(name) from None

    def __contains__(self, name: str) -> bool:
        try:
            self[name]
        except UnknownOption:
            return False
        return True

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(name)
            return self[name]

        def __setattr__(self, name: str, value: object) -> None:
            raise AttributeError(f"the view of the options is read-only; set {name} on the framework's options")


def view(args: object) -> Options:
    """Return the view of the framework's `args`. It shows their later changes too."""
    return Options(args)


def as_flag(name: str) -> str:
    """Return the flag that sets an attribute of `args`."""
    return "--" + name.replace("_", "-")


def require_options(args: object) -> None:
    """Raise UnknownOption for the options that an actor would miss only after the GPUs are reserved."""
    if unknown := [name for name in Options.__annotations__ if name not in view(args)]:
        raise UnknownOption.of(*unknown)
