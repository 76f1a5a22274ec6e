"""Save checkpoints of the built-in trainer in the background, and restore them."""

from __future__ import annotations

import argparse
import json
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from megatron_rollout.model.config_summary import changed_settings
from megatron_rollout.runtime.directories import set_aside, write_atomically
from trainer_hooks.cells.quorum import NoLiveCells, Position
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.health import death_of, first_line
from trainer_hooks.events.formats import CHECKPOINT_FORMAT
from trainer_hooks.events.log import sync_directory
from trainer_hooks.migrations.built_in import migrate_data_position
from trainer_hooks.samples.ahead import OpenRollouts
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.ending import CANCELLED, Ending
from trainer_hooks.stop.listener import listener
from trainer_hooks.trainer.checkpoint_files import (
    KEPT_OPTIONS,
    STATE,
    checkpoint_of,
    complete,
    loadable,
    model_dimensions,
    read_state,
    recorded_options,
    rollout_of,
    save_directory,
    shards,
)
from trainer_hooks.trainer.data import PromptData, Sample
from trainer_hooks.trainer.origin import command_with
from trainer_hooks.trainer.spill import Spill
from trainer_hooks.trainer.step.driver import ModelGroup

logger = logging.getLogger(__name__)

#: The run ends after this many consecutive checkpoint failures that no cell death explains, such as a full disk.
_FAILURES = 3
#: Seconds to wait for the spill files that are being written in the background.
_SPILL_S = 600.0


class RunLost(RuntimeError):
    """The run cannot recover by itself. The message ends with the command that resumes it."""


class _RolloutEnd(NamedTuple):
    """The driver's part of a checkpoint, as it was at the end of a rollout."""

    rollout_id: int
    steps: dict[str, Position | None]
    data_position: dict[str, Any]
    open_json: Future[str]


