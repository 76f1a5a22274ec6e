"""Choose the checkpoint from which a launch begins, and refuse one that would go back in a run or abandon it."""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from pathlib import Path

from trainer_hooks.arguments import RunPoint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.runs.directory import RunDirectory, resolve, run_name
from trainer_hooks.trainer.checkpoint_files import (
    complete,
    goes_on,
    loaded_state,
    read_state,
    rollout_of,
    save_directory,
    saves_where_it_loads,
)

logger = logging.getLogger(__name__)


def _checkpoints(run: RunDirectory) -> list[Path]:
    """List the complete checkpoints that a new run in this directory would abandon, oldest first."""
    own = [checkpoint.folders["actor"] for checkpoint in run.checkpoints()] if run.first else []
    return own[::-1] or complete(run.path / "checkpoints")


def choose_start(args: argparse.Namespace) -> None:
    """Set `args.load`, `args.from_rollout` and `args.origin`, or raise ValueError.

    `from_rollout` is the one checkpoint in `load` that a new branch may load. `origin` names the other run from which
    this one has begun, relative to the output directory, so that a repeated command can be told from a changed one.
    `args.parent` has that run's identity and the rollout, which outlast a move.
    """
    run = RunDirectory(args.output_dir)
    named = args.from_run or (RunPoint(args.load) if args.load and not goes_on(args) else None)
    args.origin = named and str(named._replace(directory=os.path.relpath(named.directory, args.output_dir)))
    resumes = _find_unfinished(args, run)
    if goes_on(args):
        # Releases up to 0.7.0 recorded no origin, and had only --load.
        origin = (state := loaded_state(args)).get("origin", None if args.from_run else args.origin)
        args.parent = state.get("parent")
        if named and args.origin != origin and not (args.parent and _is_parent(named, *args.parent)):
            raise ValueError(_refusal(args, named, f"the run in {args.output_dir} has not begun there"))
        args.origin = origin
    elif args.from_run:
        if args.load is not None:
            raise ValueError(f"--from {args.from_run}: --load {args.load} also names a checkpoint; choose one")
        checkpoint = resolve(args.from_run)
        args.load, args.from_rollout = str(checkpoint.folders["actor"].parent), checkpoint.rollout
        args.parent = run_name(checkpoint.folders["actor"]), checkpoint.rollout
    _refuse_losses(args, run, named)
    if resumes:
        logger.warning("Resuming the unfinished run in %s from %s.", args.output_dir, args.load)
    elif (
        "output_dir" in args.given
        and run.stepped is not None
        and not (run.is_finished or goes_on(args) or _uses(args, run))
    ):
        logger.warning(
            "The unfinished run in %s has no checkpoint, so its training up to rollout %d cannot be resumed. "
            "Set or lower --save-interval to prevent this.",
            args.output_dir, run.stepped,
        )  # fmt: skip


def _find_unfinished(args: argparse.Namespace, run: RunDirectory) -> bool:
    """If an explicit `--output-dir` holds an unfinished run that saves where the command does, point `--load` there."""
    resumed = copy(args)
    resumed.load = str(save_directory(args))
    may_resume = "output_dir" in args.given and (args.save or args.save_interval) and not run.is_finished
    if not may_resume or goes_on(args) or not goes_on(resumed):
        return False
    args.load = resumed.load
    return True


def _is_parent(point: RunPoint, name: str, rollout: int) -> bool:
    """Return whether `point` names that checkpoint of that run, which may have moved since, or be gone."""
    newest = next(RunDirectory(point.directory).checkpoints(), None)
    return point.rollout in (None, rollout) and (newest is None or run_name(newest.folders["actor"]) == name)


def _uses(args: argparse.Namespace, run: RunDirectory) -> bool:
    """Return whether the launch resumes from the directory that holds the checkpoints of `run`."""
    is_resume = args.load is not None and args.from_rollout is None
    return is_resume and any(Path(args.load).resolve() == found.parent.resolve() for found in _checkpoints(run)[-1:])


def _refuse_losses(args: argparse.Namespace, run: RunDirectory, named: RunPoint | None) -> None:
    """Raise ValueError if the launch would save among checkpoints, or take over a log, that it does not continue."""
    option, abandoned = "--output-dir", [] if _uses(args, run) else _checkpoints(run)
    if goes_on(args):  # It loads a copy. A run that an earlier release has rolled back also has checkpoints of old.
        loaded = loaded_state(args)["rollout_id"]
        abandoned = [found for found in abandoned if loaded < rollout_of(found) <= max(run.logged, default=-1)]
    saves_elsewhere = (args.save or args.save_interval) and not saves_where_it_loads(args)
    if saves_elsewhere and (in_the_way := complete(save_directory(args))):
        option, abandoned = "--save" if args.save else option, in_the_way
    if not abandoned:
        return
    directory, last = abandoned[-1].parent, abandoned[-1].name
    if args.load is not None and not _repeats_branch(args, abandoned[-1]):
        raise ValueError(_refusal(args, named or RunPoint(args.load), f"{directory} holds checkpoints up to {last}"))
    raise ValueError(
        f"{option}: {directory} holds checkpoints of another run, up to {last}; "
        f"resume it (--load {directory}) or choose another {option}"
    )


def _repeats_branch(args: argparse.Namespace, checkpoint: Path) -> bool:
    with suppress(CheckpointDamaged):
        return args.origin is not None and read_state(checkpoint).get("origin") == args.origin
    return False


def _refusal(args: argparse.Namespace, point: RunPoint, reason: str) -> str:
    """Return the error for a launch that would go back to `point` in place, with the command that branches there."""
    names = (f"{args.output_dir}-branch-{number}" for number in itertools.count(1))
    new = next(name for name in names if not os.path.exists(name))
    changes = {"--load": None, "--from": str(point), "--output-dir": new}
    changes |= {"--save": args.save and f"{new}/checkpoints", "--save-hf": args.save_hf and f"{new}/hf"}
    option = "--from" if args.from_run else "--load"
    return (
        f"{option} {point}: {reason}, and no launch goes back in a run or replaces it. Leave out {option} to stay "
        f"with that run, or begin a branch with: {command_with(changes)}"
    )


def command_with(changes: Mapping[str, str | None]) -> str:
    """Return this process's command line with other values for some options. None leaves an option out."""
    words, given = ["python", "-m", "trainer_hooks.trainer"], iter(sys.argv[1:])
    for word in given:
        if word in changes:
            next(given, None)
        elif word.partition("=")[0] not in changes:
            words.append(word)
    for option, value in changes.items():
        words += [option, value] if value else []
    return shlex.join(words)
