"""The restart counters of 5eb94af, and its methods for excluding GPUs. Runs now use `RestartBudget` and `Relocation`."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from trainer_hooks.cells.supervision.fleet import Cell, Fleet, State
from trainer_hooks.cells.supervision.hardware import Slot, SlotTable, gpu_set_of
from trainer_hooks.cells.supervision.restarts import RestartPolicy

_STALLS = 2


def gpus_of(slots: Iterable[Slot]) -> list[tuple[str, int]]:
    return [(slot.node, slot.gpu) for slot in slots if slot.node and slot.gpu is not None]


def reserve(table: SlotTable, like: Sequence[Slot]) -> list[Slot]:
    """Return an idle place of the same shape, or request one."""
    for slots in table.idle:
        if len(slots) == len(like) and table._faulty.isdisjoint(gpu_set_of(slots)):
            table.idle.remove(slots)
            return slots
    return table.reserve(like)


@dataclass
class Restarts:
    """The recent failures of one cell or server on its current GPUs.

    Attributes:
        at_steps: The rollouts at which it was restarted.
        failures: Its restarts since its last useful work.
        strikes: The rollouts at which it died in a way that points to its hardware.
        retries: How often it was given up since its last useful work.
        named_ranks: The ranks whose GPUs were named in those strikes.
        stalls: Its stalls since its last useful work.
        gpus: The GPUs that all this is about.
    """

    at_steps: list[int] = field(default_factory=list)
    failures: int = 0
    strikes: list[int] = field(default_factory=list)
    retries: int = 0
    named_ranks: set[int] = field(default_factory=set)
    stalls: int = 0
    gpus: list[tuple[str, int]] = field(default_factory=list)

    @property
    def has_failed(self) -> bool:
        """Whether it has failed since its last useful work."""
        return bool(self.failures or self.retries)

    def note_failure(
        self, policy: RestartPolicy, step: int, *, cost_s: float, timed_out: bool, others_out: int
    ) -> tuple[bool, float]:
        """Return whether the cell is given up after this failure, and the seconds until its next start.

        Args:
            cost_s: How long the others have waited for it in vain.
            timed_out: Whether its start ran into a limit.
            others_out: How many other cells are given up, and so cost the others time too.
        """
        self.forget_through(step - policy.window_steps)
        self.stalls += timed_out or cost_s >= policy.stall_s
        if len(self.at_steps) < policy.max_restarts and self.stalls < _STALLS:
            self.at_steps.append(step)
            self.failures += 1
            return False, policy.delay_s(self.failures - 1)
        self.retries += 1
        delay_s = max(
            PolicyMembers.retry_delay_s(policy, self.retries - 1), cost_s * (1 + others_out) / policy.lost_share
        )
        return True, delay_s if policy.max_restarts else math.inf

    def forget_through(self, step: int) -> None:
        """Drop the restarts and strikes that have left the window."""
        self.at_steps = [at for at in self.at_steps if at > step]
        self.strikes = [at for at in self.strikes if at > step]
        if not self.strikes:
            self.named_ranks.clear()

    def note_useful_work(self) -> None:
        """End the backoff. A cell that was given up also gets its restarts back, unless it has stalled the others."""
        if self.retries and not self.stalls:
            self.at_steps.clear()
        self.failures = 0
        self.retries = 0
        self.stalls = 0


class PolicyMembers:
    def retry_delay_s(self: Any, retries: int) -> float:
        """Return how long a cell stays given up after `retries` such tries without useful work."""
        return min(self.retry_s * 2.0 ** min(retries, 64), self.retry_max_s)


class HardwareMembers:
    def exclude(self, cell: int) -> bool:
        """Stop using the cell's GPUs. Return True if a spare was requested; `available` then reports its arrival."""
        return False

    def exclude_nodes(self, cell: int, ranks: Sequence[int]) -> bool:
        """Like `exclude`, but only for the cell's GPUs on the nodes of `ranks` and of GPUs that are known to be faulty.

        If the cell would keep none of its GPUs or all of them, do nothing and return False.
        """
        return False

    def readmit(self, cell: int) -> Sequence[Slot] | None:
        """Undo `exclude` unless the cell has moved to a spare. Return the places that are used again, if any."""
        return None


