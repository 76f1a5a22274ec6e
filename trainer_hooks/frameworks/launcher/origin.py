"""What a new run begins with: apply --from, and refuse a --load or --ckpt-step that the framework would pass over."""

from __future__ import annotations

import argparse
import logging
import os
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import RunPoint, run_point
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file, track
from trainer_hooks.frameworks.checkpoints.identity import identity_in, loaded_rollout
from trainer_hooks.frameworks.checkpoints.load_options import given, holds_model, initial_load, resumes_itself
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.resume import Start, has_lost_position
from trainer_hooks.frameworks.launcher.command_line import typed_words
from trainer_hooks.frameworks.launcher.run_dir import last, writable
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.rollouts.run_settings import by_name
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.directory import Checkpoint, RunDirectory, checkpoints_in, resolve
from trainer_hooks.runs.folders import holds_checkpoints, is_same_directory, tracked

logger = logging.getLogger(__name__)

_OTHER_ORIGINS = ("--load", "--ckpt-step", "--start-rollout-id", "--finetune", "--critic-load")


def parse_with_origin[T](parse: Callable[[], T]) -> T:
    """Call `parse`, which is the framework's parser, with what the launch begins with in place of an empty --load."""
    typed, branch = by_name(typed_words), {}
    if checkpoint := _named_checkpoint(typed):
        branch = {role: (_loadable(role, folder), checkpoint.rollout) for role, folder in checkpoint.folders.items()}

    def choose(args: Namespace) -> None:
        if branch:  # It loads as a resume would. The script's load options describe its initial weights.
            vars(args).update(load=branch["actor"][0], ckpt_step=None, finetune=False)
            args.no_load_optim = view(args).no_save_optim or "--no-load-optim" in typed
            args.no_load_rng = view(args).no_save_rng or "--no-load-rng" in typed
            Settings(args).branch, Settings(args).resumes_run = branch, True
        elif not holds_model(view(args).load) and (load := initial_load()):
            logger.warning("The last --load has no checkpoint to resume from, so the initial weights are in %s.", load)
            args.load = load

    if not (branch or given("--load")[1:]):
        return parse()
    with adapter().around_validation(
        choose, lambda args: vars(args).update({"start_rollout_id": None} if branch else {})
    ):
        return parse()


def _named_checkpoint(typed: dict[str, list[str]]) -> Checkpoint | None:
    """Return the checkpoint of --from until the run has its own, and for an evaluation also that one."""
    directory, only_evaluates = last(RUN_DIR), bool(last(RUN_DIR)) and last("--num-rollout") == "0"
    if not (given("--from") or only_evaluates):
        return None
    if not directory:
        raise ConfigError([f"--from {last('--from')} begins a new run, which needs a directory; add {RUN_DIR} NEW_DIR"])
    try:
        source = run_point(last("--from")) if given("--from") else None
    except argparse.ArgumentTypeError as error:
        raise ConfigError([f"--from: {error}"]) from None
    run, step = RunDirectory(directory, identity_in), last("--ckpt-step")
    if (run.first is not None or source is None) and any(run.checkpoints()):
        own = RunPoint(os.path.abspath(directory), int(step) if step.isdecimal() else None)
        return resolve(own, identity_in) if only_evaluates else None
    if source is None:
        if "--load" in typed:
            return None
        remedy = (
            "Check that path. To evaluate another model, add --from RUN or --load MODEL, or --load= for the initial one"
        )
        raise ConfigError([f"--num-rollout 0: {RUN_DIR} {directory} has no checkpoint. {remedy}."])
    for flag in typed.keys() & set(_OTHER_ORIGINS):
        raise ConfigError([f"--from {source} already says what the run begins with; leave out {flag}"])
    if source.rollout is None and RestartState.current().is_restart:  # The other run may have saved since.
        source = source._replace(rollout=run.origins.get("actor", (None, None))[0])
    return resolve(source, identity_in)


def _loadable(role: str, folder: Path) -> str:
    """Return a --load with a checkpoint. The frameworks need a tracker file there, which a copy may lack."""
    if tracked(folder.parent) is not None:
        return str(folder.parent)
    (links := Path(writable(last(RUN_DIR)), f"origin_{role}").absolute()).mkdir(parents=True, exist_ok=True)
    for path in (folder, folder.with_name("rollout")):
        (links / path.name).unlink(missing_ok=True)
        (links / path.name).symlink_to(path)
    track(str(links), int(folder.name[-7:]))
    return str(links)


def _needed_load() -> str:
    """Return the --load that must hold a model: any but a --save, and the script's only one while that is empty."""
    *earlier, load = given("--load")[: -1 if given(RUN_DIR) else None] or [""]
    has_other_files = os.path.isdir(load) and os.listdir(load) and not Path(load, "config.json").exists()
    is_meant = "--load" in by_name(typed_words) or earlier or has_other_files
    return load if is_meant and not resumes_itself(load) else ""


def check_origin(args: Namespace, start: Start) -> None:
    """Raise ConfigError if a run without its own checkpoint would begin with something else than its command selects."""
    actor = start.roles["actor"]
    if start.sources or Settings(actor).resumes_from or view(args).debug_rollout_only:
        return
    if Settings(args).branch:
        return _check_branch(args, start, last("--from") or last(RUN_DIR))
    options, load = view(actor), _needed_load()
    is_in_place = is_same_directory(options.load, options.save) and holds_checkpoints(options.load)
    if load and not (is_in_place or (is_same_directory(options.load, load) and os.path.isdir(load))):
        hint = f"To begin with a run's checkpoint, pass --from RUN[:N] with {RUN_DIR}"
        if holds_checkpoints(checkpoints_in(load)):
            hint = f"To begin with that run's checkpoint, replace it by --from {load}[:N]"
        problem = f"--load {load} holds no model that {adapter().package} would load"
        raise ConfigError([f"{problem}, so the run would begin with {options.load or options.hf_checkpoint}. {hint}."])
    if last("--ckpt-step").isdecimal() and not view(args).scratch_dir:
        # Megatron takes 0 for no step, and the frameworks replace the option for --ref-load.
        step = int(last("--ckpt-step"))
        is_applied = loaded_rollout(actor) == step or (options.ckpt_step or tracked(options.load)) == step
        if not (is_applied and path_of(options.load, step).is_dir()):
            problem = f"--ckpt-step {step} selects no checkpoint in {options.load or options.hf_checkpoint}"
            raise ConfigError([f"{problem}. Leave it out, or begin a new {RUN_DIR} with --from RUN:{step}."])


def _check_branch(args: Namespace, start: Start, source: str) -> None:
    """Raise ConfigError unless each role loads its checkpoint of --from, and the dataset position is there."""
    branch = Settings(args).branch
    directory, rollout = branch["actor"]
    for role, role_args in start.roles.items():
        if role not in branch:
            remedy = f"To give its actor a new critic, pass --load {directory} instead"
            raise ConfigError([f"--from {source} has no checkpoint of a critic. {remedy}."])
        if not is_same_directory(view(role_args).load, branch[role][0]):
            problem = f"--from {source} cannot replace the {role}'s `load`, which is {view(role_args).load}"
            raise ConfigError([f"{problem}. Remove it from the file in --custom-config-path."])
    if view(args).num_rollout != 0 and has_lost_position(args, directory, [directory], rollout):
        problem = f"--from {source} lacks its dataset position {position_file(directory, rollout)}"
        raise ConfigError([f"{problem}. Restore that file, or pass --load {directory} to begin with the first prompt."])
