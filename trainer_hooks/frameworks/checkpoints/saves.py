"""Save a role's checkpoints on one of its cells, so that neither a death nor slow storage costs a good copy."""

from __future__ import annotations

import contextlib
import logging
import time
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

from ray import ObjectRef
from ray.actor import ActorHandle

from megatron_rollout.threads import wait_until
from trainer_hooks.cells.membership import Membership
from trainer_hooks.cells.quorum import Position
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.frameworks.checkpoints import directories as checkpoint_dirs
from trainer_hooks.frameworks.checkpoints.advice import Advisor
from trainer_hooks.frameworks.checkpoints.identity import SHARED_DIRECTORY, identity_of, loaded_rollout
from trainer_hooks.frameworks.checkpoints.pruning import Pruner, is_retained
from trainer_hooks.frameworks.settings import Settings, option, roles_in

logger = logging.getLogger(__name__)

#: How long a save waits for an event log that cannot be written. A restart needs the log's steps up to the checkpoint.
_LOG_WAIT_S = 60.0


@dataclass(frozen=True)
class _Save:
    """A checkpoint that `cell` has begun to write. `step` is the last one that it includes.

    The driver's call has lasted for `stall_s` seconds, and has returned at the wall-clock time `returned_at`.
    """

    rollout_id: int
    step: Position | None
    cell: Cell
    began: float
    stall_s: float
    returned_at: float


