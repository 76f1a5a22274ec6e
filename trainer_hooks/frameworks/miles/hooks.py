"""The functions that Miles calls through its own hooks. Each hook's configuration carries our options to its worker."""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Iterable, Mapping
from itertools import compress
from typing import Any

from miles.utils.args.custom_function import CustomFunctionConfig
from miles.utils.args.custom_view import compute_custom_function_config
from miles.utils.args.schema import BaseConfig
from miles.utils.env_report.redaction import redact_config_values

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import open_samples_file
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.open_samples import may_have_open_groups
from trainer_hooks.frameworks.driver.sample_statistics import finite_means
from trainer_hooks.frameworks.miles.batch_faults import refuse_split_episodes
from trainer_hooks.frameworks.rollouts import eval_scores
from trainer_hooks.frameworks.rollouts.episodes import record_episodes
from trainer_hooks.frameworks.rollouts.generation_time import GenerationTimer
from trainer_hooks.frameworks.rollouts.run_settings import add_settings
from trainer_hooks.frameworks.seam.settings import SETTINGS, Settings, load_function
from trainer_hooks.migrations.position_folders import OPEN_SAMPLES

#: Miles' option for each function of this module.
HOOKS = {
    "custom_megatron_init_path": "start_rank",
    "custom_rollout_log_function_path": "log_rollout",
    "custom_eval_rollout_log_function_path": "log_evaluation",
}
_PLAIN_SOURCES = (
    "miles.rollout.data_source.RolloutDataSource",
    "miles.rollout.data_source.LegacyRolloutDataSourceWithBuffer",
)
#: In a train actor, all options of its role in one namespace. Its checkpoints hold them.
rank_options = Namespace()
#: In the rollout executor, the fields of `generation_ended` and `accepted` that the driver has not fetched, by rollout.
_reports: dict[int, tuple[dict[str, object], dict[str, float]]] = {}


class PluginConfig(BaseConfig):
    """The launcher's options by role, and the script's own function for the same hook."""

    megatron_rollout_options: dict[str, dict[str, Any]]
    megatron_rollout_script_hook: CustomFunctionConfig | None


def flattened_config(config: Any) -> dict[str, Any]:
    """Return the fields of one of Miles' configurations beside Megatron's options, with a hook's path in its place."""
    fields = dict(config)
    megatron = fields["raw_megatron"].base_args if "raw_megatron" in fields else {}
    return megatron | {name: v.path if isinstance(v, CustomFunctionConfig) else v for name, v in config}


def plain(args: Namespace) -> dict[str, Any]:
    """Return the options that JSON can hold, without secrets. Miles logs its configuration, and checkpoints hold it."""
    values = {}
    for name, value in vars(args).items():
        try:
            values[name] = json.loads(json.dumps(value))
        except TypeError:  # Miles' own objects
            continue
    return dict(redact_config_values(values)) | {SETTINGS: vars(args)[SETTINGS], "rollout_http_token": None}


def our_hooks(args: Namespace, roles: Mapping[str, Namespace], config: Any) -> dict[str, object]:
    """Return the fields of Miles' configuration that make it call the functions that this launch needs."""
    has_log = args.num_trainer_cells is not None and not args.debug_rollout_only
    starts_ranks = has_log or (bool(Settings(args).init_hooks) and args.train_backend == "megatron")
    logs_rollouts = has_log or Settings(args).checks_segments or Settings(args).recorded_options
    names = list(compress(HOOKS, (starts_ranks, logs_rollouts, has_log)))
    if starts_ranks and any(names[0] in trainer.overrides for trainer in config.raw_megatron.trainers):
        raise ConfigError([f"--megatron-config replaces the plugin's {names[0]}; give yours on the command line"])
    keeps_open_samples = _keeps_open_samples(args)
    for role_args in roles.values() if keeps_open_samples else ():
        Settings(role_args).given_data_source_path = args.data_source_path
    options = {role: plain(role_args) for role, role_args in roles.items()}
    hooks: dict[str, object] = {}
    for name in names:
        carried = PluginConfig(megatron_rollout_options=options, megatron_rollout_script_hook=dict(config)[name])
        hooks[name] = CustomFunctionConfig(path=f"{__name__}.{HOOKS[name]}", config=carried)
    if keeps_open_samples:
        carried = PluginConfig(megatron_rollout_options=options, megatron_rollout_script_hook=None)
        path = f"{__package__}.rollouts.data_source.SourceWithOpenSamples"
        hooks["data_source_path"] = CustomFunctionConfig(path=path, config=carried)
    if has_log:
        hooks["custom_checkpointer_path"] = CustomFunctionConfig(path=f"{__package__}.checkpointer.RunCheckpointer")
    return hooks


