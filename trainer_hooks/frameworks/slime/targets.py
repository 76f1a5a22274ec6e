"""The functions of slime v0.4.0 and its main that we wrap, replace or override."""

from __future__ import annotations

from trainer_hooks.frameworks.seam.targets import Feature, Target, Targets

ROLLOUTS, CELLS, AHEAD = Feature.ROLLOUTS, Feature.CELLS, Feature.AHEAD
LEAN, EXACT, LOW_MEMORY = Feature.LEAN_STEPS, Feature.ON_POLICY, Feature.LOW_MEMORY

_ACTOR = "slime.backends.megatron_utils.actor"
_ROLLOUT = "slime.ray.rollout"
_MODEL = "slime.backends.megatron_utils.model"
_LOSS = "slime.backends.megatron_utils.loss"
_BROADCASTING = "slime.backends.megatron_utils.update_weight.update_weight_from_distributed"
_COLOCATED = "slime.backends.megatron_utils.update_weight.update_weight_from_tensor"
_ENGINE = "slime.backends.sglang_utils.sglang_engine"
_ENGINE_GROUP = "slime.backends.sglang_utils.engine_group"
_BATCHES = "slime.data.batch_builder"
_METRICS = "slime.observability.train_metric_utils"
_PLACEMENT = "slime.ray.placement_group"
_SERVING = "slime.ray.serving"
_GENERATION = "slime.rollout.sglang_rollout"
_CONNECT = "connect_rollout_engines_from_distributed(args, group_name, rollout_engines)"


