"""Checkpoints of a run, and the rollouts since then: written beside the training, whole or not at all."""

from __future__ import annotations

import argparse
import json
import logging
import math
import os
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from datetime import datetime
from pathlib import Path
from typing import Any

from trainer_hooks.cells.health import death_of, first_line
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.snapshot import CheckpointDamaged
from trainer_hooks.trainer.data import PromptData, Sample
from trainer_hooks.training.group import ModelGroup

logger = logging.getLogger(__name__)

#: The driver's own state; the last file of a checkpoint.
STATE = "run.json"
#: Checkpoints in a row that may fail, nobody having died, before the run ends: a full disk is no passing trouble.
_FAILURES = 3


class RunLost(RuntimeError):
    """The run cannot go on by itself; the message ends with the command that does."""


class Checkpoints:
    """Saves and restores the state of each role (of one cell; all hold the same), data position and weight version.

    A checkpoint costs the run the time of a copy in memory. It counts when every file is on disk and was read back;
    one that fails is made up for after the next rollout.
    """

    def __init__(
        self, args: argparse.Namespace, run: str, groups: Mapping[str, ModelGroup], prompts: PromptData
    ) -> None:
        """run: its name in the event log. groups: its trainer cells by role."""
        self.args = args
        self.run = run
        self.groups = groups
        self.actor = groups["actor"]
        self.log = self.actor.log
        self.prompts = prompts
        self.directory = save_directory(args)
        self._thread = ThreadPoolExecutor(1, "checkpoint")  # waits for the files while the run goes on
        self._writing: Future[None] | None = None
        self._failures = 0
        for unfinished in self.directory.glob("rollout-*.partial"):  # of a driver that died
            shutil.rmtree(unfinished)
        self.spill = Spill(Path(args.output_dir) / "spill", args)
        self._accepted = {event["rollout_id"] for event in self.log.recovered if event.kind == "accepted"}
        if not self._accepted:  # what is there is another run's
            self.spill.forget_through(math.inf)

    def keep(self, rollout_id: int, samples: Sequence[Sample]) -> None:
        """A finished rollout, before the log says that it is accepted."""
        self._accepted.add(rollout_id)
        if self.args.save or self.args.save_interval:
            self.spill.write(rollout_id, samples)

    def kept(self, rollout_id: int) -> list[Sample] | None:
        """A rollout that was finished and accepted before a restore, None if it has to be generated."""
        return self.spill.read(rollout_id) if rollout_id in self._accepted else None

    # -- going back ---------------------------------------------------------------------------------------------

    def resume(self) -> int:
        """Restore the newest complete checkpoint of `--load`; returns the rollout to go on with (0: from the start)."""
        if self.args.load is None:
            return 0
        return self._restore(complete(Path(self.args.load)))

    def recover(self, cause: NoLiveCells) -> int:
        """No cell holds the run's state any more: go back to the newest complete checkpoint within this run. Returns the
        rollout to go on with.

        Raises RunLost with the command that goes on: cells are not replaced, none came back, or there is no checkpoint.
        """
        self._settle(wait=True)
        saves = self.args.save or self.args.save_interval  # else what is there is another run's
        found = complete(self.directory) if saves else []
        if not found and self.args.load is not None:  # it had not saved one of its own yet
            found = complete(Path(self.args.load))
        if not found or not self.args.use_fault_tolerance:
            raise RunLost(f"{cause}; {_hint(found)}") from cause
        try:
            return self._restore(found)
        except (NoLiveCells, CheckpointDamaged) as error:
            raise RunLost(f"{error}; {_hint(found)}") from error

    def _restore(self, found: list[Path]) -> int:
        """Load the newest checkpoint that is whole; returns the rollout after it.

        Raises CheckpointDamaged: none is; NoLiveCells.
        """
        for checkpoint in reversed(found):
            try:
                state = _read_state(checkpoint)
                for role, group in self.groups.items():
                    group.restart_from(str(checkpoint / role), state["files"][role])
                break
            except CheckpointDamaged as damage:
                logger.warning("%s is left out: %s", checkpoint, first_line(damage))
                if checkpoint == found[0]:
                    raise
        self.actor.version = max(self.actor.version, state["version"])  # never back: rollout cells may hold newer ones
        # rollouts that were accepted after it are taken from the spill; those that are not there are generated again
        lost = sorted(r for r in self._accepted if r > state["rollout_id"] and self.spill.read(r) is None)
        self._accepted.difference_update(lost)
        self.actor.arbiter.restore(checkpoint.name, state["steps"], self.actor.version, lost)
        self.prompts.load_state_dict(state["data"])
        return int(state["rollout_id"]) + 1

    # -- saving -------------------------------------------------------------------------------------------------

    def maybe_save(self, rollout_id: int) -> None:
        """After a rollout. The last one's checkpoint is complete when this returns."""
        self._settle(wait=False)
        every = self.args.save_interval
        last = rollout_id + 1 == self.args.num_rollout
        due = bool(every and (rollout_id + 1) % every == 0) or bool(self.args.save and last)
        if due or (self._failures and self._writing is None):
            self._settle(wait=True)
            self._begin(rollout_id)
        while last and self._writing is not None:
            self._settle(wait=True)
            if self._failures:
                self._begin(rollout_id)

    def _begin(self, rollout_id: int) -> None:
        """Let a cell of each role copy its state and begin to write it."""
        partial = self.directory / f"rollout-{rollout_id:07d}.partial"
        shutil.rmtree(partial, ignore_errors=True)
        began = time.monotonic()
        savings = {}
        for role, group in self.groups.items():
            (partial / role).mkdir(parents=True)
            savings[role] = group.begin_save(str(partial / role))
        state = {
            "run": self.run,
            "shards": shards(self.args),
            "rollout_id": rollout_id,
            "version": self.actor.version,
            "data": self.prompts.state_dict(),
            "steps": {role: self.actor.arbiter.committed.get(role) for role in self.groups},  # the last that stand
        }
        self._writing = self._thread.submit(self._complete, partial, state, savings, began)

    def _settle(self, *, wait: bool) -> None:
        """Finish the checkpoint that is being written, if it is ready or `wait`.

        Raises OSError, CheckpointDamaged: the third in a row, and nobody died of it.
        """
        writing = self._writing
        if writing is None or not (wait or writing.done()):
            return
        self._writing = None
        error = writing.exception()
        self._failures = 0 if error is None else self._failures + 1
        if error is not None and death_of(error) is None and self._failures >= _FAILURES:
            raise error

    def _complete(
        self, partial: Path, state: dict[str, Any], savings: dict[str, Callable[[], dict[str, str]]], began: float
    ) -> None:
        """When the files are there: give the checkpoint its name, and drop what it replaces."""
        try:
            files = {role: digests() for role, digests in savings.items()}
            _write(partial / STATE, json.dumps({**state, "files": files}, indent=1))
            target = partial.with_suffix("")
            shutil.rmtree(target, ignore_errors=True)
            os.replace(partial, target)
        except Exception as error:  # whatever it was: the state is still there, and saved again
            shutil.rmtree(partial, ignore_errors=True)
            self.log.append("checkpoint_failed", checkpoint=partial.stem, cause=first_line(error))
            logger.warning("checkpoint %s failed: %s", partial.stem, first_line(error))
            raise
        self.log.append(
            "checkpoint",
            checkpoint=target.name,
            steps=state["steps"],
            version=state["version"],
            seconds=time.monotonic() - began,
        )
        found = complete(self.directory)
        for old in found[: -self.args.save_retain]:
            shutil.rmtree(old)
        oldest = found[-self.args.save_retain :][0]  # it may have to stand in for the newest
        self.spill.forget_through(int(oldest.name.split("-")[1]))


