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
from dataclasses import dataclass, field
from pathlib import Path

from trainer_hooks.arguments import RunPoint
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.events.log import iter_events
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


@dataclass
class StoredRun:
    """What a run's directory and its event log say about the run.

    Attributes:
        saves: The values that its `--save` has had.
        trained, saved: The last rollout that it has trained, and that of its latest checkpoint, or -1.
        finished: The most rollouts with which a launch has finished it.
        is_finished: Whether its last launch has finished it.
    """

    directory: Path
    name: str = ""
    saves: list[Path] = field(default_factory=list)
    trained: int = -1
    saved: int = -1
    finished: int = 0
    is_finished: bool = False

    @classmethod
    def read(cls, directory: str) -> StoredRun:
        """Read the run in `directory`, which need not exist."""
        run = cls(Path(directory))
        with suppress(OSError, ValueError):  # A resume reports a damaged log later, and a new run sets it aside.
            for event in iter_events(run.directory / "events.jsonl"):
                if event.kind == "run_started":
                    run.name, run.is_finished = event["run"], False
                    run.saves += [run.directory / event["save"]] if event.get("save") else []
                elif event.kind == "run_finished":
                    run.finished, run.is_finished = max(run.finished, event["rollouts"]), True
                elif event.kind == "committed":
                    run.trained = event["rollout_id"]
                elif event.kind in ("checkpoint", "restored"):
                    run.saved = max((step[0] for step in event["steps"].values() if step), default=-1)
        return run

    def checkpoints(self) -> list[Path]:
        """List the complete checkpoints in the directory in which the run has last saved, oldest first."""
        for directory in reversed(self.saves):
            with suppress(CheckpointDamaged):  # Another run may have taken the directory over.
                if (found := complete(directory.resolve())) and read_state(found[0])["run"] == self.name:
                    return found
        return complete(self.directory / "checkpoints")


def choose_start(args: argparse.Namespace) -> None:
    """Set `args.load`, `args.from_rollout` and `args.origin`, or raise ValueError.

    `from_rollout` is the one checkpoint in `load` that a new branch may load. `origin` names the other run from which
    this one has begun, relative to the output directory, so that a repeated command can be told from a changed one.
    """
    run = StoredRun.read(args.output_dir)
    named = args.from_run or (RunPoint(args.load) if args.load and not goes_on(args) else None)
    args.origin = named and str(named._replace(directory=os.path.relpath(named.directory, args.output_dir)))
    resumes = _find_unfinished(args, run)
    if goes_on(args):
        # Releases up to 0.7.0 recorded no origin, and had only --load.
        origin = loaded_state(args).get("origin", None if args.from_run else args.origin)
        if named and args.origin != origin:
            raise ValueError(_refusal(args, named, f"the run in {args.output_dir} has not begun there"))
        args.origin = origin
    elif args.from_run:
        _select(args, args.from_run)
    _refuse_losses(args, run, named)
    if resumes:
        logger.warning("Resuming the unfinished run in %s from %s.", args.output_dir, args.load)
    elif "output_dir" in args.given and run.trained >= 0 and not (run.is_finished or goes_on(args) or _uses(args, run)):
        logger.warning(
            "The unfinished run in %s has no checkpoint, so its training up to rollout %d cannot be resumed. "
            "Set or lower --save-interval to prevent this.",
            args.output_dir, run.trained,
        )  # fmt: skip


def _find_unfinished(args: argparse.Namespace, run: StoredRun) -> bool:
    """If an explicit `--output-dir` holds an unfinished run that saves where the command does, point `--load` there."""
    resumed = copy(args)
    resumed.load = str(save_directory(args))
    may_resume = "output_dir" in args.given and (args.save or args.save_interval) and not run.is_finished
    if not may_resume or goes_on(args) or not goes_on(resumed):
        return False
    args.load = resumed.load
    return True


def checkpoints_at(directory: str) -> dict[int, Path]:
    """Return by rollout the checkpoints that a run's directory, its `--save`, or one checkpoint's own path names."""
    path = Path(directory)
    found = StoredRun.read(directory).checkpoints() or complete(path) or {path} & set(complete(path.parent))
    return {rollout_of(checkpoint): checkpoint for checkpoint in found}


def _select(args: argparse.Namespace, point: RunPoint) -> None:
    """Find the checkpoint that `--from` names."""
    if args.load is not None:
        raise ValueError(f"--from {point}: --load {args.load} also names a checkpoint to begin with; choose one")
    by_rollout = checkpoints_at(point.directory)
    if not by_rollout:
        raise ValueError(f"--from {point}: there is no complete checkpoint; name a run's --output-dir or its --save")
    rollout = max(by_rollout) if point.rollout is None else point.rollout
    if rollout not in by_rollout:
        kept = ", ".join(map(str, by_rollout))
        raise ValueError(
            f"--from {point}: that run has only the checkpoints of the rollouts {kept}; choose one of them"
        )
    args.load, args.from_rollout = str(by_rollout[rollout].parent), rollout


def _uses(args: argparse.Namespace, run: StoredRun) -> bool:
    """Return whether the launch resumes from the directory that holds the checkpoints of `run`."""
    is_resume = args.load is not None and args.from_rollout is None
    return is_resume and any(Path(args.load).resolve() == found.parent.resolve() for found in run.checkpoints()[-1:])


def _refuse_losses(args: argparse.Namespace, run: StoredRun, named: RunPoint | None) -> None:
    """Raise ValueError if the launch would save among checkpoints, or take over a log, that it does not continue."""
    option, abandoned = "--output-dir", [] if _uses(args, run) else run.checkpoints()
    if goes_on(args):  # It loads a copy. A run that an earlier release has rolled back also has checkpoints of old.
        loaded = loaded_state(args)["rollout_id"]
        abandoned = [found for found in abandoned if loaded < rollout_of(found) <= run.saved]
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
