"""Compare a launch's options with those of the checkpoint that it continues, and refuse the changes that would do harm."""

from __future__ import annotations

import contextlib
import sys
from argparse import Namespace
from collections.abc import Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.credentials import without_credentials
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import holds_adapter, path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout, saved_options
from trainer_hooks.frameworks.checkpoints.load_options import NAMES
from trainer_hooks.frameworks.checkpoints.refusals import new_directories
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.options.path_options import DUMPS, STAGING
from trainer_hooks.frameworks.rollouts.run_settings import by_name
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import SETTINGS, Settings, describe_optimizer

#: Other lines of the plan say what a launch loads and where it saves. The roles' file counts through their options.
_NOT_COMPARED = (
    *NAMES,
    *("critic_load", "critic_save", "save", "run_dir", "output_dir", "from_run", "dry_run", "megatron_config_path"),
    *("stop_by", "on_data_change", "rollout_data_reset_on_load", SETTINGS, *DUMPS, *STAGING),
)
#: The plugin replaces these after parsing, so the options in a checkpoint up to 0.7.0 do not show what was given.
_REPLACED = """data_source_path custom_megatron_init_path custom_rollout_log_function_path custom_tis_function_path
    custom_eval_rollout_log_function_path save_hf save_retain_interval async_save save_debug_train_data
    actor_num_nodes actor_num_gpus_per_node"""
#: A finished run may be repeated with other values of the options that begin so.
_AFTER_THE_END = ("--save-hf", "--num-rollout", "--num-epoch", "--wandb-", "--eval-")


def record_options(args: Namespace) -> None:
    """Keep each role's options for its checkpoints. Call this before the plugin or a resume changes `args`."""
    Settings(args).parsed_options = {role: _described(vars(own)) for role, own in options_by_role(args).items()}


def _described(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each option by its flag, without credentials, and without the framework's derived objects."""
    ignored = {*_NOT_COMPARED, *adapter().derived_options}
    if not options.get("use_critic"):  # A framework may derive the critic's options from the actor's.
        ignored |= {name for name in options if name.startswith("critic_")}
    compared = without_credentials({name: value for name, value in options.items() if name not in ignored})
    by_flag = {as_flag(name): str(value) for name, value in compared.items() if _is_plain(value)}
    # The plugin's own functions are no choice of the user, and have other paths in other releases.
    by_flag = {flag: text for flag, text in by_flag.items() if not text.startswith("trainer_hooks.frameworks.")}
    return without_credentials(by_flag)  # A save does that to the record too, in which even "None" is a value.


def _is_plain(value: object) -> bool:
    if isinstance(value, dict | list | tuple):
        return all(map(_is_plain, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str | int | float | Enum | PurePath | None)


def changed_options(roles: Mapping[str, Namespace]) -> list[str]:
    """Describe each option in which a role differs from the checkpoint that it loads."""
    changes: list[str] = []
    for role, args in roles.items():
        if (rollout := loaded_rollout(args)) is not None:
            saved, present = _comparable(role, args, rollout)
            names = sorted(name for name in saved if present.get(name, saved[name]) != saved[name])
            of_role = (f"{name} {saved[name]} (now {present[name]})" for name in names)
            changes += [
                f"{text} for the critic" if role == "critic" else text for text in of_role if text not in changes
            ]
    return changes


def _comparable(role: str, args: Namespace, rollout: int) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the options of a role's checkpoint, and the present ones in the same form."""
    directory, present = view(args).load, Settings(args).parsed_options.get(role, {})
    if holds_adapter(directory, rollout):
        with contextlib.suppress(OSError, ValueError):  # The adapter explains a damaged manifest.
            manifest = adapters.read_manifest(path_of(directory, rollout))
            if "options" in manifest:
                return manifest["options"], present
            return manifest.get("optimizer", {}), describe_optimizer(args)
    if (options := saved_options(directory, rollout)) is None:
        return {}, {}
    if recorded := Settings(options).parsed_options.get(role):
        return recorded, present
    # Without a record, there are only the options as the ranks have left them. They have derived many that were not given.
    given = by_name(sys.argv[1:]).keys() - _described(dict.fromkeys(_REPLACED.split())).keys()
    saved = {flag: text for flag, text in _described(vars(options)).items() if flag in given}
    return (
        (saved | describe_optimizer(options), {**present} | describe_optimizer(args)) if role == "actor" else ({}, {})
    )


def check_finished(args: Namespace, start: Start, changes: list[str]) -> None:
    """Raise ConfigError if a launch with other options would train nothing, and pass off the earlier result as its own."""
    changes = [change for change in changes if not change.startswith(_AFTER_THE_END)]
    if changes and start.is_finished and not RestartState.current().is_restart:
        actor = view(start.roles["actor"])
        raise ConfigError(
            [
                f"{path_of(actor.load, start.first_rollout - 1)} leaves none of --num-rollout {actor.num_rollout} to "
                f"train, so these changes would have no effect: {', '.join(changes)}. Pass {new_directories(args)} for "
                "another experiment, or raise --num-rollout to go on."
            ]
        )