def _hint(found: list[Path]) -> str:
    """The original command, plus `--load` where there is something to load."""
    words = ["python", "-m", "trainer_hooks.trainer", *sys.argv[1:]]
    while "--load" in words:
        at = words.index("--load")
        del words[at : at + 2]
    if not found:
        return f"there is no checkpoint (see --save-interval); start again with: {shlex.join(words)}"
    return f"go on with: {shlex.join([*words, '--load', str(found[-1].parent)])}"


def _write(path: Path, text: str) -> None:
    """On disk when this returns, whole or not at all."""
    partial = path.with_suffix(".partial")
    with open(partial, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(partial, path)


# -- what is there before a run begins ------------------------------------------------------------------------------


def save_directory(args: argparse.Namespace) -> Path:
    return Path(args.save or Path(args.output_dir) / "checkpoints")


def complete(directory: Path) -> list[Path]:
    """Complete checkpoints in `directory`, oldest first."""
    return sorted(p.parent for p in directory.glob(f"rollout-*/{STATE}") if not p.parent.name.endswith(".partial"))


def _read_state(checkpoint: Path) -> dict[str, Any]:
    """The driver's own state of a checkpoint. Raises CheckpointDamaged."""
    try:
        return dict(json.loads((checkpoint / STATE).read_text()))
    except ValueError as error:
        raise CheckpointDamaged(f"{checkpoint / STATE} is damaged: {error}") from error


def loaded_state(args: argparse.Namespace) -> dict[str, Any]:
    """Of the newest checkpoint of `--load` in which it can be read. Raises ValueError: there is none."""
    problem = "no complete checkpoint in there"
    for checkpoint in reversed(complete(Path(args.load))):
        try:
            return _read_state(checkpoint)
        except CheckpointDamaged as error:
            problem = str(error)
    raise ValueError(f"--load {args.load}: {problem}")


def shards(args: argparse.Namespace) -> str:
    """What the files of a cell's state depend on."""
    tp, pp = args.tensor_model_parallel_size, args.pipeline_model_parallel_size
    return f"TP {tp}, PP {pp} and {args.trainer_cell_size} ranks"


def goes_on(args: argparse.Namespace) -> bool:
    """Whether `--load` goes on with the run that left its log in the output directory."""
    log = Path(args.output_dir) / "events.jsonl"
    if args.load is None or not log.exists():
        return False
    with open(log) as file, suppress(ValueError, KeyError):
        return bool(json.loads(file.readline())["run"] == loaded_state(args)["run"])
    return False


def first_day(args: argparse.Namespace) -> datetime:
    """When the run began that `--load` goes on with, now for a new one."""
    return datetime.now() if args.load is None else datetime.fromisoformat(loaded_state(args)["data"]["day"])


def check_checkpoints(args: argparse.Namespace, prompts: PromptData) -> None:
    """Raises ValueError: `--load` has no checkpoint that fits this run, or the run would save among another one's: one that
    loses its trainers goes back to the newest that is there."""
    if args.load is not None:
        state = loaded_state(args)
        if (saved := state["shards"]) != (now := shards(args)):
            raise ValueError(f"--load: {args.load} was saved by cells of {saved}, this run's are of {now}")
        try:
            deepcopy(prompts).load_state_dict(state["data"])
        except ValueError as error:
            raise ValueError(f"--load: {error}") from error
    directory = save_directory(args)
    own = args.load is not None and Path(args.load).resolve() == directory.resolve()
    if (args.save or args.save_interval) and not own and (found := complete(directory)):
        option = "--save" if args.save else "--output-dir"
        raise ValueError(
            f"{option}: {directory} holds checkpoints of another run, up to {found[-1].name}; "
            f"go on with it (--load {directory}) or save somewhere else"
        )


# -- finished rollouts ----------------------------------------------------------------------------------------------

#: A spilled rollout fits a run only if these are what they were.
_SHAPE = (
    "rollout_batch_size",
    "n_samples_per_prompt",
    "rollout_seed",
    "prompt_data",
    "rm_type",
    "custom_rm_path",
    "reward_key",
)


class Spill:
    """Finished rollouts on disk until a checkpoint holds what was learned from them, so that none has to be made again.

    A rollout that is taken up again after a restore is the one that was accepted: its samples are in the event log already
    and were made with the very weights that the checkpoint restored (or, some rollouts after it, with those that the run
    comes to again). Samples that JSON cannot hold (a reward function's own objects) are not kept; such a rollout is
    generated again.
    """

    def __init__(self, directory: Path, args: argparse.Namespace) -> None:
        self.directory = directory
        self._shape = {name: getattr(args, name) for name in _SHAPE}

    def write(self, rollout_id: int, samples: Sequence[Sample]) -> None:
        """Keep a finished rollout, on disk when this returns."""
        try:
            text = "\n".join([json.dumps(self._shape), *(json.dumps(s.to_dict()) for s in samples)])
        except (TypeError, ValueError):
            return
        self.directory.mkdir(parents=True, exist_ok=True)
        _write(self._path(rollout_id), text)

    def read(self, rollout_id: int) -> list[Sample] | None:
        """The samples of a rollout, None if it is not here or was made with other options."""
        if not self._path(rollout_id).exists():
            return None
        shape, *samples = map(json.loads, self._path(rollout_id).read_text().splitlines())
        return [Sample.from_dict(sample) for sample in samples] if shape == self._shape else None

    def forget_through(self, rollout_id: float) -> None:
        """A checkpoint holds what was learned from these."""
        for path in self.directory.glob("rollout-*"):
            if int(path.stem.split("-")[1]) <= rollout_id:
                path.unlink(missing_ok=True)

    def _path(self, rollout_id: int) -> Path:
        return self.directory / f"rollout-{rollout_id:07d}.jsonl"