class SharedMembers:
    def exclude(self: Any, cell: int) -> bool:
        # If another role has already moved the cell, the table holds the spare, which is not at fault.
        return self.slots_of(cell) != self._table.of_cell(cell) or self._table.exclude(cell)

    def exclude_nodes(self: Any, cell: int, ranks: Sequence[int]) -> bool:
        return self.slots_of(cell) == self._table.of_cell(cell) and self._table.exclude_nodes(cell, ranks)

    def readmit(self: Any, cell: int) -> Sequence[Slot] | None:
        return self._table.readmit(cell)


class TableMembers:
    def exclude(self: Any, cell: int) -> bool:
        if self.available(cell):  # Otherwise Ray is already looking for another node.
            _request_spare(self, cell, self.span(cell))
        return True

    def exclude_nodes(self: Any, cell: int, ranks: Sequence[int]) -> bool:
        moving = self.suspect_part(self.span(cell), ranks)
        if not self.available(cell) or len(moving) == len(self.span(cell)):
            return False
        _request_spare(self, cell, moving)
        return True

    def readmit(self: Any, cell: int) -> Sequence[Slot] | None:
        old = vars(self).get("_excluded", {}).pop(cell, {})
        spares = [self.slots[index] for index in old]
        if all(slot.node for slot in spares):
            return None
        self.release(spares)
        self.occupy(old, list(old.values()))
        self._faulty.difference_update(gpus_of(old.values()))
        return list(old.values())


def _request_spare(table: SlotTable, cell: int, indices: Iterable[int]) -> None:
    old = {index: table.slots[index] for index in indices}
    vars(table).setdefault("_excluded", {})[cell] = old
    table.occupy(old, reserve(table, list(old.values())))


class FleetMembers:
    def moving(self: Any) -> list[Cell]:
        """Return the cells that have just been given up, and may be about to start on spare GPUs."""
        since = self._clock() - 3 * self.timeouts.heartbeat_s
        return [cell for cell in self.those(State.GIVEN_UP) if cell.died_at > since]

    def report_exclusion(self: Any, cell: Cell, gpus: str, slots: Sequence[Slot], evidence: str) -> None:
        """Tell the operator and the event log that the run no longer uses `slots`, which `gpus` describes."""
        self._relocation.exclude(self._named(cell), gpu_set_of(slots), gpus, evidence)


def follow_own_exclusions(fleet: Fleet, given: Mapping[str, Any]) -> None:
    """Let a program's own `Hardware` hear of faulty GPUs through `exclude`, and resume the cell when a spare arrives."""
    hardware: Any = fleet.hardware
    give_up, resume, launch_due = fleet._give_up, fleet.resume, fleet.launch_due
    awaiting: set[int] = set()

    def give_up_and_exclude(cell: Cell, delay_s: float) -> None:
        keeps_crashing = bool(cell.suspect and cell.ready_at and fleet.replaces and not cell.faulty_ranks)
        is_faulty = keeps_crashing or cell.faulty_ranks or hardware.known_faulty(cell.index)
        if is_faulty and (hardware.exclude_nodes(cell.index, cell.faulty_ranks) or hardware.exclude(cell.index)):
            awaiting.add(cell.index)
            delay_s = math.inf
            if keeps_crashing:
                FleetMembers.report_exclusion(fleet, cell, fleet.describe(cell), cell.failed_on, str(cell.cause))
        give_up(cell, delay_s)

    def readmit_and_resume(index: int) -> None:
        with fleet.changed:
            resume(index)
            awaiting.discard(index)
            hardware.readmit(index)

    def resume_and_launch() -> None:
        for cell in fleet.those(State.GIVEN_UP) if fleet.replaces else ():
            if cell.index in awaiting and hardware.available(cell.index):
                fleet.resume(cell.index)
        launch_due()

    vars(fleet).update(_give_up=give_up_and_exclude, resume=readmit_and_resume, launch_due=resume_and_launch)
