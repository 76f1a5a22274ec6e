"""The functions of Miles v0.1.0 that we wrap, replace or override."""

from __future__ import annotations

from trainer_hooks.frameworks.targets import Feature, Target, Targets

_ROLLOUTS, _CELLS, _AHEAD = Feature.ROLLOUTS, Feature.CELLS, Feature.AHEAD
_LEAN, _EXACT, _LOW_MEMORY = Feature.LEAN_STEPS, Feature.ON_POLICY, Feature.LOW_MEMORY

_ACTOR = "miles.backends.megatron_utils.actor"
_MODEL = "miles.backends.megatron_utils.model"
_BROADCASTING = "miles.backends.megatron_utils.update_weight.update_weight_from_distributed.broadcast"
_COLOCATED = "miles.backends.megatron_utils.update_weight.update_weight_from_tensor"
_ENGINE = "miles.backends.sglang_utils.sglang_engine"
_LOGITS = "miles.backends.training_utils.loss_hub.logit_processors"
_LOGS = "miles.backends.training_utils.log_utils"
_PLACEMENT = "miles.ray.placement_group"
_GENERATION = "miles.rollout.sglang_rollout"
_CONNECT = "connect_rollout_engines_from_distributed(args, group_name, rollout_engines)"


class ManagerTargets(Targets):
    """The table of a Miles whose `RolloutManager` owns the engines."""

    parse_args = Target("miles.utils.arguments", "parse_args")
    validate_args = Target("miles.utils.arguments", "miles_validate_args")
    validate_single_pass = Target("miles.utils.arguments", "validate_skip_actor_forward_only")
    load_function = Target("miles.utils.misc", "load_function")
    exec_command = Target("miles.utils.external_utils.command_utils", "exec_command_cpu")
    resolve_sglang_config = Target("miles.ray.rollout.rollout_server", "_resolve_sglang_config", _ROLLOUTS)

    placement_group = Target(_PLACEMENT, "placement_group", _CELLS)
    complete_start = Target(_PLACEMENT, "create_training_models", Feature.START_CHECK)
    allocate_train_group = Target(_PLACEMENT, "allocate_train_group(args, num_nodes, num_gpus_per_node, pg)", _CELLS)
    allocate_actors = Target("miles.ray.train.actor_factory", "allocate_gpus_for_actor", _CELLS)

    manager = Target(_PLACEMENT, "RolloutManager", _ROLLOUTS, _CELLS)
    get_rollout_data = Target(_PLACEMENT, "RolloutManager._get_rollout_data", _CELLS)
    recover_engines = Target(_PLACEMENT, "RolloutManager.recover_updatable_engines", _ROLLOUTS)
    manager_methods = tuple(
        Target(_PLACEMENT, f"RolloutManager.{name}", _CELLS)
        for name in ("generate", "eval", "offload", "onload", "onload_weights", "onload_kv", "_get_updatable_server")
    )
    check_engine = Target("miles.utils.health_monitor", "RolloutHealthMonitor._check_engine_health", _ROLLOUTS)
    engine_class = Target("miles.ray.rollout.server_group", "SGLangEngine", _ROLLOUTS)
    #: What `store.py` calls and patches to store a batch by its samples.
    batch_functions = (
        Target("miles.ray.rollout.train_data_conversion", "_package_shards", _CELLS),
        Target("miles.ray.rollout.train_data_conversion", "split_train_data_by_dp_scheduled_raw", _CELLS),
        Target("miles.backends.training_utils.data", "process_rollout_data(args, rollout_data_ref, dp_rank)", _CELLS),
        Target("miles.utils.object_store", "RayObjectStore.put(value, value_spec)", _CELLS),
    )
    generate_rollout = Target(_GENERATION, "generate_rollout", _AHEAD)
    post = Target(_GENERATION, "post", _AHEAD)
    rollout_helpers = tuple(
        Target(_GENERATION, name, _AHEAD)
        for name in (
            *("generate", "generate_and_rm_group", "GenerateState", "get", "run", "call_dynamic_filter"),
            *("load_function", "MetricGatherer", "RolloutFnTrainOutput"),
        )
    )

    find_engine_ports = Target(
        _ENGINE, "SGLangEngine._get_current_node_ip_and_free_port(start_port, consecutive)", _ROLLOUTS
    )
    init_engine = Target(_ENGINE, "SGLangEngine.init", _ROLLOUTS)
    server_args = Target(_ENGINE, "ServerArgs", _ROLLOUTS)
    launch_server = Target(_ENGINE, "launch_server_process", _ROLLOUTS)

    find_rendezvous_port = Target(
        "miles.ray.train_actor", "TrainRayActor._get_current_node_ip_and_free_port(start_port)", _CELLS
    )
    actor_methods = tuple(
        Target(_ACTOR, f"MegatronTrainRayActor.{name}", _CELLS)
        for name in ("init", "train", "save_model", "update_weights", "sleep", "wake_up")
    )
    setup_model = Target(_MODEL, "setup_model_and_optimizer(args, role)", _EXACT, _LOW_MEMORY, Feature.ROPE_SCALING)
    load_checkpoint = Target(_MODEL, "load_checkpoint", _CELLS)
    load_other_checkpoint = Target(_ACTOR, "load_checkpoint", _CELLS)
    save = Target(_ACTOR, "save(model)", _CELLS, Feature.CHECKED_SAVES)
    save_checkpoint = Target(_MODEL, "save_checkpoint", _CELLS)
    get_args = Target(_MODEL, "get_args", _CELLS)
    named_weights = Target(_ACTOR, "named_params_and_buffers", _CELLS)
    backups = Target(_ACTOR, "TensorBackuper.create", _CELLS)
    get_shard = Target(_ACTOR, "get_rollout_data", _CELLS)
    get_data_iterator = Target(_ACTOR, "get_data_iterator", _LEAN)
    train_actor = Target(_ACTOR, "MegatronTrainRayActor.train_actor(rollout_id, rollout_data)", _LEAN)
    switch_model = Target(_ACTOR, "MegatronTrainRayActor._switch_model(target_tag)", _CELLS, _LEAN)
    compute_log_prob = Target(_ACTOR, "MegatronTrainRayActor.compute_log_prob(store_prefix)", _LEAN)
    forward_only = Target(_ACTOR, "forward_only(model, data_iterator)", _CELLS, _EXACT)
    train = Target(_ACTOR, "train(model, data_iterator)")
    train_one_step = Target(
        _MODEL, "train_one_step(rollout_id, step_id, data_iterator, num_microbatches)", _CELLS, _LEAN, _EXACT
    )
    loss_function = Target(_MODEL, "loss_function(args, batch, logits)", _CELLS, _EXACT, _LOW_MEMORY)
    finalize_model_grads = Target(_MODEL, "finalize_model_grads", _CELLS)
    compute_advantages = Target(_ACTOR, "compute_advantages_and_returns", _CELLS)
    reinforce_returns = Target(
        "miles.backends.training_utils.loss_hub.advantages", "get_reinforce_plus_plus_returns(loss_masks)", _CELLS
    )
    get_log_probs = Target(
        _ACTOR,
        "get_log_probs_and_entropy(logits, args, unconcat_tokens, total_lengths, response_lengths)",
        *(_EXACT, _LOW_MEMORY),
    )
    get_responses = Target(_LOGITS, "get_responses", _EXACT, _LOW_MEMORY)
    softmax = Target(_LOGITS, "calculate_log_probs_and_entropy", _LOW_MEMORY)
    log_rollout_data = Target(_ACTOR, "log_rollout_data(rollout_id, args, rollout_data)", _CELLS)
    gather_log_data = Target(_LOGS, "gather_log_data", _CELLS)
    metric_groups = Target(_LOGS, "MultiPGUtil", _CELLS)
    whitening_group = Target("miles.utils.distributed_utils", "GeneralPGUtil", _CELLS)
    sends_adapter = Target("miles.utils.lora", "lora_rollout_enabled", _CELLS)
    log = Target("miles.utils.tracking_utils.tracking", "log", _CELLS)
    new_process_group = Target("miles.utils.distributed_utils", "_new_process_group_helper", _CELLS)
    connect_engines = Target(_BROADCASTING, _CONNECT, _CELLS)
    broadcast_weights = Target(_BROADCASTING, "update_weights_from_distributed", _CELLS)
    connect_remote_engines = Target(_COLOCATED, _CONNECT, _CELLS)
    broadcast_to_remote_engines = Target(_COLOCATED, "update_weights_from_distributed", _CELLS)
    send_to_colocated_engine = Target(_COLOCATED, "_send_to_colocated_engine(ipc_engine, ipc_gather_group)", _CELLS)
