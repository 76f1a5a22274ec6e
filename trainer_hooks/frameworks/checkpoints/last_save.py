"""Save the state of the live cells before a restart that they have not caused."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.checkpoints.data_position import position_file
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.restart import spares_trainers
from trainer_hooks.frameworks.settings import Settings, option, roles_in

if TYPE_CHECKING:
    from trainer_hooks.frameworks.driver.cell_group import FrameworkCells

logger = logging.getLogger(__name__)

#: The cell groups of this process's run that have started and not ended, by role.
live_groups: dict[str, FrameworkCells] = {}


class _CannotSave(RuntimeError):
    pass


def save_live_state(error: Exception) -> None:
    """If `error` is the loss of the rollout manager or the servers, save the last trained rollout. A failure is logged."""
    if not spares_trainers(error) or "actor" not in live_groups or not option(live_groups["actor"].args, "save"):
        return
    lock = live_groups["actor"].run.trainers
    try:
        if not lock.acquire(timeout=live_groups["actor"].timeouts.progress_s):
            raise _CannotSave("the cells are still sending their weights")
        try:
            _save()
        finally:
            lock.release()
    except Exception as failure:
        reason = failure if isinstance(failure, _CannotSave) else first_line(failure)
        logger.warning("The cells have not saved before the restart: %s.", reason)


def _save() -> None:
    groups = list(live_groups.values())
    actor = live_groups["actor"]
    rollout = max((group.trained for group in groups if group.trained is not None), default=None)
    if rollout is None:  # The run still has the state that it has loaded.
        return
    due = [group for group in groups if group.role in roles_in(actor.args, rollout)]
    if all(group.saver.latest == rollout for group in due):
        return
    actor.take_gpus_from_servers()
    for group in groups:
        group.saver.stop_pruning()  # The servers may have died of these weights after all.
        if not group.has_finite_weights():
            raise _CannotSave(f"the {group.role}'s weights are not finite")
    for group in groups:
        group.saver.complete_pending()
    if not (unsaved := [group for group in due if group.saver.latest != rollout]):
        return
    if not all(group.trained == rollout and not group.is_within_rollout for group in due):
        raise _CannotSave("a rollout is only partly trained")
    if option(actor.args, "rollout_global_dataset"):
        if not has_stock_data_source(actor.args):
            raise _CannotSave("the position of a custom --data-source-path is saved only at --save-interval")
        if not position_file(Settings(actor.args).position_directory, rollout).exists():
            raise _CannotSave(f"the dataset position of rollout {rollout} is missing")
    logger.warning("The trainer is alive, so it saves rollout %d before the restart.", rollout)
    for group in unsaved:
        group.saver.save(rollout, force_sync=True)
