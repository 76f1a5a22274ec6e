"""Save the live cells' progress before an error ends or restarts the run."""

from __future__ import annotations

import logging
from argparse import Namespace
from typing import Protocol

from trainer_hooks.cells.supervision.health import CellTimeouts, first_line
from trainer_hooks.frameworks.checkpoints.data_position import recovery_save_problem
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.restart import fatal_loss, spares_trainers
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.settings import option, roles_in
from trainer_hooks.log import iter_events

logger = logging.getLogger(__name__)


class SavingCells(Protocol):
    """The part of `FrameworkCells` that the last save needs."""

    args: Namespace
    role: str
    run: Run
    saver: RoleSaver
    timeouts: CellTimeouts
    trained: int | None

    @property
    def is_within_rollout(self) -> bool: ...

    def has_finite_weights(self) -> bool: ...

    def take_gpus_from_servers(self) -> bool: ...


#: The cell groups of this process's run that have started and not ended, by role.
live_groups: dict[str, SavingCells] = {}


class _CannotSave(RuntimeError):
    pass


def can_restart() -> bool:
    """Return whether the run has a checkpoint to restart from, or `save_live_state` could save one now."""
    actor = live_groups["actor"]
    if History(iter_events(actor.run.log.path)).resume_point(actor.args) is not None:
        return True
    rollout = _last_trained()
    try:
        _check(_groups_in(rollout), rollout)
    except _CannotSave:
        return False
    return bool(option(actor.args, "save"))


def _last_trained() -> int:
    """Return the last rollout that a role has finished under this driver, or -1."""
    return max((group.trained for group in live_groups.values() if group.trained is not None), default=-1)


def _groups_in(rollout: int) -> list[SavingCells]:
    roles = roles_in(live_groups["actor"].args, rollout)
    return [group for role, group in live_groups.items() if role in roles]


def save_live_state(error: Exception) -> None:
    """After `error`, finish the checkpoints that are being written, unless the cells or their weights are lost.

    After the loss of the rollout manager or the servers, or a recovery that has timed out, also save the last trained
    rollout. A failure is logged.
    """
    restarts = bool(fatal_loss(error))
    actor = live_groups.get("actor")
    if actor is None or not option(actor.args, "save") or (restarts and not spares_trainers(error)):
        return
    lock = actor.run.trainers
    try:
        if not lock.acquire(timeout=actor.timeouts.progress_s):
            raise _CannotSave("the cells are still sending their weights")
        try:
            _save(actor, restarts)
        finally:
            lock.release()
    except Exception as failure:
        reason = failure if isinstance(failure, _CannotSave) else first_line(failure)
        logger.warning(
            "The trainer cells have not saved a checkpoint before the run's %s: %s.",
            "restart" if restarts else "end",
            reason,
        )


def _save(actor: SavingCells, restarts: bool) -> None:
    groups = list(live_groups.values())
    rollout = _last_trained()
    if rollout < 0:  # The run still has the state that it has loaded.
        return
    due = _groups_in(rollout) if restarts else []
    is_saved = all(group.saver.latest == rollout for group in due)
    if any(group.saver.is_writing for group in groups):
        _prepare(actor, groups)
        for group in groups:
            group.saver.complete_pending()
        _check(due, rollout)
    elif not is_saved:
        _check(due, rollout)  # Ending the servers takes time, so the cheap reasons come first.
        _prepare(actor, groups)
    if unsaved := [group for group in due if group.saver.latest != rollout]:
        logger.warning("The trainer is alive, so it saves rollout %d before the restart.", rollout)
    for group in unsaved:
        group.saver.save(rollout, force_sync=True, for_recovery=not script_saves_after(group.args, rollout))


def _prepare(actor: SavingCells, groups: list[SavingCells]) -> None:
    """Free the GPUs for the cells' last save, and raise _CannotSave if that fails or their weights are not finite."""
    if not actor.take_gpus_from_servers():
        raise _CannotSave("the colocated servers outlive their rollout manager, and keep the GPUs' memory")
    for group in groups:
        group.saver.stop_pruning()  # These weights may be what killed the servers, so keep the earlier checkpoints.
        if not group.has_finite_weights():
            raise _CannotSave(f"the {group.role}'s weights are not finite")


def _check(due: list[SavingCells], rollout: int) -> None:
    """Raise _CannotSave if a role still needs a checkpoint of `rollout`, but the run could not resume from one saved now."""
    if all(group.saver.latest == rollout for group in due):
        return
    if not all(group.trained == rollout and not group.is_within_rollout for group in due):
        raise _CannotSave("a rollout is only partly trained")
    if not script_saves_after(due[0].args, rollout) and (problem := recovery_save_problem(due[0].args, rollout)):
        raise _CannotSave(problem)
