"""Keep a launch from writing over another run's checkpoints and exports. Only `lock_saves` changes a file."""

from __future__ import annotations

import glob
import itertools
import os
import re
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO

from megatron_rollout.config.flags import ConfigError, raise_if
from megatron_rollout.runtime.directories import lock
from trainer_hooks.frameworks.checkpoints.identity import saved_options
from trainer_hooks.frameworks.checkpoints.refusals import choices, new_directories
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import saving_roles
from trainer_hooks.runs.directory import RunDirectory
from trainer_hooks.runs.folders import completed, is_finished, is_same_directory, numbered, tracker_of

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
    roles: Mapping[str, Namespace], run: RunDirectory, last: int, *, resumes: bool, exports_at_once: bool
) -> None:
    """Raise ConfigError if a launch that goes on after rollout `last` could write over another run's files.

    Args:
        roles: The options with which each role loads.
        resumes: Whether the launch loads a checkpoint of `run`.
        exports_at_once: Whether it may export that checkpoint.
    """
    actor = roles["actor"]
    if view(actor).scratch_dir or not _saves(actor):  # A scratch directory is marked as one that later runs overwrite.
        return
    problems = (_save_problem(role, roles, run, last, resumes) for role in roles if _saves(roles[role]))
    raise_if(itertools.islice(filter(None, problems), 1))
    for rollout, export in _exports_from(view(actor).save_hf or "", last + 1 - exports_at_once):
        if not _owns_export(actor, run, rollout):
            problem = f"--save-hf {actor.save_hf} would replace the model in {export}, which this run has not exported"
            raise ConfigError([f"{problem}. Pass a new --save-hf, or delete that model."])


def _save_problem(role: str, roles: Mapping[str, Namespace], run: RunDirectory, last: int, resumes: bool) -> str:
    """Return why a role must not write to its --save, or ""."""
    args, save, adapter = roles[role], view(roles[role]).save, view(roles[role]).lora_adapter_path
    name = "--save" if role == "actor" else "The critic's --save"
    if original := run.original(save):
        remedy = f"Delete the link {save}" if view(args).run_dir else "Pass a new --save"
        problem = f"{run.path} is a copy of the run in {original}, which saves in {Path(save).resolve()}"
        return f"{problem}. {remedy}, so that the copy only loads from there."
    load = save if adapter and Path(adapter).resolve().is_relative_to(Path(save).resolve()) else view(args).load
    is_in_place = is_same_directory(load, save)
    for folder in run.foreign_checkpoints(role, save, last, load):
        if not is_in_place:
            break
        if resumes:
            problem = (
                f"{folder} is not in the event log of {run.path}: another run has written it, or the log ends early"
            )
            return (
                f"{problem}. To resume the run after rollout {last}, move it away. {choices(args, roles['actor'].save)}"
            )
        if is_paired(roles, int(folder.name[-7:])):  # Otherwise no launch could continue it.
            return (
                f"The run would begin with rollout {last + 1}, but {folder} is complete, and no launch goes back in "
                f"place. To begin a branch, pass {new_directories(args)}. To continue, leave out --ckpt-step, --finetune "
                f"and --start-rollout-id, and let {tracker_of(save)} hold {int(folder.name[-7:])}."
            )
    else:
        is_runs = any(is_same_directory(save, event.get("save")) for event in run.loaded.values())
        # Miles alone saves only an adapter's folder for LoRA. A save would hide a converted model.
        if is_in_place or is_runs or not (_adapters_in(save) or Path(save, "release").is_dir()):
            return ""
    remedy = f"--load {save}" if role == "actor" else f"it as the critic's --load, with --load {roles['actor'].save}"
    if adapters := _adapters_in(save):
        remedy = f"--lora-adapter-path {adapters[-1].parent}"
    elif not tracker_of(save).exists():
        remedy += f", and restore {tracker_of(save)}"
    return (
        f"{name} {save} has the checkpoints of another run, which this launch would overwrite. Pass "
        f"{new_directories(args, of_log=False)}, or delete them. To continue from them, pass {remedy}."
    )


def _adapters_in(save: str) -> list[Path]:
    return sorted(Path(save).glob("iter_*/adapter/adapter_megatron_*.pt"))


def is_paired(roles: Mapping[str, Namespace], rollout: int) -> bool:
    """Return whether each role that saves a rollout has a complete checkpoint of it, of any run, in its --save."""
    saves = (
        view(roles[role]).save if role in roles else "" for role in saving_roles(next(iter(roles.values())), rollout)
    )
    return all(save and is_finished(Path(save, f"iter_{rollout:07d}")) for save in saves)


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


def _exports_from(template: str, first_rollout: int) -> Iterator[tuple[int | None, str]]:
    """Yield each export that the --save-hf `template` names for `first_rollout` or later, with its rollout if it has one."""
    parts = _PLACEHOLDER.split(template)
    pattern = re.compile(r" *(\d+)".join(map(re.escape, parts)))
    for folder in filter(has_export, sorted(glob.glob("*".join(map(glob.escape, parts))))):
        if len(parts) == 1:
            yield None, folder
        elif (match := pattern.fullmatch(folder)) and int(match[1]) >= first_rollout:
            yield int(match[1]), folder


def _owns_export(actor: Namespace, run: RunDirectory, rollout: int | None) -> bool:
    """Return whether this run has saved `rollout`, or for None any, with the same --save-hf.

    Its log or a checkpoint's options say so. If the run has been moved, its exports must have moved with its checkpoints.
    """
    events = (run.loaded.get((launch, "actor")) for number, launch in run.exports if rollout in (None, number))
    saves = [(event.get("save"), event.get("exports")) for event in events if event]
    has_checkpoint = any(completed(actor.save)) or bool(_adapters_in(actor.save))
    numbers = list(numbered(actor.save))[:3] if rollout is None else [rollout]  # The newest may be unfinished.
    for options in filter(None, (saved_options(actor.save, number) for number in numbers)):
        saves.append((vars(options).get("save"), vars(options).get("save_hf")))
    if not saves:  # FSDP's checkpoints and adapters hold no options.
        return rollout is None and has_checkpoint
    relative = os.path.relpath(actor.save_hf, actor.save) if has_checkpoint else None
    return any(
        is_same_directory(template, actor.save_hf) or os.path.relpath(template, save) == relative
        for save, template in saves
        if save and template
    )
