"""What a new run begins with: apply --from, and refuse a --load or --ckpt-step that the framework would pass over."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import RunPoint
from trainer_hooks.frameworks.checkpoints.branches import Checkpoint, checkpoints_in, resolve
from trainer_hooks.frameworks.checkpoints.directories import (
    holds_checkpoints,
    is_same_directory,
    path_of,
    position_file,
    tracked,
)
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.log_replay import LogReplay, readable_events
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.resume import Start, has_lost_position
from trainer_hooks.frameworks.checkpoints.roles import critic_directory
from trainer_hooks.frameworks.launcher.run_dir import Command
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

_OTHER_ORIGINS = ("--ckpt-step", "--start-rollout-id", "--finetune", "--critic-load")


def parse_with_branch[T](parse: Callable[[], T], command: Command) -> T:
    """Call `parse`, which is the framework's parser, with the checkpoint of --from in place of what the script loads."""
    if command.source is None or not (branch := _branch(command, command.source)):
        return parse()

    def choose(args: Namespace) -> None:
        """Load as a resume would. The script's load options describe its initial weights."""
        vars(args).update(load=branch["actor"].directory, ckpt_step=None, finetune=False)
        args.no_load_optim = view(args).no_save_optim or "--no-load-optim" in command.users
        args.no_load_rng = view(args).no_save_rng or "--no-load-rng" in command.users
        Settings(args).branch = {role: (directory, rollout) for role, (directory, rollout) in branch.items()}
        Settings(args).resumes_run = True

    with adapter().around_validation(choose, lambda args: setattr(args, "start_rollout_id", None)):
        return parse()


def _branch(command: Command, source: RunPoint) -> dict[str, Checkpoint]:
    """Return each role's checkpoint in `source`, or {} once the run has its own."""
    if not command.run_dir:
        raise ConfigError([f"--from {source} begins a new run, which needs a directory; add {RUN_DIR} NEW_DIR"])
    actor, log = checkpoints_in(command.run_dir), Path(command.run_dir, "events.jsonl")
    if all(map(holds_checkpoints, (actor, *filter(os.path.isdir, [critic_directory(actor)])))):
        if not log.exists():
            raise ConfigError([f"--from {source} begins a new run, but {actor} has checkpoints; pass a new {RUN_DIR}"])
        return {}
    for flag in command.users.keys() & {*_OTHER_ORIGINS, "--load"}:
        raise ConfigError([f"--from {source} already says what the run begins with; leave out {flag}"])
    if source.rollout is None and RestartState.current().is_restart:  # The other run may have saved since.
        rollout, _ = LogReplay(readable_events([log])).origins.get("actor", (None, None))
        source = source._replace(rollout=rollout)
    return resolve(source)


def check_origin(args: Namespace, start: Start, command: Command) -> None:
    """Raise ConfigError if a run without its own checkpoint would begin with something else than its command selects."""
    if any((start.sources or {}).values()) or view(args).debug_rollout_only:
        return
    actor = start.roles["actor"]
    if Settings(args).branch:
        return _check_branch(args, start, str(command.source))
    options = view(actor)
    is_in_place = is_same_directory(options.load, options.save) and holds_checkpoints(options.load)
    is_loaded = is_same_directory(options.load, command.load) and os.path.isdir(options.load)
    if command.load and not (is_loaded or is_in_place):
        hint = f"To begin with a run's checkpoint, pass --from RUN[:N] with {RUN_DIR}"
        if holds_checkpoints(checkpoints_in(command.load)):
            hint = f"To begin with that run's checkpoint, replace it by --from {command.load}[:N]"
        problem = f"--load {command.load} holds no model that {adapter().package} would load"
        raise ConfigError([f"{problem}, so the run would begin with {options.load or options.hf_checkpoint}. {hint}."])
    if (step := command.step) is not None and not view(args).scratch_dir:
        # Megatron takes 0 for no step, and the frameworks replace the option for --ref-load.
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
