"""The options of slime and Miles that name a path, by whether a run writes there. `scratch.py` applies these tables.

SGLang's options are listed without `sglang_`, because some versions also have them under other prefixes.
tests/hosts/launcher/test_scratch.py fails for a path option of a tested framework that is not here.
"""

from __future__ import annotations

import re
from pathlib import Path

_WRITTEN_UNDER_OWN_NAME = """
    block_data_path check_weight_update_replay_dir ckpt_convert_save ckpt_pg_tensors_cache_path config_logger_dir
    crash_dump_folder critic_save data_cache_path debug_tensor_dump_output_folder download_dir dumper_dir embedding_path
    eval_hf_dir export_metrics_to_file_dir flight_recorder_dump_path log_requests_target logits_save_dir
    lora_adapter_convert_save memory_snapshot_dir modelopt_checkpoint_save_path modelopt_export_path
    moe_routing_trace_path non_persistent_global_ckpt_dir non_persistent_local_ckpt_dir object_storage_cache_path
    offload_train_disk_dir ple_offload_dir result_rejected_tracker_filename rl_profile_dir rl_rollout_bank_dir
    rollout_data_dir router_log_dir save save_trigger_sentinel shared_media_dir spec_trace_dir tensorboard_dir
    tinker_checkpoint_root triton_autotune_record_path update_weight_disk_dir update_weight_local_checkpoint_dir
    wandb_save_dir
"""

#: Where each output goes in the scratch directory. `*` stands for the given path's fields, such as {rollout_id}. The
#: dumps use the layout of --dump-details, so their paths are the same with and without that option.
WRITTEN = {name: name for name in _WRITTEN_UNDER_OWN_NAME.split()} | {
    "ci_save_grad_norm": "ci_save_grad_norm_*.pt",
    "dump_details": ".",
    "output_dir": ".",
    "save_debug_event_data": "events",
    "save_debug_rollout_data": "rollout_data/*.pt",
    "save_debug_train_data": "train_data/*.pt",
    "save_debug_trajectory_data": "trajectory/*.jsonl",
    "save_hf": "save_hf/*",
    "wandb_dir": ".",
}

#: With --run-dir, these outputs go to its folder `dumps`.
DUMPS = """
    config_logger_dir crash_dump_folder debug_tensor_dump_output_folder dump_details dumper_dir export_metrics_to_file_dir
    flight_recorder_dump_path memory_snapshot_dir moe_routing_trace_path result_rejected_tracker_filename rl_profile_dir
    router_log_dir save_debug_event_data save_debug_rollout_data save_debug_train_data save_debug_trajectory_data
    spec_trace_dir tensorboard_dir wandb_dir wandb_save_dir
""".split()  # noqa: SIM905
#: These hold temporary copies of the weights on storage that the script has chosen. Each --run-dir gets a folder there.
STAGING = ("eval_hf_dir", "offload_train_disk_dir", "update_weight_disk_dir")

#: YAML files that set further options for a role or for a group of servers.
OVERRIDE_FILES = ("megatron_config_path", "sglang_config")

#: Options that a scratch run turns off: outputs that no option can move, and the deletion of an input. The trackers
#: read their directories from each process's environment. A session's ID would name the real run's servers.
TURNED_OFF = ("use_tensorboard", "use_mlflow", "delete_ckpt_after_loading", "rollout_session_id")

_FILES = """
    allowed_local_media_paths bert_load chat_template chat_template_path ci_fault_hooks_path ci_inject_rollout_data_path
    ci_load_grad_norm completion_template config critic_load cuda_graph_persistence_config custom_config_path
    data_args_path data_path debug_tensor_dump_input_file decrypted_config_file decrypted_draft_config_file
    deepep_config disaggregation_ib_device dllm_algorithm_config dump_param_to_param_group_map
    dumper_source_patcher_config_inference dumper_source_patcher_config_train env_report eval_config eval_prompt_data
    evidence_data_path flexkv_config_file heterogeneous_layers_config_path hf_checkpoint
    hicache_storage_backend_extra_config ict_load kt_weight_path langrl_env_config lmcache_config_file load
    load_debug_rollout_data load_forge_rollout_data logits_load_dir lora_adapter_path lora_paths megatron_config
    megatron_config_path merge_file metadata_path model_checksum modelopt_checkpoint_restore_path msprobe_dump_config
    nccl_communicator_config_path opd_teacher_load pdmux_config_path per_dataset_sequences_path per_split_data_args_path
    pretrained_checkpoint prompt_data python_executable quantization_param_path ref_load rl_quant_profile
    rollout_data_yaml_config rollout_python rollout_storage_declaration router_ca_cert_paths router_chat_template
    router_client_cert_path router_client_key_path router_mcp_config_path router_model_path router_oracle_wallet_path
    router_tls_cert_path router_tls_key_path router_tokenizer_path session_server_auth_token_file
    sft_mock_dataset_config_json speculative_adaptive_config speculative_draft_model_path
    speculative_dspark_confidence_sts_path speculative_dspark_sps_table_path speculative_ngram_external_corpus_path
    speculative_token_map ssl_ca_certs ssl_certfile ssl_keyfile te_precision_config_file test_data_path titles_data_path
    tokenizer_metadata tokenizer_model tokenizer_path tp_comm_overlap_cfg train_data_path triton_autotune_table_path
    uno_lora_path valid_data_path varlen_mock_dataset_config_json vocab_file watermark_config weight_cache_socket
    yaml_cfg
"""
_FUNCTIONS = """
    buffer_filter_path custom_advantage_function_path custom_agent_function_path custom_async_data_buffer_path
    custom_checkpointer_path custom_convert_samples_to_train_data_path custom_eval_rollout_log_function_path
    custom_generate_function_path custom_inference_engine_provider_path custom_loss_function_path
    custom_megatron_before_log_prob_hook_path custom_megatron_before_train_step_hook_path custom_megatron_init_path
    custom_megatron_post_save_hook_path custom_megatron_train_step_log_function_path custom_model_provider_path
    custom_pg_loss_reducer_function_path custom_pull_weights_pre_read_hook custom_reward_post_process_path
    custom_rm_path custom_rollout_log_function_path custom_tis_function_path custom_update_weight_post_write_path
    custom_weight_loader custom_weight_transfer_protocol_path data_source_path dynamic_sampling_filter_path
    eval_function_path fp4_quantizer_factory fp8_quantizer_factory multi_lora_backend_path multi_lora_http_server_path
    rollout_all_samples_process_path rollout_data_postprocess_path rollout_function_path rollout_sample_filter_path
    rollout_sample_hook_path session_message_matcher session_sample_picker_path session_sample_postprocessor_path
"""

#: Inputs: files, and the import paths of functions.
READ = frozenset((_FILES + _FUNCTIONS).split())


def listed_name(name: str) -> str:
    """Return an attribute's name without its `sglang_` prefix, as this module's tables of path options list it."""
    return name.rpartition("sglang_")[2]


def moved(name: str, path: str, directory: Path) -> str:
    """Return where an output that `WRITTEN` lists goes in `directory`."""
    fields = "_".join(dict.fromkeys(re.findall(r"\{[^{}]*\}", path)))
    return str(directory / WRITTEN[name].replace("*", fields or "latest"))
