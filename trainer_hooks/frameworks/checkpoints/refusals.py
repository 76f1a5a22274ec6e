"""Build the error messages for a run that cannot be resumed. The decisions are in `history.py` and `load_options.py`."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Sequence

from trainer_hooks.frameworks.checkpoints.directories import (
    finish_times,
    holds_checkpoints,
    is_complete,
    latest_in,
    path_of,
    tracker_of,
)
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.seam.option_view import view


def new_directories(args: Namespace, *, of_log: bool = True) -> str:
    """Return the options that give a new run its directories. --run-dir replaces --save, so it alone can do that."""
    if view(args).run_dir:
        return "a new --run-dir"
    return "a new --output-dir and a new --save" if of_log else "a new --save"


def choices(args: Namespace, *directories: str | None) -> str:
    """Return the remedy for a "cannot be resumed" error: continue in a new run, or start over.

    It offers the first of `directories` that has checkpoints. Neither choice writes there.
    """
    load, new = next(filter(holds_checkpoints, directories), "DIRECTORY"), new_directories(args)
    how = f"--from {load}[:N] with {new}" if view(args).run_dir else f"--load {load} [--ckpt-step N] with {new}"
    return f"To continue from a checkpoint, pass {how}. To start over, pass {new}, and --load the initial model."


def remedy_for(history: History, args: Namespace) -> str:
    """Return the remedy text of `choices` for a run. It offers where the actor has saved last."""
    return choices(args, view(args).save, history.last_directory("actor", view(args).save))


def explain_rollback(args: Namespace, rollout: int, later: int) -> str:
    """Return that a launch may not go back to `rollout`, and the options that begin a branch there."""
    script = os.path.basename(sys.argv[0])
    return (
        f"The run would go on after rollout {rollout}, but has a complete checkpoint of rollout {later}, and no launch "
        f"goes back in place. To continue the run, leave out --ckpt-step. To begin a branch, leave out any --output-dir "
        f"too, and put this before {script}: --run-dir NEW_DIR --from {args.output_dir}:{rollout}"
    )


def explain_missing(history: History, args: Namespace, rollout: int) -> str:
    """Return that the run's checkpoints after `rollout` are out of sight, and the remedies."""
    missing = history.missing_after(rollout, options_by_role(args))
    latest, directory = missing[0]
    paths = " and ".join(str(path_of(save, number)) for number, save in missing)
    is_standing = (history.load_options_behind("actor", -1) or {}).get("ckpt_step") == rollout
    without = remedy_for(history, args) if is_standing else f"If it is gone for good, add --ckpt-step {rollout}."
    return (
        f"The run has saved {paths}, but cannot find it or the tracker file hides it. Restore it and write {latest} into "
        f"{tracker_of(directory)}, or pass the directory that now holds it as --load. {without}"
    )


def explain_damage(history: History, args: Namespace, rollout: int, damaged: Sequence[str]) -> str:
    """Return that the checkpoint of `rollout` cannot be loaded, and the remedies. `damaged` describes each bad file."""
    more = f" ({len(damaged)} of its files are damaged or missing)" if len(damaged) > 1 else ""
    remedy = "Restore its files, or wait until their copy has finished, and run the same command."
    points = history.resume_points(args) if history.first is not None else ()
    if earlier := [point for point in points if point < rollout]:
        remedy += f" If it is beyond repair, add --ckpt-step {max(earlier)}."
    directory = history.last_directory("actor", view(args).load)
    problem = f"The checkpoint of rollout {rollout} cannot be loaded: {damaged[0]}{more}"
    return f"{problem}. {remedy} {choices(args, directory)}"


def explain_undone_rollback(args: Namespace, rollout: int, directory: str) -> str:
    """Return that the latest checkpoint in `directory` was rolled back, and how to go on from either state."""
    return (
        f"The latest checkpoint in --save {directory}, of rollout {rollout}, is one that the run has rolled back. To "
        f"resume the run, write the rollout of its own last checkpoint into {tracker_of(directory)}. "
        + choices(args, options_by_role(args)["actor"].save)
    )


def explain_loss(history: History, args: Namespace) -> str:
    """Return why a run has no checkpoint to resume from, and which options prevent that."""
    trained = history.trained
    lost = f"the training of rollouts {min(trained)} to {max(trained)} is lost" if trained else "no step was taken"
    roles = options_by_role(args)
    if "critic" in roles and set(dict(history.completed["actor"]).values()) & set(history.save_directories["critic"]):
        return f"The actor and the critic have overwritten each other's checkpoints in one --save, and {lost}."
    if points := history.resume_points(args):
        return explain_missing(history, args, max(points))
    saves = [view(role_args).save for role_args in roles.values()]
    last_saves = [history.last_directory(role, save) for role, save in zip(roles, saves, strict=True)]
    for directory in filter(None, saves + last_saves):
        latest = latest_in(directory)
        if latest is not None and history.identity_of(directory, latest) not in (None, *history.drivers):
            return _explain_other_run(history, directory, latest)
    if "critic" in roles and any(history.checkpoints(role, roles) for role in roles) and not history.has_checkpoint:
        names = " and ".join(map(str, last_saves))
        return f"The actor and the critic have no checkpoint of the same rollout in {names}, and {lost}."
    if history.expects_checkpoint(args):
        return (
            f"The run should have a checkpoint, but --save {' and '.join(map(str, last_saves))} shows none that it can "
            "use. Check that storage and try again. If the checkpoints were moved, name their new directory in --save."
        )
    options = view(args)
    latest = latest_in(options.save)
    if latest is not None and latest > max(history.covered, default=-1) and history.has_saved_to(options.save):
        return (
            f"--save {options.save} has no checkpoint of this run that its event log covers, because the log ends "
            f"before rollout {latest}."
        )
    if options.save and options.save_interval:
        remedy = "Set --recovery-save-interval N to save earlier"
        return f"--save {options.save} has no checkpoint of this run yet, and {lost}. {remedy}."
    return f"There is no checkpoint, and {lost}. Set --save DIRECTORY and --save-interval N to resume automatically."


def _explain_other_run(history: History, directory: str, latest: int) -> str:
    """Return that another run has saved the `latest` checkpoint in `directory`, and what is left there of this run."""
    times = finish_times(directory)
    complete = (rollout for rollout in times.keys() & history.covered if is_complete(directory, rollout))
    left = [rollout for rollout in complete if history.wrote(directory, rollout, times[rollout])]
    rest = f"This run's last one there is of rollout {max(left)}" if left else "None of this run's is left there"
    return (
        f"The latest checkpoint in --save {directory}, of rollout {latest}, belongs to another run, with cells or "
        f"without. {rest}."
    )