def _keeps_open_samples(args: Namespace) -> bool:
    """Return whether the run needs our data source. Raise ConfigError if its own would skip saved open groups."""
    if args.data_source_path in _PLAIN_SOURCES:
        return may_have_open_groups(args, [f"rollout/*/data_source/{OPEN_SAMPLES}"])
    if args.load and (file := open_samples_file(args.load, loaded_rollout(args))).exists():
        problem = f"{args.data_source_path} cannot take back the drawn and untrained prompts in {file}"
        raise ConfigError([f"{problem}. Resume with Miles' default data source, or delete that file to skip them"])
    return False


def all_options(given: Any, role: str = "actor") -> Namespace:
    """Return all options, given the view that Miles passes to a hook. That view decides where it has the option."""
    own = {name: value for name, value in flattened_config(given).items() if name not in PluginConfig.model_fields}
    return Namespace(**given.megatron_rollout_options[role] | own)


def _call_script_hook(given: Any, before: Iterable[object] = (), after: Iterable[object] = ()) -> bool:
    hook = given.megatron_rollout_script_hook
    return bool(hook and load_function(hook.path)(*before, compute_custom_function_config(given, hook), *after))


def options_of_rank() -> Namespace:
    return rank_options


def start_rank(given: Any) -> None:
    """Call the script's own init hook, and then ours."""
    _call_script_hook(given)
    vars(rank_options).update(vars(all_options(given, given.trainer_role)))
    for path in Settings(rank_options).init_hooks:
        load_function(path)(rank_options)


def log_rollout(rollout_id: int, given: Any, samples: list[Any], metrics: Any, seconds: float) -> bool:
    """Add the settings to a rollout's dump, check its episodes, and report it in a run with an event log."""
    args = all_options(given)
    if Settings(args).recorded_options:
        add_settings(args, rollout_id, metrics, seconds)
    if Settings(args).checks_segments:
        refuse_split_episodes(args, samples)
    if args.num_trainer_cells is not None:
        _report_rollout(args, rollout_id, samples, seconds)
    return _call_script_hook(given, [rollout_id], [samples, metrics, seconds])


def _report_rollout(args: Namespace, rollout_id: int, samples: list[Any], seconds: float) -> None:
    """Store some samples for the dashboard, and keep the rollout's statistics for the event log."""
    record_episodes(args, rollout_id, samples)
    rewards = [sample.reward and sample.get_reward_value(args) for sample in samples]
    columns = {"reward": rewards, "response_length": [sample.response_length for sample in samples]}
    _reports[rollout_id] = (
        GenerationTimer(args, rollout_id).ended(samples) | {"seconds": seconds},
        finite_means(columns),
    )


def log_evaluation(rollout_id: int, given: Any, datasets: Mapping[str, Any], metrics: object) -> bool:
    """Keep an evaluation's scores for the event log."""
    eval_scores.log_evaluation(rollout_id, all_options(given), datasets, metrics)
    return _call_script_hook(given, [rollout_id], [datasets, metrics])


def take_report(rollout_id: int, is_evaluation: bool) -> tuple[dict[str, object], dict[str, float]]:
    """In the executor, return what a hook has kept. A rollout from a checkpoint has nothing."""
    return (eval_scores.take_scores(rollout_id), {}) if is_evaluation else _reports.pop(rollout_id, ({}, {}))


for _function in (start_rank, log_rollout, log_evaluation):
    vars(_function)["config_class"] = PluginConfig
