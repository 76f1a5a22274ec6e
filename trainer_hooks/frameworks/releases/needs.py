"""What each feature needs of slime and Miles.

A feature lists only the parts without which it cannot work, whatever the other options are. So a tree that lacks one
would have failed, or ignored the feature. `tests/hosts/records/` has the wider list of all names that some option uses.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from trainer_hooks.frameworks.releases.source import Part


class Layout(enum.StrEnum):
    """A generation of a framework that has its own adapter. Forks and commits in between have one of these."""

    SLIME = "slime"
    SLIME_0_4 = "slime-0.4"
    MILES_0_1 = "miles-0.1"
    #: Miles v0.1.1 and v0.1.2, which have a worker manager.
    MILES_0_1_1 = "miles-0.1.1"
    MILES_0_2 = "miles-0.2"


class Feature(enum.StrEnum):
    """What the launcher can add to a run. Where a user asks for a feature, its value is that option."""

    ROLLOUTS = "--rollout-backend megatron"
    CELLS = "--num-trainer-cells"
    LEAN_STEPS = "--lean-steps"
    ON_POLICY = "--true-on-policy"
    LOW_MEMORY = "--low-memory-logprobs"
    AHEAD = "--max-rollouts-ahead"
    INIT_HOOKS = "hooks in the train actors"
    DUMP_SETTINGS = "the settings in a rollout's dump"
    OPEN_SAMPLES = "open samples in checkpoints"
    START_CHECK = "the driver's check of what has started"


#: The parts that a feature needs, or else why no tree of that layout can have the feature.
type Needs = tuple[Part, ...] | str


def _parts(module: str, *entries: str) -> tuple[Part, ...]:
    """Return a part for each entry, such as "Class.method|Class.older_name(parameter, other)"."""
    split = (entry.removesuffix(")").partition("(") for entry in entries)
    return tuple(
        Part(module, tuple(names.split("|")), tuple(given.replace(",", " ").split())) for names, _, given in split
    )


def _flags(*flags: str) -> tuple[Part, ...]:
    return _parts("", *flags)


def _actor_methods(*entries: str) -> tuple[Part, ...]:
    owner = "MegatronTrainRayActor."
    return _parts(_ACTOR, *(owner + entry.replace("|", f"|{owner}") for entry in entries))


_ACTOR, _MODEL = "backends.megatron_utils.actor", "backends.megatron_utils.model"
_ENGINE, _PLACEMENT = "backends.sglang_utils.sglang_engine", "ray.placement_group"

_ENGINE_ACTOR = _parts(
    _ENGINE,
    *("launch_server_process", "ServerArgs", "SGLangEngine.init"),
    "SGLangEngine._get_current_node_ip_and_free_port(start_port, consecutive)",
)
_SLIME_ROLLOUTS = (*_parts("ray.rollout", "RolloutManager"), *_ENGINE_ACTOR, *_parts(_ENGINE, "SGLangEngine.get_url"))
_MILES_ROLLOUTS = (
    *_parts(_PLACEMENT, "RolloutManager.recover_updatable_engines"),
    *_parts("utils.health_monitor", "RolloutHealthMonitor._check_engine_health"),
    *_ENGINE_ACTOR,
)
_LAUNCH_COMMAND = _parts("ray.specs.inference", "compute_engine_launch_cmd")

_CELL_RANK = (
    *_actor_methods("init", "train", "save_model", "update_weights", "sleep", "wake_up", "_switch_model"),
    *_parts(_ACTOR, "forward_only", "compute_advantages_and_returns"),
    *_parts(
        _MODEL,
        *("finalize_model_grads|megatron_finalize_model_grads", "loss_function", "load_checkpoint", "save_checkpoint"),
        "train_one_step(rollout_id, step_id, data_iterator, num_microbatches)",
    ),
    *_parts("backends.megatron_utils.update_weight.update_weight_from_tensor", "_send_to_colocated_engine(ipc_engine)"),
)
_SLIME_CELL_RANK = (
    *_parts("ray.actor_group", "RayTrainGroup.create", "RayTrainGroup.__init__(actor_cls)"),
    *_CELL_RANK,
    *_actor_methods("_get_rollout_data"),
    *_parts(_ACTOR, "process_rollout_data(rollout_data_ref, dp_rank)"),
    *_parts(_ACTOR, "train_metric_utils.log_rollout_data|log_rollout_data"),
    *_parts(_MODEL, "logging_utils.log"),
)
_SLIME_CELLS = (
    *_SLIME_CELL_RANK,
    *_parts(
        "ray.rollout",
        *(
            "build_dp_schedule(total_lengths, global_batch_size, rollout_indices)",
            "ServerGroup.start_engines(port_cursors)",
        ),
        *("RolloutManager._split_train_data_by_dp", "RolloutManager._get_rollout_data"),
        "RolloutServer.engine_parallel_configs",
    ),
    *_parts("backends.sglang_utils.server_control", "abort_server_until_idle(url)"),
)
_MILES_CELLS = (
    *_parts(_PLACEMENT, "allocate_train_group", "RolloutManager._get_rollout_data"),
    *_CELL_RANK,
    *_parts(_ACTOR, "get_rollout_data", "log_rollout_data(rollout_id, args, rollout_data)"),
    *_parts("backends.training_utils.log_utils", "gather_log_data"),
    *_parts("ray.train.actor_factory", "allocate_gpus_for_actor"),
    *_parts("ray.rollout.train_data_conversion", "_package_shards", "split_train_data_by_dp_scheduled_raw"),
    *_parts("backends.training_utils.data", "process_rollout_data(args, rollout_data_ref, dp_rank)"),
    *_parts("backends.training_utils.log_utils", "MultiPGUtil"),
    *_parts("utils.distributed_utils", "GeneralPGUtil"),
    *_parts("utils.lora", "lora_rollout_enabled"),
    *_parts("utils.object_store", "RayObjectStore.put(value, value_spec)"),
    *_parts("utils.tracking_utils.tracking", "log"),
)

_INIT_HOOKS = _flags("--custom-megatron-init-path")
_LEAN_STEPS = (
    *_INIT_HOOKS,
    *_actor_methods("train_actor|_train_actor(rollout_id, rollout_data)", "_switch_model(target_tag)"),
    *_actor_methods("compute_log_prob|_compute_log_prob(store_prefix)"),
    *_parts(_ACTOR, "get_data_iterator"),
    *_parts(_MODEL, "train_one_step"),
)
_LOGPROBS = (
    *_INIT_HOOKS,
    *_parts(_MODEL, "setup_model_and_optimizer(args, role)"),
    *_parts(_ACTOR, "get_log_probs_and_entropy(logits, args, unconcat_tokens, total_lengths, response_lengths)"),
)
_ON_POLICY = (*_LOGPROBS, *_parts(_MODEL, "loss_function", "train_one_step"), *_parts(_ACTOR, "forward_only"))
_OPEN_SAMPLES = _flags("--data-source-path")
_AHEAD = (
    *_OPEN_SAMPLES,
    *_flags("--update-weights-interval"),
    *_parts(
        "rollout.sglang_rollout",
        *("generate", "generate_and_rm_group", "generate_rollout", "GenerateState", "post", "run"),
        *("call_dynamic_filter", "load_function", "MetricGatherer", "RolloutFnTrainOutput"),
    ),
)

#: The features that need the same of slime and Miles.
_SHARED: dict[Feature, Needs] = {
    Feature.LEAN_STEPS: _LEAN_STEPS,
    Feature.ON_POLICY: _ON_POLICY,
    Feature.LOW_MEMORY: (*_LOGPROBS, *_parts(_MODEL, "loss_function(args, batch, logits)")),
    Feature.AHEAD: _AHEAD,
    Feature.INIT_HOOKS: _INIT_HOOKS,
    Feature.DUMP_SETTINGS: _flags("--custom-rollout-log-function-path"),
    Feature.OPEN_SAMPLES: _OPEN_SAMPLES,
    Feature.START_CHECK: _parts(_PLACEMENT, "update_weights|create_training_models"),
}
_NO_ADAPTER = "the plugin has no adapter for that in {release}"
_NOT_IN_SLIME_0_4 = _NO_ADAPTER.format(release="slime 0.4.0 and later")

NEEDS: Mapping[Layout, Mapping[Feature, Needs]] = {
    Layout.SLIME: _SHARED | {Feature.ROLLOUTS: _SLIME_ROLLOUTS, Feature.CELLS: _SLIME_CELLS},
    Layout.SLIME_0_4: {
        **_SHARED,
        Feature.ROLLOUTS: _SLIME_ROLLOUTS,
        Feature.CELLS: _SLIME_CELL_RANK,
        Feature.LOW_MEMORY: "the losses of slime 0.4.0 and later are not known to do without the logits",
        **dict.fromkeys((Feature.AHEAD, Feature.DUMP_SETTINGS, Feature.OPEN_SAMPLES), _NOT_IN_SLIME_0_4),
    },
    Layout.MILES_0_1: _SHARED | {Feature.ROLLOUTS: _MILES_ROLLOUTS, Feature.CELLS: _MILES_CELLS},
    Layout.MILES_0_1_1: {
        **_SHARED,
        Feature.ROLLOUTS: _LAUNCH_COMMAND,
        Feature.CELLS: _NO_ADAPTER.format(release="the worker manager of Miles v0.1.1 and v0.1.2"),
    },
    Layout.MILES_0_2: {
        **dict.fromkeys(Feature, "Miles 0.2.0 and later freeze their options without room for the plugin's"),
        # Its adapter makes these patches in the driver, so a missing target is refused there.
        Feature.ROLLOUTS: (),
    },
}