class Saver:
    """Runs the framework's `save_model` for the role of `cells`. `args` are that role's options.

    Create it once the cells have started, because it logs which checkpoint they have loaded. The roles of a run share
    `pruner` and `advisor`.

    Attributes:
        latest: The rollout of the last checkpoint that this saver has completed.
    """

    def __init__(
        self, args: Namespace, cells: Membership, *, pruner: Pruner | None = None, advisor: Advisor | None = None
    ) -> None:
        self.latest: int | None = None
        self._args = args
        self._cells = cells
        self._pruner = pruner or Pruner()
        self._advisor = advisor or Advisor()
        self._prunes = True
        retains = option(args, "save_retain_interval"), option(args, "save_interval") or 1
        self._retains = retains if retains[0] else None
        #: With --async-save, the checkpoint that its cell has yet to finalize.
        self._pending: _Save | None = None
        self._last_rollout: int | None = None
        self._had_directory = False
        if option(args, "save") and option(args, "save_interval"):
            with contextlib.suppress(OSError):  # A restart can then tell missing storage from a missing checkpoint.
                Path(args.save).mkdir(parents=True, exist_ok=True)
                self._had_directory = True
        self._identity = Settings(args).checkpoint_identity
        rollout = loaded_rollout(args)
        loaded = None if rollout is None else identity_of(args.load, rollout)
        given = {"load_options": (Settings(args).load_options or {}).get(cells.role), "retains": self._retains}
        given = {name: value for name, value in given.items() if value is not None}
        cells.log.append(
            "loaded", role=cells.role, rollout_id=rollout, identity=loaded, saves_as=self._identity, **given
        )
        #: The identities in --save that need no warning, or no further one.
        self._known = {None, self._identity, loaded}

    def save(self, rollout_id: int, force_sync: bool) -> list[object]:
        """Save on one cell, or on the next if it dies. Return the results by rank. Raises NoLiveCells."""
        directory = self._args.save
        self._await_log()
        if directory and rollout_id != self._last_rollout:
            self._warn_if_shared(directory)
            checkpoint_dirs.mark_incomplete(directory, rollout_id)  # The run may have been here before a restart.
            if self._retains:
                is_temporary = not is_retained(rollout_id, *self._retains)
                self._pruner.note_save(
                    self._cells.role, directory, rollout_id, self._identity, is_temporary=is_temporary
                )

        def begin(cell: Cell) -> list[ObjectRef]:
            if directory and rollout_id == self._last_rollout:
                self._await_directory()
            self._last_rollout = rollout_id
            options = {"force_sync": force_sync}
            # The previous cell may have died after the checkpoint, for example in --save-hf.
            if directory and checkpoint_dirs.is_complete(directory, rollout_id):
                options["keep_checkpoint"] = True
            return [actor.save_model.remote(rollout_id, **options) for actor in cell.actors]

        def settle(cell: Cell, actor: ActorHandle) -> ObjectRef:
            return actor.save_model.remote(rollout_id, force_sync=True, keep_checkpoint=True)

        previous = self._pending
        began = time.monotonic()
        # Only its own cell can finalize a save. If that happened after a later save, the tracker would move backward.
        writer = None if previous is None else previous.cell
        cell, results = self._cells.save_on_one(begin, self._directories(rollout_id), prefer=writer, settle=settle)
        self._pending = None
        save = _Save(rollout_id, self._last_step(), cell, began, time.monotonic() - began, time.time())
        self._advisor.note_stall(save.stall_s)
        if previous is not None and not self._record(previous) and previous.cell is not cell:
            self._report_loss(previous)
        if self._record(save):
            return results
        if option(self._args, "async_save") and not force_sync:
            self._pending = save
        elif option(self._args, "ckpt_format") == "torch" and checkpoint_dirs.tracked(directory) == rollout_id:
            self._note_complete(save)  # Only the tracker shows that a checkpoint of the legacy format is complete.
        return results

    def finalize(self) -> None:
        """Finalize an asynchronous save whose files are written. If its cell has died, try to repeat it.

        Call this before training, while the role has the GPUs and its state has not changed since the last rollout.
        """
        save = self._pending
        if save is None:
            return
        if save.cell.alive:
            self._cells.save_on_one(
                lambda cell: [actor.finalize_save.remote() for actor in cell.actors],
                self._directories(save.rollout_id),
                prefer=save.cell,
            )
        if self._record(save):
            self._pending = None
        elif not save.cell.alive:
            self._pending = None
            self._report_loss(save)
            if save.step == self._last_step():
                self.save(save.rollout_id, force_sync=True)

    def complete_pending(self) -> None:
        """Wait for an asynchronous save, if there is one, and finalize it."""
        save = self._pending
        if save is None:
            return
        if save.cell.alive:
            self._cells.save_on_one(
                lambda cell: [actor.complete_save.remote() for actor in cell.actors],
                self._directories(save.rollout_id),
                prefer=save.cell,
            )
        self._pending = None
        if not self._record(save):
            self._report_loss(save)

    def stop_pruning(self) -> None:
        """Let no further checkpoint of this role replace an older one."""
        self._prunes = False

    def _last_step(self) -> Position | None:
        return self._cells.arbiter.committed.get(self._cells.role)

    def _directories(self, rollout_id: int) -> list[str]:
        """Return the directories that grow during a save. It first waits for the pending one."""
        rollouts = {rollout_id} if self._pending is None else {rollout_id, self._pending.rollout_id}
        directories = [str(checkpoint_dirs.path_of(self._args.save or "", rollout)) for rollout in rollouts]
        if exported := option(self._args, "save_hf"):
            directories.append(exported.format(rollout_id=rollout_id))
        return directories

    def _record(self, save: _Save) -> bool:
        """If the checkpoint is complete, log it, so that a restart knows that there is one. Return whether it is."""
        directory = self._args.save
        if not directory or not checkpoint_dirs.is_complete(directory, save.rollout_id):
            return False
        if (checkpoint_dirs.tracked(directory) or 0) <= save.rollout_id:  # Its cell may have died before the tracker.
            checkpoint_dirs.track(directory, save.rollout_id)
        self._cells.log.append(
            "checkpoint",
            checkpoint=checkpoint_dirs.path_of(directory, save.rollout_id).name,
            steps={self._cells.role: save.step},
            version=self._cells.version,
            seconds=time.monotonic() - save.began,
            identity=identity_of(directory, save.rollout_id),
        )
        self._note_complete(save)
        return True

    def _note_complete(self, save: _Save) -> None:
        role = self._cells.role
        self.latest = save.rollout_id
        write_s = 0.0
        if option(self._args, "async_save"):
            write_s = time.monotonic() - save.began - save.stall_s
            # The driver notices the end of a write only before the next training. The storage's clock may be off.
            if (written_at := checkpoint_dirs.written_at(self._args.save, save.rollout_id)) is not None:
                write_s = min(write_s, max(0.0, written_at - save.returned_at))
        self._advisor.note_save(role, save.stall_s, write_s)
        if self._prunes and self._cells.log.flush():  # A restart passes over a checkpoint that the log does not cover.
            self._pruner.note_complete(role, save.rollout_id, roles_in(self._args, save.rollout_id))

    def _warn_if_shared(self, directory: str) -> None:
        """Warn if another run was the last to save in `directory`. It may have begun after this one."""
        latest = checkpoint_dirs.tracked(directory)
        identity = None if latest is None else identity_of(directory, latest)
        if identity not in self._known:
            self._known.add(identity)
            logger.warning("Another run has saved rollout %d in --save %s. %s", latest, directory, SHARED_DIRECTORY)

    def _report_loss(self, save: _Save) -> None:
        name = checkpoint_dirs.path_of("", save.rollout_id).name
        cause = f"{self._cells.role} cell {save.cell.index} left the run before it had finalized its asynchronous save"
        logger.warning("Checkpoint %s is incomplete: %s.", name, cause)
        self._cells.log.append("checkpoint_failed", checkpoint=name, cause=cause)

    def _await_directory(self) -> None:
        """Wait for storage that is away. A complete checkpoint on it would otherwise be taken for a missing one."""
        if self._had_directory and not Path(self._args.save).is_dir():
            logger.warning("--save %s has disappeared. The save is repeated when it is back.", self._args.save)
            wait_until(Path(self._args.save).is_dir, self._cells.timeouts.outage_s, 5.0)

    def _await_log(self) -> None:
        log = self._cells.log
        if not wait_until(log.flush, _LOG_WAIT_S, 1.0):
            logger.warning("Until %s can be written, the next checkpoint needs a new --output-dir.", log.path)
