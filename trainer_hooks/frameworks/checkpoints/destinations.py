"""Decide where a launch may write: only over its own checkpoints and exports. Only `lock_saves` changes a file.

A role may save in a directory that has no complete checkpoint, that it loads from, or whose checkpoints its event log
knows. An export may replace one that the same run has written.
"""

from __future__ import annotations

import glob
import os
import re
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO

from megatron_rollout.config.flags import ConfigError, raise_if
from megatron_rollout.runtime.directories import lock
from trainer_hooks.frameworks.checkpoints import directories
from trainer_hooks.frameworks.checkpoints.directories import finish_times, is_same_directory, path_of, tracked
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.identity import saved_options
from trainer_hooks.frameworks.checkpoints.initial_weights import given_directories
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, earlier_logs, readable_events
from trainer_hooks.frameworks.checkpoints.refusals import new_directories
from trainer_hooks.frameworks.checkpoints.roles import critic_directory
from trainer_hooks.frameworks.option_view import view

_PLACEHOLDER = re.compile(r"\{[^{}]*\}")
#: The locks that this process holds until it ends or restarts, by directory.
_locks: dict[Path, IO[bytes]] = {}


def check_destinations(roles: Mapping[str, Namespace], history: History, first_rollout: int) -> None:
    """Raise ConfigError if a launch that begins with `first_rollout` could write over another run's files.

    Args:
        roles: The options of each role, before a resume has changed what it loads.
        history: The run's event log, which is empty for a new run and without cells.
    """
    actor = roles["actor"]
    if view(actor).scratch_dir:  # Its directory is marked as one that later runs overwrite.
        return
    problems = [
        _explain_checkpoints(role, args, actor)
        for role, args in roles.items()
        if _saves(args) and _has_checkpoint(args) and not _owns_checkpoints(args, actor, history)
    ]
    if _saves(actor) and view(actor).save_hf and not view(actor).debug_rollout_only:
        export = next(_exports_from(actor.save_hf, first_rollout), None)
        if export is not None and not _owns_exports(actor):
            problems.append(
                f"--save-hf {actor.save_hf} would replace the model in {export}, which this run has not exported. Pass "
                "a new --save-hf, or delete that model."
            )
    raise_if(problems)


def lock_saves(roles: Mapping[str, Namespace]) -> None:
    """Keep other launches out of the roles' directories, which may still be empty. Raise ConfigError if one is in use."""
    for directory in {Path(view(args).save).resolve() for args in roles.values() if _saves(args)} - _locks.keys():
        try:
            directory.mkdir(parents=True, exist_ok=True)
            _locks[directory] = lock(directory)
        except BlockingIOError:
            problem = f"--save {directory} is in use by a run that is still active"
            remedy = f"Stop that run, or pass {new_directories(roles['actor'], of_log=False)}"
            raise ConfigError([f"{problem}. {remedy}."]) from None
        except OSError:  # Without cells, only the trainer's nodes need to have that storage.
            continue


def _saves(args: Namespace) -> bool:
    """Return whether a role may write to its --save. Cells also save without an interval, before a restart."""
    options = view(args)
    has_occasion = any(options[name] for name in ("save_interval", "save_trigger_sentinel", "num_trainer_cells"))
    return bool(options.save and has_occasion and options.num_rollout != 0)


def _has_checkpoint(args: Namespace) -> bool:
    """Return whether a role's --save has a complete checkpoint of any run, or a converted model that a save would hide."""
    directory, latest = view(args).save, tracked(view(args).save)
    if latest is not None and path_of(directory, latest).is_dir() and not directories.is_torn(directory, latest):
        return True  # Only the tracker file shows that a checkpoint of FSDP or of the legacy format is complete.
    if any(directories.is_complete(directory, rollout) for rollout in finish_times(directory)):
        return True
    if any(Path(directory).glob("iter_*/adapter/adapter_megatron_*.pt")):
        # That is all that Miles alone saves for LoRA. For cells, it is the beginning of a save.
        return not any(is_same_directory(directory, path) for path in _all_launches(args).save_directories["actor"])
    return Path(directory, "release").is_dir()


