"""Save the live cells' progress before a stop or an error ends the launch."""

from __future__ import annotations

import logging
from typing import NamedTuple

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
from trainer_hooks.frameworks.restart.losses import loses_trainers
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.stop.ending import CANCELLED
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)


class LastSave(NamedTuple):
    """The last trained rollout if all roles have its checkpoint, or else why not. Neither is set if none was trained."""

    saved: int | None = None
    unsaved: str | None = None


def save_live_state(error: BaseException) -> LastSave:
    """After `error`, finish the checkpoints that are being written, and save the last trained rollout.

    Earlier checkpoints stay, so the process may be killed at any point.
    """
    if "actor" not in live_groups or (rollout := last_trained()) < 0:  # The run still has the state that it has loaded.
        return LastSave()
    try:
        _save(live_groups["actor"], rollout, error)
        problem = "; ".join(group.saver.failure for group in groups_in(rollout) if group.saver.failure)
    except KeyboardInterrupt:
        problem = CANCELLED
    except Exception as failure:
        problem = (
            str(failure) if isinstance(failure, CannotSave) else f"its last save has failed ({first_line(failure)})"
        )
    return LastSave(saved=rollout) if _is_saved(rollout) else LastSave(unsaved=problem)


def _is_saved(rollout: int) -> bool:
    return all(group.saver.latest == rollout for group in groups_in(rollout))


def _save(actor: SavingCells, rollout: int, error: BaseException) -> None:
    if not view(actor.args).save:
        raise CannotSave("it has no --save")
    if loses_trainers(error):
        raise CannotSave("no trainer cell has sound weights any more")
    if listener.is_cancelled:
        raise CannotSave(CANCELLED)
    if not actor.run.trainers.acquire(timeout=actor.timeouts.progress_s):
        raise CannotSave("the cells are still sending their weights")
    try:
        _save_roles(actor, rollout)
    finally:
        actor.run.trainers.release()


def _save_roles(actor: SavingCells, rollout: int) -> None:
    groups, due = list(live_groups.values()), groups_in(rollout)
    if any(group.saver.is_writing for group in groups):
        _prepare(actor, groups)
        for group in groups:
            group.saver.complete_pending()
        check_savable(due, rollout)
    elif not _is_saved(rollout):
        check_savable(due, rollout)  # Ending the servers takes time, so the cheap reasons come first.
        _prepare(actor, groups)
    for group in due:
        if group.saver.latest != rollout:
            logger.warning("The %s saves rollout %d before this launch ends.", group.role, rollout)
            group.saver.save(rollout, force_sync=True, for_recovery=not script_saves_after(group.args, rollout))
            if group.saver.latest != rollout:
                return


def _prepare(actor: SavingCells, groups: list[SavingCells]) -> None:
    """Free the GPUs for the cells' last save."""
    actor.take_gpus_from_servers()
    if len(groups) > 1 and view(actor.args).offload_train:  # The roles take turns on the same GPUs.
        for group in groups:
            group.offload()
    for group in groups:
        group.saver.stop_pruning()  # These weights may be what killed the servers, so keep the earlier checkpoints.
