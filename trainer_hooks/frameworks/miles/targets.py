"""The functions of Miles v0.2.1 that we wrap, replace or override. Its own hooks are in `hooks.py`."""

from __future__ import annotations

from trainer_hooks.frameworks.seam.targets import Feature, Target, Targets

_ROLLOUTS, _CELLS = Feature.ROLLOUTS, Feature.CELLS
_LEAN, _EXACT = Feature.LEAN_STEPS, Feature.ON_POLICY

_ACTOR = "miles.backends.megatron_utils.actor"
_MODEL = "miles.backends.megatron_utils.model"
_COMMANDS = "miles.utils.external_utils.command_utils"
_PLACEMENT = "miles.ray.placement_group"
_MANAGER = "miles.utils.workers.ray_worker_manager"
_CONVERSION = "miles.ray.rollout.train_data_conversion"
_LOGS = "miles.backends.training_utils.metrics.log_utils"


class MilesTargets(Targets):
    """The table of Miles."""

    parse_args = Target("miles.utils.arguments", "parse_args")
    validate_args = Target("miles.utils.arguments", "miles_validate_args")
    may_omit_zeros = Target("miles.utils.arguments", "_zero_advantage_has_no_gradient(args)", _LEAN)
    may_omit_masked = Target("miles.utils.arguments", "_sample_without_loss_has_no_gradient(args)", _LEAN)
    old_logprob_needs = tuple(
        Target("miles.utils.arguments", f"_compute_{name}_blockers(args)", _LEAN)
        for name in ("unrequested_skip", "skip_actor_forward_only")
    )
    load_function = Target("miles.utils.function_registry", "load_function")
    submit_job = Target(f"{_COMMANDS}.ray_backend.backend", "RayCommandBackend._execute_train_inner")
    model_options = Target(f"{_COMMANDS}.ray_backend.backend", "shell_safe_model_args")
    remote_commands = (
        Target(f"{_COMMANDS}.base_backend", "BaseCommandBackend.exec_command_multi_node"),
        Target(f"{_COMMANDS}.ray_backend.backend", "start_mooncake_master"),
    )

    placement_group = Target(_PLACEMENT, "placement_group", _CELLS)
    start_workers = Target("miles.utils.orchestration_utils", "launch_worker_manager", _ROLLOUTS, _CELLS)
    inference_handle = Target(_PLACEMENT, "create_inference_controller_handle", _ROLLOUTS, _CELLS)
    executor_handle = Target(_PLACEMENT, "create_rollout_executor_handle", _CELLS)
    trainer_handle = Target(_PLACEMENT, "create_trainer_controller_handle(trainer_id)", _CELLS)
    manager_methods = tuple(
        Target(_MANAGER, f"RayWorkerManager.{name}", _ROLLOUTS, _CELLS)
        for name in ("get_handle", "get_cell_infos", "get_worker_infos", "get_actor_handle", "stop_cells")
    )
    create_worker = Target(_MANAGER, "RayWorkerRuntime._create_actor(launch)", _CELLS)
    create_engines = Target("miles.ray.specs.inference", "InferenceEngineSpec.create", _ROLLOUTS)
    create_routers = Target("miles.ray.specs.inference", "RouterSpec.create", _ROLLOUTS, _CELLS)
    create_sessions = Target("miles.ray.specs.inference", "SessionServerSpec.create", _ROLLOUTS, _CELLS)
    create_inference_controller = Target("miles.ray.specs.inference", "InferenceControllerSpec.create", _ROLLOUTS)
    create_ranks = Target("miles.ray.specs.train", "TrainerSpec.create", _CELLS)
    create_controller = Target("miles.ray.specs.train", "TrainerControllerSpec.create", _CELLS)
    create_executor = Target("miles.ray.specs.rollout", "RolloutExecutorSpec.create", _CELLS)
    save_position = Target("miles.ray.rollout.rollout_executor", "RolloutExecutor.save(rollout_id)", _CELLS)
    convert_samples = Target("miles.ray.rollout.rollout_executor", "convert_samples_to_train_data", _CELLS)
    load_position = Target("miles.ray.rollout.rollout_executor", "RolloutExecutor._load_data_source(directory)", _CELLS)
    read_rows = Target("miles.utils.data", "read_file(path)", _CELLS)
    kill_rank = Target("miles.ray.train.cell", "_kill_worker(handle)", _CELLS)
    call_worker = Target(_MANAGER, "_RayWorkerProcess.call_without_result", Feature.ADMIN_TOKEN)
    fail_trainer = Target("miles.ray.train.group", "TrainerController._make_all_cells_failed_error(cause)", _CELLS)

    actor_methods = tuple(
        Target(_ACTOR, f"MegatronTrainRayActor.{name}", _CELLS)
        for name in (
            *("init", "train", "save_model(rollout_id, force_sync)", "sleep", "wake_up"),
            *("_awake_for_collectives", "_update_receiver_weights", "_load_auxiliary_checkpoints"),
        )
    )
    save = Target(_ACTOR, "save(model)", _CELLS, Feature.CHECKED_SAVES)
    setup_model = Target(_MODEL, "setup_model_and_optimizer(args, role)", _EXACT, Feature.ROPE_SCALING)
    load_checkpoint = Target(_MODEL, "load_checkpoint", _CELLS)
    save_checkpoint = Target(_MODEL, "save_checkpoint", _CELLS)
    export_model = Target(_ACTOR, "save_hf_model(args, rollout_id, path, raise_on_error)", Feature.STAGED_EXPORTS)
    save_adapter = Target(_MODEL, "save_single_lora(args, iteration)", _CELLS)
    load_adapter = Target(_MODEL, "restore_single_lora(args, adapter_no_load_optim)", _CELLS)
    #: Megatron's own options lack those of Miles, and ours.
    get_args = Target(f"{__package__}.hooks", "options_of_rank", _CELLS)
    log = Target("miles.utils.tracking_utils.tracking", "log(args, metrics, step_key)", _CELLS)
    train_actor = Target(_ACTOR, "MegatronTrainRayActor._train_actor(rollout_id, rollout_data)", _LEAN)
    switch_model = Target(_ACTOR, "MegatronTrainRayActor._switch_model(target_tag)", _CELLS, _LEAN)
    compute_log_prob = Target(_ACTOR, "MegatronTrainRayActor._compute_log_prob(store_prefix)", _LEAN)
    forward_only = Target(_ACTOR, "forward_only(data_iterator)", _CELLS, _EXACT)
    train = Target(_ACTOR, "train(model, data_iterator)")
    train_one_step = Target(
        _MODEL, "train_one_step(rollout_id, step_id, data_iterator, num_microbatches)", _CELLS, _LEAN, _EXACT
    )
    loss_function = Target(_MODEL, "loss_function(args, batch, logits)", _CELLS, _EXACT)
    get_log_probs = Target(
        _ACTOR, "get_log_probs_and_entropy(logits, args, unconcat_tokens, total_lengths, response_lengths)", _EXACT
    )
    get_responses = Target("miles.backends.training_utils.loss.hub.logit_processors", "get_responses", _EXACT)

    # Our cells
    all_specs = Target("miles.ray.specs.entrypoint", "_compute_all_specs", _CELLS)
    create_placements = Target(_PLACEMENT, "create_placement_groups", _CELLS)
    split_batch = Target("miles.ray.rollout.rollout_executor", "split_train_data_by_dp(args, data)", _CELLS)
    package_shards = Target(_CONVERSION, "_package_shards(args, data, partitions)", _CELLS)
    read_shard = Target("miles.backends.training_utils.data.rollout", "process_rollout_data(dp_rank)", _CELLS)
    new_process_group = Target("miles.utils.distributed_utils", "_new_process_group_helper", _CELLS)
    finalize_model_grads = Target(_MODEL, "finalize_model_grads", _CELLS)
    compute_advantages = Target(_ACTOR, "compute_advantages_and_returns", _CELLS)
    reinforce_returns = Target(
        "miles.backends.training_utils.loss.hub.advantages", "get_reinforce_plus_plus_returns(loss_masks)", _CELLS
    )
    named_weights = Target(_ACTOR, "named_params_and_buffers", _CELLS)
    load_other_checkpoint = Target(_ACTOR, "load_checkpoint", _CELLS)
    backups = Target(_ACTOR, "TensorBackuper.create", _CELLS)
    log_rollout_data = Target(_ACTOR, "log_rollout_data(rollout_id, args, rollout_data)", _CELLS)
    gather_log_data = Target(_LOGS, "gather_log_data", _CELLS)
    metric_groups = Target(_LOGS, "MultiPGUtil", _CELLS)
    whitening_group = Target("miles.utils.distributed_utils", "GeneralPGUtil", _CELLS)
    colocated_protocol = Target(
        "miles.backends.training_utils.weight_update.protocol_registry", "_COLOCATED_PROTOCOL_PATH", _CELLS
    )