class SlimeTargets(Targets):
    """The table of slime v0.4.0 and its main."""

    parse_args = Target("slime.utils.arguments", "parse_args")
    validate_args = Target("slime.utils.arguments", "slime_validate_args")
    role_options = Target("slime.utils.arguments", "parse_megatron_role_args(role)")
    load_function = Target("slime.utils.misc", "load_function")
    exec_command = Target("slime.utils.external_utils.command_utils", "exec_command")

    placement_group = Target(_PLACEMENT, "placement_group", CELLS)
    complete_start = Target(_PLACEMENT, "create_training_models", Feature.START_CHECK)
    allocate_train_group = Target(_PLACEMENT, "allocate_train_group(args, role)")
    train_group = Target(_PLACEMENT, "RayTrainGroup", CELLS)
    build_train_group = Target("slime.ray.actor_group", "RayTrainGroup.__init__(actor_cls)", CELLS)
    start_train_actors = Target("slime.ray.actor_group", "RayTrainGroup.create", CELLS)
    reload_from_disk = Target("slime.ray.actor_group", "RayTrainGroup._reload_rollout_weights_from_disk")

    manager = Target(_ROLLOUT, "RolloutManager", ROLLOUTS, CELLS)
    get_rollout_data = Target(_ROLLOUT, "RolloutManager._get_rollout_data", CELLS)
    manager_methods = tuple(
        Target(_ROLLOUT, f"RolloutManager.{name}", CELLS)
        for name in ("generate", "eval", "offload", "onload", "onload_weights", "onload_kv")
    )
    normalize_rewards = Target(_BATCHES, "BatchBuilder._post_process_rewards(samples)")
    split_batch = Target(_BATCHES, "BatchBuilder.split_by_dp", CELLS)
    build_dp_schedule = Target(_BATCHES, "build_dp_schedule(total_lengths, global_batch_size, rollout_indices)", CELLS)
    tensorize = Target(_BATCHES, "tensorize_rollout_data_for_training", CELLS)
    start_engines = Target(_ENGINE_GROUP, "ServerGroup.start_engines(port_cursors)", ROLLOUTS, CELLS)
    engine_layouts = Target(_ENGINE_GROUP, "RolloutServer.engine_parallel_configs", CELLS)
    abort_server = Target("slime.backends.sglang_utils.server_control", "abort_server_until_idle(url)", ROLLOUTS, CELLS)
    generate_rollout = Target(_GENERATION, "generate_rollout", AHEAD)
    post = Target(_GENERATION, "post", ROLLOUTS, AHEAD)
    generate = Target(_GENERATION, "generate(args, sample, sampling_params)", ROLLOUTS, AHEAD)
    generate_streaming = Target("slime.rollout.sglang_streaming_rollout", "generate_streaming", ROLLOUTS)
    rollout_helpers = tuple(
        Target(_GENERATION, name, AHEAD)
        for name in (
            *("generate_and_rm_group", "GenerateState", "get", "run", "call_dynamic_filter"),
            *("load_function", "MetricGatherer", "RolloutFnTrainOutput"),
        )
    )

    find_engine_ports = Target(
        _ENGINE, "SGLangEngine._get_current_node_ip_and_free_port(start_port, consecutive)", ROLLOUTS
    )
    init_engine = Target(_ENGINE, "SGLangEngine.init", ROLLOUTS)
    engine_url = Target(_ENGINE, "SGLangEngine.get_url", ROLLOUTS, CELLS)
    server_args = Target(_ENGINE, "ServerArgs", ROLLOUTS)
    launch_server = Target(_ENGINE, "launch_server_process", ROLLOUTS)

    find_rendezvous_port = Target(
        "slime.ray.train_actor", "TrainRayActor._get_current_node_ip_and_free_port(start_port)", CELLS
    )
    actor_methods = tuple(
        Target(_ACTOR, f"MegatronTrainRayActor.{name}", CELLS)
        for name in ("init", "train", "save_model", "update_weights", "sleep", "wake_up", "_get_rollout_data")
    )
    setup_model = Target(_MODEL, "setup_model_and_optimizer(args, role)", EXACT, LOW_MEMORY, Feature.ROPE_SCALING)
    load_checkpoint = Target(_MODEL, "load_checkpoint", CELLS)
    load_other_checkpoint = Target(_ACTOR, "load_checkpoint", CELLS)
    save = Target(_ACTOR, "save(model)", CELLS, Feature.CHECKED_SAVES)
    save_checkpoint = Target(_MODEL, "save_checkpoint", CELLS)
    export_model = Target(_ACTOR, "save_hf_model_to_path(args, output_dir)", Feature.STAGED_EXPORTS)
    get_args = Target(_MODEL, "get_args", CELLS)
    named_weights = Target(_ACTOR, "named_params_and_buffers", CELLS)
    backups = Target(_ACTOR, "TensorBackuper", CELLS)
    process_rollout_data = Target(_ACTOR, "process_rollout_data(rollout_data_ref, dp_rank)", CELLS)
    train_actor = Target(_ACTOR, "MegatronTrainRayActor.train_actor(rollout_id, rollout_data)", LEAN)
    switch_model = Target(_ACTOR, "MegatronTrainRayActor._switch_model(target_tag)", CELLS, LEAN)
    compute_log_prob = Target(_ACTOR, "MegatronTrainRayActor.compute_log_prob(store_prefix)", CELLS, LEAN)
    forward_only = Target(_ACTOR, "forward_only(model, data_iterator)", CELLS, EXACT)
    train = Target(_ACTOR, "train(model, data_iterator)")
    train_one_step = Target(
        _MODEL, "train_one_step(rollout_id, step_id, data_iterator, num_microbatches)", CELLS, LEAN, EXACT
    )
    loss_function = Target(_MODEL, "loss_function(args, batch, logits)", CELLS, EXACT, LOW_MEMORY)
    finalize_model_grads = Target(_MODEL, "finalize_model_grads|megatron_finalize_model_grads", CELLS)
    compute_advantages = Target(_ACTOR, "compute_advantages_and_returns", CELLS)
    reinforce_returns = Target(_LOSS, "get_reinforce_plus_plus_returns(loss_masks)", CELLS)
    get_log_probs = Target(
        _ACTOR,
        "get_log_probs_and_entropy(logits, args, unconcat_tokens, total_lengths, response_lengths)",
        *(EXACT, LOW_MEMORY),
    )
    get_responses = Target(_LOSS, "get_responses", EXACT, LOW_MEMORY)
    softmax = Target(_LOSS, "calculate_log_probs_and_entropy", LOW_MEMORY)
    log_rollout_data = Target(_METRICS, "log_rollout_data(rollout_id, args, rollout_data)", CELLS)
    metric_contribution = Target(_METRICS, "rollout_log_metric_contribution(dp_size)", CELLS)
    reduce_metrics = Target(_METRICS, "gather_and_reduce_log_dict", CELLS)
    log = Target("slime.observability.logging_utils", "log", CELLS)
    new_process_group = Target("slime.utils.distributed_utils", "_new_process_group_helper", CELLS)
    connect_engines = Target(_BROADCASTING, _CONNECT, CELLS)
    broadcast_weights = Target(_BROADCASTING, "update_weights_from_distributed", CELLS)
    connect_remote_engines = Target(_COLOCATED, _CONNECT, CELLS)
    broadcast_to_remote_engines = Target(_COLOCATED, "update_weights_from_distributed", CELLS)
    send_to_colocated_engine = Target(_COLOCATED, "_send_to_colocated_engine(ipc_engine, ipc_gather_group)", CELLS)
    repack_weights = Target(_COLOCATED, "post_process_weights(rollout_engines)", CELLS)

    centering_terms = Target(_LOSS, "get_score_centering_terms(args, batch, logits)", LOW_MEMORY)
    top_logprobs = Target(_LOSS, "calculate_topk_log_probs(logits, token_ids)", LOW_MEMORY)

    serving_cluster = Target(_SERVING, "ServingCluster", ROLLOUTS)
    cluster_methods = tuple(
        Target(_SERVING, f"ServingCluster.{name}", ROLLOUTS)
        for name in ("attach_training(args)", "recover_updatable_engines", "_updatable_server", "dispose")
    )
    session_name = Target("slime.ray.training_recovery", "training_session_name(args)", ROLLOUTS)
    attach_manager = Target(_PLACEMENT, "_attach_rollout_manager", CELLS)
    create_placement_groups = Target(_PLACEMENT, "create_placement_groups", CELLS)
    placement_layout = Target(_PLACEMENT, "_get_placement_group_layout", CELLS)
    reserve_gpus = Target(_PLACEMENT, "_create_placement_group", CELLS)
    close_startup = Target(_PLACEMENT, "RolloutStartup.close(failed)", CELLS)
    recovery_enabled = Target("slime.ray.training_recovery", "training_recovery_enabled", CELLS)
    group_recovery_enabled = Target("slime.ray.actor_group", "training_recovery_enabled", CELLS)
    save_position = Target(_ROLLOUT, "RolloutManager.save(rollout_id)", CELLS)
    asks_for_versions = Target(_ROLLOUT, "fully_async_metrics_enabled", CELLS)
    live_servers = Target(_GENERATION, "get_live_router_workers(router_url)", CELLS)
    read_rows = Target("slime.utils.data", "read_file(path)", CELLS)
    source_state = Target("slime.data.data_source", "RolloutDataSource.state_dict", Feature.OPEN_SAMPLES, AHEAD)
    generate_async_group = Target("slime.rollout.fully_async_rollout", "generate_and_rm_group(args, group)")
    discard_group = Target("slime.rollout.fully_async_rollout", "discard_rollout_group(group)", Feature.OPEN_SAMPLES)
