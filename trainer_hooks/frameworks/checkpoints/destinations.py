"""Decide where a launch may write: only over its own checkpoints and exports. Only `lock_saves` changes a file.

A role may save in a directory that has no complete checkpoint, that it loads from, or whose checkpoints its event log
knows, but a new run may not begin before the last of them. An export may replace one that the same run has written.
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
from trainer_hooks.frameworks.checkpoints.directories import finish_times, is_same_directory
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.identity import saved_options
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, earlier_logs, readable_events
from trainer_hooks.frameworks.checkpoints.refusals import new_directories
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import saving_roles

_PLACEHOLDER = re.compile(r"\{[^{}]*\}")
#: One of these files shows that a Hugging Face model is complete.
EXPORT_MARKS = (
    "model.safetensors.index.json",
    "model.safetensors",
    "pytorch_model.bin.index.json",
    "pytorch_model.bin",
)
#: The locks that this process holds until it ends or restarts, by directory.
_locks: dict[Path, IO[bytes]] = {}


def check_destinations(
    roles: Mapping[str, Namespace], history: History, first_rollout: int, *, exports_at_once: bool
) -> None:
    """Raise ConfigError if a launch that begins with `first_rollout` could write over another run's files.

    Args:
        roles: The options of each role, before a resume has changed what it loads.
        history: The run's event log, which is empty for a new run and without cells.
        exports_at_once: Whether the launch may export the checkpoint that it loads.
    """
    actor = roles["actor"]
    if view(actor).scratch_dir:  # Its directory is marked as one that later runs overwrite.
        return
    problems = [
        _explain_checkpoints(role, args, actor)
        for role, args in roles.items()
        if _saves(args) and _has_checkpoint(args) and not _owns_checkpoints(args, history)
    ]
    raise_if(problems)
    if not _saves(actor):
        return
    if not history.trained_by and (later := complete_after(roles, first_rollout - 1)):  # A resume has its own check.
        raise ConfigError([_explain_later(actor, first_rollout, later[-1])])
    for rollout, export in _exports_from(view(actor).save_hf or "", first_rollout - exports_at_once):
        if not _owns_export(actor, rollout):
            problem = f"--save-hf {actor.save_hf} would replace the model in {export}, which this run has not exported"
            raise ConfigError([f"{problem}. Pass a new --save-hf, or delete that model."])


def complete_after(roles: Mapping[str, Namespace], rollout: int) -> list[int]:
    """Return the later rollouts than `rollout` of which the --save of each role has a complete checkpoint, of any run."""
    found = {role: _complete_in(view(args).save or "") for role, args in roles.items()}
    later = sorted(number for number in set().union(*found.values()) if number > rollout)
    return [n for n in later if all(n in found.get(role, ()) for role in saving_roles(next(iter(roles.values())), n))]


def _complete_in(directory: str) -> set[int]:
    """Only the tracker file shows that a checkpoint of FSDP or of the legacy format is complete."""
    marked = {rollout for rollout in finish_times(directory) if directories.is_complete(directory, rollout)}
    latest = directories.latest_in(directory)
    return {
        rollout for rollout in {*marked, latest} if rollout is not None and not directories.is_torn(directory, rollout)
    }


def has_export(folder: str) -> bool:
    """Return whether a folder holds weights of a Hugging Face model, or of a part of one."""
    return any(file for name in ("*.safetensors", "*.bin") for file in Path(folder).glob(name))


def has_finished_export(folder: str) -> bool:
    """Return whether a folder holds a complete Hugging Face model."""
    return any(Path(folder, name).exists() for name in EXPORT_MARKS)


def staging_folders(folder: str) -> tuple[Path, Path]:
    """Return where an export to `folder` is written at first: if that folder does not exist yet, and if it does."""
    path = Path(os.path.abspath(folder))
    return path.with_name(f".{path.name}.partial"), path / ".partial"


def _explain_later(actor: Namespace, first_rollout: int, later: int) -> str:
    """Return that a run which begins with `first_rollout` would overwrite or hide the checkpoint of `later`."""
    return (
        f"The run would begin with rollout {first_rollout}, but --save {actor.save} has a complete checkpoint of rollout "
        f"{later}, and no launch goes back in place. To begin a branch, pass {new_directories(actor)}. To continue, leave "
        f"out --ckpt-step, --finetune and --start-rollout-id, and let {directories.tracker_of(actor.save)} hold {later}."
    )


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
    return bool(options.save and has_occasion and options.num_rollout != 0 and not options.debug_rollout_only)


def _has_checkpoint(args: Namespace) -> bool:
    """Return whether a role's --save has a complete checkpoint of any run, or a converted model that a save would hide."""
    directory = view(args).save
    if _complete_in(directory):
        return True
    if any(Path(directory).glob("iter_*/adapter/adapter_megatron_*.pt")):
        # That is all that Miles alone saves for LoRA. For cells, it is the beginning of a save.
        return not any(is_same_directory(directory, path) for path in _all_launches(args).save_directories["actor"])
    return Path(directory, "release").is_dir()


def _owns_checkpoints(args: Namespace, history: History) -> bool:
    """Return whether a role may continue the checkpoints in its --save."""
    options = view(args)
    adapter = options.lora_adapter_path
    if adapter and Path(adapter).resolve().is_relative_to(Path(options.save).resolve()):
        return True
    return is_same_directory(options.load, options.save) or history.knows(options.save)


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


def _exports_from(template: str, first_rollout: int) -> Iterator[tuple[int | None, str]]:
    """Yield each export that the --save-hf `template` names for `first_rollout` or later, with its rollout if it has one."""
    parts = _PLACEHOLDER.split(template)
    numbered = re.compile(r" *(\d+)".join(map(re.escape, parts)))
    for folder in filter(has_export, sorted(glob.glob("*".join(map(glob.escape, parts))))):
        if len(parts) == 1:
            yield None, folder
        elif (match := numbered.fullmatch(folder)) and int(match[1]) >= first_rollout:
            yield int(match[1]), folder


def _owns_export(actor: Namespace, rollout: int | None) -> bool:
    """Return whether this run has saved `rollout`, or for None any, with the same --save-hf.

    Its log or its checkpoints' options say so. If the run has been moved, its exports must have moved with its checkpoints.
    """
    log = _all_launches(actor)
    saves = list(log.exports)
    for directory in {actor.save, *log.save_directories["actor"]}:
        for folder in Path(directory).glob("iter_" + "[0-9]" * 7):
            if (options := saved_options(directory, number := int(folder.name.removeprefix("iter_")))) is not None:
                saves.append((number, vars(options).get("save", ""), vars(options).get("save_hf", "")))
    if not saves:  # FSDP's checkpoints and adapters hold no options.
        return rollout is None and _has_checkpoint(actor)
    relative = os.path.relpath(actor.save_hf, actor.save) if _has_checkpoint(actor) else None
    return any(
        is_same_directory(template, actor.save_hf) or os.path.relpath(template, save) == relative
        for number, save, template in saves
        if save and template and rollout in (None, number)
    )


def _all_launches(args: Namespace) -> LogReplay:
    """Replay the event logs of a run with cells, including those that it set aside when it started over."""
    if not (view(args).num_trainer_cells and view(args).output_dir):
        return LogReplay(())
    log = Path(args.output_dir, "events.jsonl")
    return LogReplay(readable_events([*earlier_logs(log), log]))
