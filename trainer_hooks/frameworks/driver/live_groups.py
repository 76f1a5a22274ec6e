"""The cell groups that are running in this driver, and whether they could save a checkpoint now."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from typing import Protocol

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.frameworks.checkpoints.data_position import recovery_save_problem
from trainer_hooks.frameworks.checkpoints.resume import find_start, read_run
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.checkpoints.save_schedule import script_saves_after
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import saving_roles


class SavingCells(Protocol):
    """The part of a role's cells, ours or the framework's, that the last save needs."""

    args: Namespace
    role: str
    run: Run
    saver: RoleSaver
    timeouts: CellTimeouts
    trained: int | None
    next_rollout: int

    @property
    def is_within_rollout(self) -> bool: ...

    def offload(self) -> object: ...

    def take_gpus_from_servers(self) -> None: ...


#: The cell groups of this process's run that have started and not ended, by role.
live_groups: dict[str, SavingCells] = {}


class CannotSave(RuntimeError):
    """The live cells cannot save a checkpoint from which the run could resume. The message says why."""


def can_restart() -> bool:
    """Return whether the run has a checkpoint to restart from, or its live cells could save one now."""
    actor = live_groups["actor"]
    with contextlib.suppress(ConfigError):
        if find_start(actor.args, read_run(actor.args)).resumes:
            return True
    rollout = last_trained()
    try:
        check_savable(groups_in(rollout), rollout)
    except CannotSave:
        return False
    return bool(view(actor.args).save)


def last_trained() -> int:
    """Return the last rollout that a role has finished under this driver, or -1."""
    return max((group.trained for group in live_groups.values() if group.trained is not None), default=-1)


def groups_in(rollout: int) -> list[SavingCells]:
    """Return the groups whose roles save a rollout."""
    roles = saving_roles(live_groups["actor"].args, rollout)
    return [group for role, group in live_groups.items() if role in roles]


def check_savable(due: list[SavingCells], rollout: int) -> None:
    """Raise CannotSave if a role still needs a checkpoint of `rollout`, but the run could not resume from one saved now."""
    if all(group.saver.latest == rollout for group in due):
        return
    if not all(group.trained == rollout and not group.is_within_rollout for group in due):
        raise CannotSave("a rollout is only partly trained")
    if not script_saves_after(due[0].args, rollout) and (problem := recovery_save_problem(due[0].args, rollout)):
        raise CannotSave(problem)