def _owns_checkpoints(args: Namespace, actor: Namespace, history: History) -> bool:
    """Return whether a role may replace the checkpoints in its --save."""
    options = view(args)
    adapter = options.lora_adapter_path
    if adapter and Path(adapter).resolve().is_relative_to(Path(options.save).resolve()):
        return True
    if is_same_directory(options.load, options.save) or history.knows(options.save):
        return True
    # A requeued `--load X --save X` starts over if it ended before the actor's first tracker file was written.
    is_in_place = any(is_same_directory(load, actor.save) for load in given_directories("--load")[-1:])
    if not is_in_place or tracked(actor.save) is not None:
        return False
    rollouts = finish_times(options.save)
    if is_same_directory(options.save, critic_directory(actor.save)):
        return all(rollout < options.num_critic_only_steps for rollout in rollouts)
    return args is actor and len(rollouts) == 1


def _explain_checkpoints(role: str, args: Namespace, actor: Namespace) -> str:
    """Return that a role's --save has another run's checkpoints, and the user's choices."""
    options = view(args)
    name, option_to_load = "--save", f"--load {options.save}"
    if role == "critic":
        name, option_to_load = "The critic's --save", f"it as the critic's --load, with --load {actor.save}"
    elif adapters := sorted(Path(options.save).glob("iter_*/adapter")):
        option_to_load = f"--lora-adapter-path {adapters[-1]}"
    if finish_times(options.save) and not directories.tracker_of(options.save).exists():
        option_to_load += f", and restore {directories.tracker_of(options.save)}"
    return (
        f"{name} {options.save} has the checkpoints of another run, which this launch would overwrite. Pass "
        f"{new_directories(args, of_log=False)}, or delete them. To continue from them, pass {option_to_load}."
    )


def _exports_from(template: str, first_rollout: int) -> Iterator[str]:
    """Yield each folder with weights that the --save-hf `template` names for `first_rollout` or a later rollout."""
    parts = _PLACEHOLDER.split(template)
    numbered = re.compile(r" *(\d+)".join(map(re.escape, parts)))
    for folder in sorted(glob.glob("*".join(map(glob.escape, parts)))):
        match = numbered.fullmatch(folder)
        is_reached = len(parts) == 1 or (match is not None and int(match[1]) >= first_rollout)
        if is_reached and any(file for name in ("*.safetensors", "*.bin") for file in Path(folder).glob(name)):
            yield folder


def _owns_exports(actor: Namespace) -> bool:
    """Return whether an earlier launch of this run had the same --save-hf, by its log or its checkpoints' options.

    If the run has been moved, its exports must have moved with its checkpoints.
    """
    log = _all_launches(actor)
    launches = list(log.exports)
    for directory in {actor.save, *log.save_directories["actor"]}:
        for folder in Path(directory).glob("iter_" + "[0-9]" * 7):
            if (options := saved_options(directory, int(folder.name.removeprefix("iter_")))) is not None:
                launches.append((vars(options).get("save", ""), vars(options).get("save_hf", "")))
    if not launches:  # FSDP's checkpoints and adapters hold no options, and earlier releases logged no exports.
        return _has_checkpoint(actor)
    relative = os.path.relpath(actor.save_hf, actor.save) if _has_checkpoint(actor) else None
    return any(
        is_same_directory(template, actor.save_hf) or os.path.relpath(template, save) == relative
        for save, template in launches
        if save and template
    )


def _all_launches(args: Namespace) -> LogReplay:
    """Replay the event logs of a run with cells, including those that it set aside when it started over."""
    if not (view(args).num_trainer_cells and view(args).output_dir):
        return LogReplay(())
    log = Path(args.output_dir, "events.jsonl")
    return LogReplay(readable_events([*earlier_logs(log), log]))
