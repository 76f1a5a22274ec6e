"""Save a role's checkpoints on one of its cells, so that neither a cell's death nor slow storage loses a good one."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from ray import ObjectRef
from ray.actor import ActorHandle

from megatron_rollout.runtime.directories import set_aside
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.cells.quorum import NoLiveCells, Position
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.checkpoints import directories as checkpoint_dirs
from trainer_hooks.frameworks.checkpoints.destinations import has_export, has_finished_export, staging_folders
from trainer_hooks.frameworks.checkpoints.directories import SaveReport
from trainer_hooks.frameworks.checkpoints.identity import identity_of, loaded_rollout, resumed_rollout
from trainer_hooks.frameworks.checkpoints.recovery_interval import SaveTimer
from trainer_hooks.frameworks.checkpoints.retention import Pruner, is_retained
from trainer_hooks.frameworks.checkpoints.role_trainer import RoleTrainer
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, saving_roles
from trainer_hooks.runs.directory import RunDirectory
from trainer_hooks.runs.folders import completed, tracked, tracker_of

logger = logging.getLogger(__name__)

#: How long a save waits for an event log that cannot be written. A restart needs the log's steps up to the checkpoint.
_LOG_WAIT_S = 60.0


@dataclass(frozen=True)
class _Save:
    """A checkpoint that `cell` has begun to write. `step` is the last optimizer step that it includes.

    The driver's call has lasted for `stall_s` seconds, and has returned at the wall-clock time `returned_at`.
    """

    rollout_id: int
    for_recovery: bool
    step: Position | None
    cell: Cell
    began: float
    stall_s: float
    returned_at: float


class RoleSaver:
    """Runs the framework's `save_model` for the role of `cells`. `args` are that role's options.

    Create it once the cells have started, because it logs which checkpoint they have loaded. The roles of a run share
    `pruner` and `timer`.

    Attributes:
        has_lost_script_save: Whether the failed write that `finalize` has last reported was of a script checkpoint.
        failure: Why the last checkpoint that has failed is incomplete.
    """

    def __init__(
        self, args: Namespace, cells: RoleTrainer, *, pruner: Pruner | None = None, timer: SaveTimer | None = None
    ) -> None:
        self._latest: int | None = None
        self.has_lost_script_save = False
        self.failure = ""
        self._args = args
        self._cells = cells
        self._pruner = pruner or Pruner()
        self._timer = timer or SaveTimer()
        self._prunes = True
        #: With --async-save, the checkpoint that its cell has yet to finalize.
        self._pending: _Save | None = None
        #: A failed background write for which `finalize` has yet to ask for a later save.
        self._lost: _Save | None = None
        self._last_rollout: int | None = None
        self._had_directory = False
        options = view(args)
        if options.save and (options.save_interval or options.recovery_save_interval):
            with contextlib.suppress(OSError):  # A restart can then tell missing storage from a missing checkpoint.
                Path(options.save).mkdir(parents=True, exist_ok=True)
                self._had_directory = True
        if options.save:
            self._pruner.add_role(cells.role, args)
        settings = Settings(args)
        self._identity = settings.checkpoint_identity
        rollout = loaded_rollout(args)
        loaded = None if rollout is None else identity_of(options.load, rollout)
        directories = {
            "directory": cells.log.path.parent,
            "save": options.save,
            "positions": settings.position_directory,
        }
        fields: dict[str, object] = {name: os.path.abspath(path) for name, path in directories.items() if path}
        #: The folders of --save-hf that this driver may overwrite. The launcher has checked one without a placeholder.
        self._own_exports: set[str] = set()
        if exports := options.save_hf:
            fields["exports"] = os.path.abspath(exports)
            self._own_exports.update(filter(has_export, [exports]))
        if settings.load_options is not None:
            fields["load_options"] = settings.load_options
        if options.num_rollout is not None:
            fields["num_rollout"] = options.num_rollout
        if settings.options_digest:
            fields["options"] = settings.options_digest
        cells.log.append(
            "loaded", role=cells.role, rollout_id=rollout, identity=loaded, saves_as=self._identity, **fields
        )
        #: The identities in --save that need no warning, or no further one.
        self._known = {None, self._identity, loaded, *settings.earlier_drivers}

    @property
    def latest(self) -> int | None:
        """The rollout of the last checkpoint that this saver has completed, unless a full disk has cost it."""
        return None if (self._cells.role, self._latest) in self._pruner.freed else self._latest

    def return_to(self, rollout: int, is_new_run: bool) -> None:
        """Leave nothing in --save that is later than `rollout`, once all roles have loaded that."""
        directory = view(self._args).save
        # An evaluation has its own log, but --save is the run's.
        if not directory or view(self._args).num_rollout == 0:
            return
        if (chosen := resumed_rollout(self._args, directory)) is not None:
            checkpoint_dirs.track(directory, chosen)
        elif (latest := tracked(directory)) is not None and latest > rollout and not is_new_run:
            # It has loaded another.
            if (earlier := next((number for number, _ in completed(directory) if number <= rollout), None)) is not None:
                checkpoint_dirs.track(directory, earlier)
            else:
                set_aside(tracker_of(directory))
        if self._pruner.set_aside_after(rollout, is_new_run):
            self._own_exports.clear()

    def save(
        self, rollout_id: int, force_sync: bool, *, for_recovery: bool = False, keep: bool = False
    ) -> list[object]:
        """Save on one cell, or on the next if it dies. Return the results by rank. Raises NoLiveCells.

        A recovery save that fails is removed, logged and skipped. No failure costs the last checkpoint.

        Args:
            for_recovery: The script has not asked for this checkpoint, so it is not exported, and the next one replaces
                it. If the script then saves the same rollout, it adopts the checkpoint. Check `recovery_save_problem` first.
            keep: Do not let the next checkpoint replace this recovery save, which makes up for a script checkpoint.
        """
        write = functools.partial(self._write, rollout_id, force_sync, for_recovery=for_recovery, keep=keep)
        is_short = rollout_id != self.latest and self._is_short()  # Adopting a checkpoint needs no space.
        if is_short:
            self._free_space()
        if keep or not for_recovery:
            return write(may_fail=False)
        results: list[object] = []
        error = f"the disk of --save {view(self._args).save} is full"
        try:
            if not (is_short and self._is_short()):
                error = _report_of(results := write(may_fail=True)).error
        except NoLiveCells:
            raise
        except Exception as failure:
            error = first_line(failure)
        if error:
            self._free_space()
            self._timer.note_stall(rollout_id, 0.0)
            self._log_failure(rollout_id, f"the {self._cells.role}'s recovery save has failed ({error})")
        return results

    def _is_short(self) -> bool:
        """Return whether the disk of --save has no room for another checkpoint."""
        save = view(self._args).save
        return bool(save) and (checkpoint_dirs.lacks_room(save) or checkpoint_dirs.is_full(save))

    def _free_space(self) -> None:
        cells = self._cells
        try:
            self._pruner.free_space(cells.role, cells.log, is_full=self._is_short(), is_idle=not self.is_writing)
        except OSError as error:
            logger.warning("The recovery checkpoints that are of no more use were not deleted: %s", error)

    def export(self, rollout_id: int) -> None:
        """Write --save-hf from the checkpoint of `rollout_id`, which the cells have loaded."""

        def begin(cell: Cell) -> list[ObjectRef]:
            return [actor.save_model.remote(rollout_id, force_sync=True, keep_checkpoint=True) for actor in cell.actors]

        self._cells.save_on_one(begin, self._directories(rollout_id))

    def repair_export(self, rollout_id: int) -> None:
        """Call `export` after an interrupted save, unless a numbered export shows that the save had come so far."""
        folder = view(self._args).save_hf.format(rollout_id=rollout_id)
        if folder in self._own_exports or not has_finished_export(folder):
            logger.warning("The export of rollout %d was interrupted, and is repeated.", rollout_id)
            self.export(rollout_id)

    def _write(
        self, rollout_id: int, force_sync: bool, *, for_recovery: bool, keep: bool, may_fail: bool
    ) -> list[object]:
        directory, role = view(self._args).save, self._cells.role
        if (role, rollout_id) in self._pruner.freed:
            self._last_rollout = None
        is_new = rollout_id != self._last_rollout
        if directory and (is_new or not for_recovery):
            temporary = for_recovery and not keep
            lasting = "always" if keep or is_retained(self._args, rollout_id) else "until_next_of_script"
            kept = "until_next" if temporary else lasting
            self._cells.log.append("checkpoint_began", role=role, rollout_id=rollout_id, kept=kept)
            self._await_log()
            if is_new:
                self._warn_if_shared(directory)
            self._pruner.begin_save(
                role, rollout_id, by_script=not for_recovery, temporary=temporary, overwrites=is_new
            )
        if role == "actor" and not for_recovery:
            self._spare_export(rollout_id)
        # An adopted checkpoint must lose its marker before this wait, in which the job may be killed.
        if self._pending is not None and self._pending.rollout_id == rollout_id:
            self.complete_pending()
        kind = {"for_recovery": True} if for_recovery else {}

        def begin(cell: Cell) -> list[ObjectRef]:
            options = {"force_sync": force_sync, **kind} | ({"may_fail": True} if may_fail else {})
            if directory and rollout_id == self._last_rollout:
                self._await_directory()
                # The previous cell may have died after the checkpoint, for example in --save-hf.
                if self.latest == rollout_id or self._sees_complete(rollout_id):
                    options["keep_checkpoint"] = True
            self._last_rollout = rollout_id
            return [actor.save_model.remote(rollout_id, **options) for actor in cell.actors]

        def settle(cell: Cell, actor: ActorHandle) -> ObjectRef:
            return actor.save_model.remote(rollout_id, force_sync=True, keep_checkpoint=True, **kind)

        previous = self._pending
        began = time.monotonic()
        # Only its own cell can finalize a save. If that happened after a later save, the tracker would move backward.
        writer = None if previous is None else previous.cell
        cell, results = self._cells.save_on_one(begin, self._directories(rollout_id), prefer=writer, settle=settle)
        report = _report_of(results)
        self._pending = None
        save = _Save(rollout_id, for_recovery, self._last_step(), cell, began, time.monotonic() - began, time.time())
        self._timer.note_stall(rollout_id, save.stall_s)
        is_unconfirmed = previous is not None and not self._record(previous, report)
        if previous is not None and is_unconfirmed and (report.failure or previous.cell is not cell):
            self._report_loss(previous, report.failure, frees_space=not report.error)
            if report.failure and for_recovery and not previous.for_recovery:  # This save does not stay.
                self._lost = previous
        if report.error or self._record(save, report):
            return results
        if view(self._args).async_save and not force_sync:
            self._pending = save
        elif view(self._args).ckpt_format == "torch" and tracked(directory) == rollout_id:
            self._record(save, SaveReport(frozenset([rollout_id])))  # Only the tracker file shows that it is complete.
        return results

    def _spare_export(self, rollout_id: int) -> None:
        """Rename an export that this save would overwrite: one of an abandoned history, or of a run beside this one."""
        folder = (view(self._args).save_hf or "").format(rollout_id=rollout_id)
        if folder not in {"", *self._own_exports} and has_export(folder):
            logger.warning("This launch has not written the export in %s, so it gets a number as a suffix.", folder)
            set_aside(Path(folder))
        self._own_exports.add(folder)

    @property
    def is_writing(self) -> bool:
        """Whether an asynchronous save is not finalized yet."""
        return self._pending is not None

    def finalize(self) -> bool:
        """Finalize an asynchronous save whose files are written. If it has failed or its cell has died, try to repeat it.

        Call this before training, while the role has the GPUs and its state has not changed since the last rollout.

        Returns:
            Whether a write has failed and cannot be repeated, because the role has trained since.
        """
        if self._pending is not None:
            self._finalize(self._pending)
        lost, self._lost = self._lost, None
        self.has_lost_script_save = lost is not None and not lost.for_recovery
        return lost is not None

    def _finalize(self, save: _Save) -> None:
        report = self._ask_writer(save, lambda actor: actor.finalize_save.remote())
        if self._record(save, report):
            self._pending = None
        elif report.failure or not save.cell.alive:
            self._pending = None
            self._report_loss(save, report.failure)
            if save.step == self._last_step():
                self.save(save.rollout_id, force_sync=True, for_recovery=save.for_recovery)
            elif report.failure:
                self._lost = save

    def complete_pending(self) -> None:
        """Wait for an asynchronous save, if there is one, and finalize it."""
        save = self._pending
        if save is None:
            return
        report = self._ask_writer(save, lambda actor: actor.complete_save.remote())
        self._pending = None
        if not self._record(save, report):
            self._report_loss(save, report.failure)

    def _ask_writer(self, save: _Save, call: Callable[[ActorHandle], ObjectRef]) -> SaveReport:
        """Run `call` on the ranks that write `save`. The report is empty if their cell has died."""
        if not save.cell.alive:
            return _report_of([])
        _, results = self._cells.save_on_one(
            lambda cell: [call(actor) for actor in cell.actors], self._directories(save.rollout_id), prefer=save.cell
        )
        return _report_of(results)

    def stop_pruning(self) -> None:
        """Stop deleting older checkpoints when this role completes a new one."""
        self._prunes = False

    def _last_step(self) -> Position | None:
        return self._cells.arbiter.committed.get(self._cells.role)

    def _directories(self, rollout_id: int) -> list[str]:
        """Return the directories that grow during a save, including that of a pending save, which finishes first."""
        rollouts = {rollout_id} if self._pending is None else {rollout_id, self._pending.rollout_id}
        directories = [str(checkpoint_dirs.path_of(view(self._args).save or "", rollout)) for rollout in rollouts]
        if exported := view(self._args).save_hf:
            directories += [folder := exported.format(rollout_id=rollout_id), str(staging_folders(folder)[0])]
        return directories

    def _sees_complete(self, rollout_id: int) -> bool:
        checkpoint_dirs.refresh(view(self._args).save, rollout_id)
        return checkpoint_dirs.is_complete(view(self._args).save, rollout_id)

    def _record(self, save: _Save, report: SaveReport) -> bool:
        """If the checkpoint is complete, log it, so that a restart knows that there is one. Return whether it is."""
        directory = view(self._args).save
        # The files show a checkpoint whose cell has died before it could report.
        if not directory or not (self._sees_complete(save.rollout_id) or save.rollout_id in report.complete):
            return False
        if save.rollout_id not in report.complete:  # A rank that reports one has written the tracker file.
            checkpoint_dirs.track_if_behind(directory, save.rollout_id)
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
        """Report a complete checkpoint, so that its cost is measured and the checkpoints that it replaces are deleted."""
        role = self._cells.role
        self._latest = save.rollout_id
        with optional_file(run_dir := self._cells.log.path.parent):  # The log also says where the checkpoint is.
            RunDirectory.link(run_dir, role, view(self._args).save)
        write_s = 0.0
        if view(self._args).async_save:
            write_s = time.monotonic() - save.began - save.stall_s
            # The driver notices the end of a write only before the next training. The storage's clock may be off.
            if (written_at := checkpoint_dirs.written_at(view(self._args).save, save.rollout_id)) is not None:
                write_s = min(write_s, max(0.0, written_at - save.returned_at))
        self._timer.note_save(role, save.stall_s, write_s)
        if self._prunes and self._cells.log.flush():  # A restart passes over a checkpoint that the log does not cover.
            self._pruner.note_complete(
                role, save.rollout_id, saving_roles(self._args, save.rollout_id), self._cells.log
            )

    def _warn_if_shared(self, directory: str) -> None:
        """Warn if another run was the last to save in `directory`. The lock does not keep out the framework alone."""
        latest = tracked(directory)
        identity = None if latest is None else identity_of(directory, latest)
        if identity not in self._known:
            self._known.add(identity)
            message = (
                "Another run has saved rollout %d in --save %s. The two overwrite each other, so stop one of them."
            )
            logger.warning(message, latest, directory)

    def _report_loss(self, save: _Save, failure: str, *, frees_space: bool = True) -> None:
        cause = f"{self._cells.role} cell {save.cell.index} left the run before it had finalized its asynchronous save"
        if failure:
            cause = f"the {self._cells.role}'s background write has failed ({failure})"
            if frees_space and checkpoint_dirs.is_full(view(self._args).save):
                self._free_space()
        self._log_failure(save.rollout_id, cause)

    def _log_failure(self, rollout_id: int, cause: str) -> None:
        name = checkpoint_dirs.path_of("", rollout_id).name
        self.failure = cause
        logger.warning("Checkpoint %s is incomplete: %s.", name, cause)
        self._cells.log.append("checkpoint_failed", checkpoint=name, cause=cause)

    def _await_directory(self) -> None:
        """Wait for storage that is unavailable. A complete checkpoint on it would otherwise be taken for a missing one."""
        if self._had_directory and not Path(view(self._args).save).is_dir():
            logger.warning("--save %s has disappeared. The save is repeated when it is back.", view(self._args).save)
            wait_until(Path(view(self._args).save).is_dir, self._cells.timeouts.outage_s, 5.0)

    def _await_log(self) -> None:
        log = self._cells.log
        if not wait_until(log.flush, _LOG_WAIT_S, 1.0):
            logger.warning(
                "The event log %s cannot be written. Until it can, loading the next checkpoint needs a new --output-dir.",
                log.path,
            )


def _report_of(results: Sequence[object]) -> SaveReport:
    """Return the first rank's `SaveReport`, or an empty one if there is none, as with a user's own actor class."""
    return results[0] if results and isinstance(results[0], SaveReport) else SaveReport(frozenset())