class Checkpoints:
    """Saves and restores each role's training state, the data position, the open rollouts and the weight version.

    The open rollouts are those that `--max-rollouts-ahead` has started but not yet trained.

    All cells of a role hold the same state, so one of them saves it. Training pauses only for a copy to CPU memory. A
    checkpoint is complete once every file has been read back. A failed save is retried after the next rollout.
    """

    def __init__(
        self, args: argparse.Namespace, run: str, groups: Mapping[str, ModelGroup], prompts: PromptData
    ) -> None:
        """`run` is the run's name in the event log, and `groups` has its trainer cells by role."""
        self.args = args
        self.run = run
        self.groups = groups
        self.actor = groups["actor"]
        self.log = self.actor.log
        self.prompts = prompts
        self.directory = save_directory(args)
        self._saves = bool(args.save or args.save_interval)  # Otherwise that directory belongs to another run.
        self._thread = ThreadPoolExecutor(1, "checkpoint")  # Ctrl-C reaches only the main thread.
        self._writing: Future[None] | None = None
        self._failures = 0
        self._abandoned = False
        self._last_end: _RolloutEnd | None = None
        self._published: _RolloutEnd | None = None
        self._options = recorded_options(args)
        #: The options in which the command differs from the loaded checkpoint.
        self.changed_options: list[str] = []
        #: By role, the next step's learning rate as the loaded checkpoint had it, and as it is now.
        self.next_rates: dict[str, tuple[float, float]] = {}
        #: The first checkpoint that was loaded, and its state, which has the digests of its files.
        self._origin: tuple[Path, dict[str, Any]] | None = None
        for unfinished in self.directory.glob("rollout-*.partial") if self._saves else ():  # Left by a dead driver.
            shutil.rmtree(unfinished)
        self.open_rollouts: OpenRollouts[Sample] = OpenRollouts(args, args.rollout_batch_size, prompts=prompts.prompts)
        self._open_json = self._thread.submit(str)
        self.spill = Spill(Path(args.output_dir) / "spill", args, digest=self.open_rollouts.digest)
        self._accepted = {event["rollout_id"] for event in self.log.recovered if event.kind == "accepted"}
        if not self._accepted:  # Any existing spill files belong to another run.
            self.spill.forget_through(math.inf)

    def keep(self, rollout_id: int, samples: Sequence[Sample]) -> None:
        """Write a finished rollout to the spill directory, if the run saves checkpoints.

        Call this before logging the rollout as accepted. With `--max-rollouts-ahead`, the open rollouts are stored too,
        and the file is written in the background.
        """
        self._accepted.add(rollout_id)
        if not self._saves:
            return
        if not self.open_rollouts.ahead:
            return self.spill.write(rollout_id, samples)
        # The trainer replaces the fields of samples and never changes them, so shallow copies suffice.
        shallow = {id(sample): copy(sample) for sample in chain(samples, *chain(*self.open_rollouts.groups))}
        state, batch = deepcopy((vars(self.open_rollouts), samples), shallow)
        text = self._open_json = self._thread.submit(json.dumps, state, default=Sample.to_dict)
        self._thread.submit(lambda: self.spill.write(rollout_id, batch, text.result()))

    def kept(self, rollout_id: int) -> list[Sample] | None:
        """Return the spilled samples of a rollout that was accepted before a restore, or None if it must be generated."""
        samples = self.spill.read(rollout_id) if rollout_id in self._accepted else None
        if samples is not None:
            self._load_open(self.spill.open_after(rollout_id))
        return samples

    def _load_open(self, text: str) -> None:
        saved_state = json.loads(
            text or "{}", object_hook=lambda fields: Sample.from_dict(fields) if "status" in fields else fields
        )
        self.open_rollouts.restore(saved_state)
        self._open_json = self._thread.submit(str, text if self.open_rollouts.groups else "")

    def resume(self) -> int:
        """Restore the checkpoint that `--load` or `--from` selects. Return the next rollout id, which is 0 without one."""
        if self.args.load is None:
            return 0
        return self._restore(loadable(self.args))

    def recover(self, cause: NoLiveCells) -> int:
        """Restore the newest checkpoint after all trainer cells were lost, and return the next rollout id.

        After a `RecoveryTimeout`, the cells are still alive. They save the last trained rollout, before the stuck
        role's cells are replaced.

        Raises:
            RunLost: Fault tolerance is off, no cell could be restarted, no checkpoint is usable, or the spill hangs.
        """
        self._settle(wait=True)
        if isinstance(cause, RecoveryTimeout):
            if self._savable_end() is not None and (problem := self._save_last_rollout()):
                logger.warning("The cells have not saved before the restart, because %s.", problem)
            for group in self.groups.values():
                group.kill_stuck_cells()
        checkpoints = self._resumable()
        if not checkpoints or not self.args.use_fault_tolerance:
            raise RunLost(f"{cause}; {self._hint(checkpoints)}") from cause
        try:
            return self._restore(checkpoints)
        except (NoLiveCells, CheckpointDamaged) as error:
            raise RunLost(f"{error}; {self._hint(checkpoints)}") from error

    def can_recover(self) -> bool:
        """Return whether there is a checkpoint to recover from, or the live cells could save one now."""
        return self._savable_end() is not None or bool(self._resumable())

    def _savable_end(self) -> _RolloutEnd | None:
        """Return the last trained rollout, unless the run saves nothing or a role has taken a step since."""
        end = self._last_end
        return end if self._saves and end is not None and end.steps == self._steps() else None

    def _is_saved(self, end: _RolloutEnd) -> bool:
        return self._published is end  # A folder of that name may be an incomplete one.

    def _save_last_rollout(self) -> str:
        """Complete a save in progress, and save the last trained rollout. Return why it has no checkpoint, or ""."""
        try:
            self._settle(wait=True)
            if (end := self._last_end) is None or self._is_saved(end):
                return ""
            if self._savable_end() is None:
                return "a rollout is only partly trained" if self._saves else "it has no --save or --save-interval"
            self._begin(end).result()
        except Exception as error:
            return f"its last save has failed ({first_line(error)})"
        self._settle(wait=True)
        return ""

    def _steps(self) -> dict[str, Position | None]:
        return {role: self.actor.arbiter.committed.get(role) for role in self.groups}

    def _resumable(self) -> list[Path]:
        """List the checkpoints to recover from: those that this run has saved, or else the one that it was started from."""
        if self._saves and (checkpoints := complete(self.directory)):
            return checkpoints
        # The run that wrote it may have continued, and saved later checkpoints or overwritten this one.
        if self._origin is not None:
            checkpoint, state = self._origin
            with suppress(OSError, CheckpointDamaged):
                if read_state(checkpoint)["files"] == state["files"]:
                    return [checkpoint]
        return []

    def _await_spill(self) -> None:
        """Wait for the background writes of spill files, and raise RunLost on a timeout.

        The run cannot continue after a hung write, because the same thread saves the checkpoints.
        """
        try:
            self._thread.submit(int).result(_SPILL_S)
        except TimeoutError:
            problem = f"{self.spill.directory} was not written within {_SPILL_S:g} s; check that its disk responds"
            raise RunLost(f"{problem}; {self._hint(self._resumable())}") from None

    def _restore(self, found: list[Path]) -> int:
        """Load the newest undamaged checkpoint and return the next rollout id."""
        self._await_spill()
        for checkpoint in reversed(found):
            try:
                state = read_state(checkpoint)
                for role, group in self.groups.items():
                    self.next_rates[role] = group.restart_from(str(checkpoint / role), state["files"][role])
                break
            except CheckpointDamaged as damage:
                logger.warning("skipping %s: %s", checkpoint, first_line(damage))
                if checkpoint == found[0]:
                    raise
        # Retention must not count these as newer, nor a save replace them. Their storage may only have failed for a moment.
        for damaged in found[found.index(checkpoint) + 1 :]:
            if self._saves and damaged.parent.resolve() == self.directory.resolve():
                set_aside(damaged)
        self._origin = self._origin or (checkpoint, state)
        self._last_end = None
        self.changed_options = changed_settings(state["options"], self._options)
        self.actor.version = max(self.actor.version, state["version"])  # Rollout cells may hold a later version.
        # Rollouts accepted after the checkpoint are read from the spill, or generated again if they are missing.
        lost = sorted(r for r in self._accepted if r > state["rollout_id"] and self.spill.read(r) is None)
        if self.open_rollouts.ahead:  # Each rollout builds on those before it, and no version may be used again.
            lost = sorted(r for r in self._accepted if lost and r >= lost[0])
            self.spill.forget_through(max(lost, default=-1), first=min(lost, default=0))
            self.actor.version = max([self.actor.version, *(event.get("version", 0) for event in self.log.recovered)])
        self._load_open(state.get("open", ""))
        self._accepted.difference_update(lost)
        self.actor.arbiter.restore(checkpoint.name, state["steps"], self.actor.version, lost)
        if change := self.prompts.load_state_dict(migrate_data_position(state["data"], self.prompts)):
            logger.warning("%s.", change.describe())
            change.log(self.log, is_intended=True)  # `check_load` has refused any other change.
        return int(state["rollout_id"]) + 1

    def note_trained(self, rollout_id: int) -> None:
        """Record the driver's state at the end of a rollout's training, which the next checkpoint will hold."""
        self._last_end = _RolloutEnd(rollout_id, self._steps(), self.prompts.state_dict(), self._open_json)

    def maybe_save(self) -> None:
        """Start a checkpoint if one is due after the rollout that was just trained. After the last one, also wait for it."""
        self._settle(wait=False)
        end, every = self._last_end, self.args.save_interval
        assert end is not None
        last = end.rollout_id + 1 == self.args.num_rollout
        due = bool(every and (end.rollout_id + 1) % every == 0) or bool(self.args.save and last)
        if due or deadline.needs_save or (self._failures and self._writing is None):
            self._settle(wait=True)
            self._begin(end)
        while last and self._writing is not None:
            self._settle(wait=True)
            if self._failures:
                self._begin(end)

    def save_at_exit(self, ending: Ending, note: Callable[[str], None]) -> Ending:
        """Save the last trained rollout unless an interrupt cancels that, and return `ending` with the result."""
        if (end := self._last_end) is None:
            return ending
        problem = CANCELLED
        with suppress(KeyboardInterrupt):
            if not listener.is_cancelled:
                if self._saves and not self._is_saved(end):
                    note(f"saving rollout {end.rollout_id}; a second Ctrl-C cancels that")
                problem = self._save_last_rollout()
        self._abandoned = True
        return replace(ending, saved=end.rollout_id) if self._is_saved(end) else replace(ending, unsaved=problem)

    def how_to_resume(self) -> str:
        """Return a sentence on how to go on from the latest checkpoint, or "" if there is none."""
        if not (checkpoints := complete(self.directory) if self._saves else []):
            return ""
        how = "the same command resumes from it" if "output_dir" in self.args.given else self._hint(checkpoints)
        return f"The latest checkpoint is {checkpoints[-1]}; {how}"

    def _settle(self, *, wait: bool) -> None:
        """Collect the result of the save in progress, and raise its error if saves keep failing."""
        writing = self._writing
        if writing is None or not (wait or writing.done()):
            return
        error = writing.exception()
        self._writing = None
        self._failures = 0 if error is None else self._failures + 1
        if error is not None and death_of(error) is None and self._failures >= _FAILURES:
            raise error

    def _begin(self, end: _RolloutEnd) -> Future[None]:
        """Start a checkpoint, and return its write once the state has been copied. Raises the error of a failed copy."""
        self._await_spill()
        copied: Future[None] = Future()
        self._writing = writing = self._thread.submit(self._save, end, copied)
        next(as_completed([copied, writing]))
        if not copied.done():
            self._writing = None
            shutil.rmtree(self._partial(end), ignore_errors=True)
            writing.result()
        return writing

    def _partial(self, end: _RolloutEnd) -> Path:
        return checkpoint_of(self.directory, end.rollout_id).with_suffix(".partial")

    def _save(self, end: _RolloutEnd, copied: Future[None]) -> None:
        """Let a cell of each role copy its state, set `copied`, and publish the checkpoint once the files are written."""
        partial = self._partial(end)
        shutil.rmtree(partial, ignore_errors=True)
        began = time.monotonic()
        savings = {}
        for role, group in self.groups.items():
            (partial / role).mkdir(parents=True)
            savings[role] = group.begin_save(str(partial / role), end.steps[role])
        state = {
            "format": CHECKPOINT_FORMAT,
            "run": self.run,
            **{name: getattr(self.args, name) for name in sorted(KEPT_OPTIONS)},
            "warmed_up": getattr(self.args, "warmed_up", None),
            "model": model_dimensions(self.args),
            "configs": getattr(self.args, "configs", {}),
            "hf_checkpoint": self.args.hf_checkpoint and os.path.abspath(self.args.hf_checkpoint),
            "shards": shards(self.args),
            "options": self._options,
            "origin": self.args.origin,
            "parent": self.args.parent,
            "rollout_id": end.rollout_id,
            "version": self.actor.version,
            "data": end.data_position,
            "open": end.open_json.result(),
            "steps": end.steps,
        }
        copied.set_result(None)
        try:
            files = {role: digests() for role, digests in savings.items()}
            write_atomically(partial / STATE, json.dumps({**state, "files": files}, indent=1))
            target = partial.with_suffix("")
            for directory in (*(partial / role for role in files), partial):
                sync_directory(directory)
            set_aside(target)
            os.replace(partial, target)
            sync_directory(self.directory)  # Only a durable checkpoint may replace the older ones.
            self._published = end
        except Exception as error:  # The cells still hold the state, so the save can be retried.
            shutil.rmtree(partial, ignore_errors=True)
            if not self._abandoned:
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
        for old in complete(self.directory)[: -self.args.save_retain]:
            shutil.rmtree(old)
        oldest = complete(self.directory)[0]  # The fallback if newer checkpoints are damaged.
        self.spill.forget_through(rollout_of(oldest))

    def _hint(self, found: list[Path]) -> str:
        """Return the command line that resumes or restarts this run."""
        if not found:
            return f"there is no checkpoint (see --save-interval); start again with: {command_with({'--load': None})}"
        if self.args.from_rollout is not None and found == loadable(self.args):
            return f"start again with: {command_with({})}"
        return f"go on with: {command_with({'--load': str(found[-1].parent)})}"
