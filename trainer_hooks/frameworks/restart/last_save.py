"""Save the live cells' progress before an error ends or restarts the run."""

from __future__ import annotations

import logging

from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.driver.live_groups import (
    CannotSave,
    SavingCells,
    check_savable,
    groups_in,
    last_trained,
    live_groups,
)
from trainer_hooks.frameworks.restart.losses import fatal_loss, loses_trainers
from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)


def save_live_state(error: Exception) -> None:
    """After `error`, finish the checkpoints that are being written, unless the cells or their weights are lost.

    After the loss of the rollout manager or the servers, or a recovery that has timed out, also save the last trained
    rollout. A failure is logged.
    """
    actor = live_groups.get("actor")
    if actor is None or not option(actor.args, "save") or loses_trainers(error):
        return
    lock = actor.run.trainers
    try:
        if not lock.acquire(timeout=actor.timeouts.progress_s):
            raise CannotSave("the cells are still sending their weights")
        try:
            _save(actor, restarts=bool(fatal_loss(error)))
        finally:
            lock.release()
    except Exception as failure:
        reason = failure if isinstance(failure, CannotSave) else first_line(failure)
        logger.warning("The trainer cells have not saved a checkpoint before this launch ends: %s.", reason)


def _save(actor: SavingCells, *, restarts: bool) -> None:
    groups = list(live_groups.values())
    rollout = last_trained()
    if rollout < 0:  # The run still has the state that it has loaded.
        return
    due = groups_in(rollout) if restarts else []
    is_saved = all(group.saver.latest == rollout for group in due)
    if any(group.saver.is_writing for group in groups):
        _prepare(actor, groups)
        for group in groups:
            group.saver.complete_pending()
        check_savable(due, rollout)
    elif not is_saved:
        check_savable(due, rollout)  # Ending the servers takes time, so the cheap reasons come first.
        _prepare(actor, groups)
    for group in due:
        if group.saver.latest != rollout:
            logger.warning("The trainer is alive, so it saves rollout %d before the restart (%s).", rollout, group.role)
            group.saver.save(rollout, force_sync=True, for_recovery=not script_saves_after(group.args, rollout))


def _prepare(actor: SavingCells, groups: list[SavingCells]) -> None:
    """Free the GPUs for the cells' last save, and raise CannotSave if that fails or their weights are not finite."""
    if not actor.take_gpus_from_servers():
        raise CannotSave("the colocated servers outlive their rollout manager, and keep the GPUs' memory")
    for group in groups:
        group.saver.stop_pruning()  # These weights may be what killed the servers, so keep the earlier checkpoints.
        if not group.has_finite_weights():
            raise CannotSave(f"the {group.role}'s weights are not finite")
