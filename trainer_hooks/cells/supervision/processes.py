"""Find, inspect and kill the processes of a fleet's cells, on whichever nodes they run."""

from __future__ import annotations

import logging
from dataclasses import replace

from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.ray_utils import get
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.hardware import Hardware
from trainer_hooks.cells.supervision.health import DeathKind
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.stacks import stacks_of

logger = logging.getLogger(__name__)


class CellProcesses:
    """The processes of one fleet's cells.

    Args:
        noun: What messages call one of the fleet's cells, such as "trainer cell".

    Attributes:
        lingering: The dead cells of which a process has survived being killed, and may still hold its GPU.
    """

    def __init__(self, noun: str, hardware: Hardware) -> None:
        self.lingering: list[Cell] = []
        self._noun = noun
        self._hardware = hardware

    def identify(self, cell: Cell, timeout_s: float) -> None:
        """Ask a cell's new actors for their hosts and process IDs."""
        cell.identities = get([actor.identity.remote() for actor in cell.actors], timeout_s)
        cell.remote = RemoteExits(cell.identities, self._nodes_of(cell))

    def stacks(self, cell: Cell) -> str:
        return stacks_of(cell.identities, self._nodes_of(cell))

    def kill(self, cell: Cell, timeout_s: float) -> bool:
        """Kill the cell's processes and return whether they are gone."""
        try:
            ray_utils.kill_actors(cell.actors, cell.pids, timeout_s)
            cell.remote.wait(timeout_s)
        except TimeoutError as error:
            if cell not in self.lingering:
                logger.warning("%s %d: %s", self._noun, cell.index, error)
            return False
        return True

    def kill_again(self, cell: Cell, *, is_stuck: bool) -> bool:
        """Kill a lingering cell again, and return whether it may be restarted. One that `is_stuck` may in any case."""
        if is_stuck and cell.cause is not None:  # It waits in the GPU's driver, or for storage.
            detail = f"a process survives SIGKILL, after {cell.cause}"
            cell.cause = replace(cell.cause, kind=DeathKind.HANG, detail=detail)
            logger.warning("%s %d is restarted although %s", self._noun, cell.index, detail)
        if not (is_stuck or self.kill(cell, 0.0)):
            return False
        self.lingering.remove(cell)
        return True

    def _nodes_of(self, cell: Cell) -> list[str]:
        return [slot.node for slot in self._hardware.slots_of(cell.index)]
