"""The classes with which 5eb94af moved cells and servers off faulty hardware. Runs now use `Relocation`."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from trainer_hooks.cells.supervision.hardware import Hardware, Slot, SlotTable, is_placed
from trainer_hooks.compat.frozen.recovery import gpus_of, reserve
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)

#: How many spares a cell may try before it has worked again, and how often it is given up on one before the next.
_SPARES = 2
_TRIES_ON_SPARE = 2


def report_exclusion(log: EventLog, owner: Mapping[str, Any], gpus: str, slots: Sequence[Slot], evidence: str) -> None:
    """Tell the operator and the event log that the run no longer uses `slots`, which `gpus` describes.

    Args:
        owner: The fields that name a cell or server in the log.
    """
    side, cell = owner["side"], owner["cell"]
    logger.warning("%s cell %d no longer uses %s (%s). Check this hardware.", side, cell, gpus, evidence)
    log.append("gpus_excluded", **{**owner, "cause": evidence}, gpus=gpus, places=gpus_of(slots))


class Exclusions:
    """A cell first leaves only the nodes that the evidence names. If it does not work after that, it leaves all.

    Attributes:
        awaiting: The cells that have asked for spares.
        unproven: The cells that have moved as a whole, and have not worked since.
    """

    def __init__(self, hardware: Hardware) -> None:
        self.awaiting: set[int] = set()
        self.unproven: set[int] = set()
        self._hardware: Any = hardware
        self._moved_in_part: set[int] = set()

    def request_spare(self, cell: int, faulty_ranks: Sequence[int]) -> None:
        """Exclude the nodes of `faulty_ranks`, or the whole cell if there are none."""
        if cell not in self._moved_in_part and self._hardware.exclude_nodes(cell, faulty_ranks):
            self._moved_in_part.add(cell)
            self.awaiting.add(cell)
        elif self._hardware.exclude(cell):
            self._moved_in_part.discard(cell)
            self.awaiting.add(cell)

    def arrivals(self) -> list[int]:
        """Return the cells in `awaiting` whose spares have arrived."""
        arrived = [cell for cell in list(self.awaiting) if self._hardware.available(cell)]
        self.unproven.update(cell for cell in arrived if cell not in self._moved_in_part)
        return arrived

    def note_useful_work(self, cell: int) -> None:
        self.unproven.discard(cell)
        self._moved_in_part.discard(cell)


class SpareTrial:
    """Tries a cell or server on other GPUs if its failures prove nothing, as an outage could cause them too.

    It keeps its GPUs and its retries until a spare is free. If it works there at once, that is the evidence against the
    GPUs that it has left.

    Args:
        span: The slots of `table` that move together.
        shared: Another trainer cell may stay on the GPUs that it leaves, so these never become spares.
    """

    def __init__(self, table: SlotTable, span: range, *, shared: bool = False) -> None:
        self._shared = shared
        self._table = table
        self._span = span
        self._spare: list[Slot] | None = None
        #: Where and why it was given up: on its current GPUs, and the last time on each place that it has left.
        self._failures: list[tuple[list[Slot], str]] = []
        self._left: list[tuple[list[Slot], str]] = []

    @property
    def fails_on_spare(self) -> bool:
        """Whether it has moved, and keeps failing all the same."""
        return bool(self._left) and len(self._failures) >= _TRIES_ON_SPARE

    def note_given_up(self, slots: Sequence[Slot], cause: str) -> None:
        self._failures.append((list(slots), cause))

    def move(self) -> bool:
        """Ask for a spare if one is due. Return True once the table has other GPUs than those of the last failure."""
        slots = self._table.get(self._span.start, len(self._span))
        if not self._failures or slots is None:
            return False
        if slots == self._failures[-1][0]:  # Otherwise its node was lost, or those who share its GPUs have moved.
            if len(self._left) == _SPARES or (self._left and not self.fails_on_spare):
                return False
            self._spare = self._spare or reserve(self._table, slots)
            if not is_placed(self._spare):
                return False
            self._table.occupy(self._span, self._spare)
            self._spare = None
            self._left.append(self._failures[-1])
        self._failures.clear()
        return True

    def note_useful_work(self, *, at_once: bool) -> list[tuple[list[Slot], str]]:
        """End the trial. Return the places that have proved faulty, each with the evidence."""
        left = self._left
        if self._spare is not None:
            self._table.release(self._spare)
        self._spare = None
        self._left = []
        self._failures.clear()
        for slots, _ in () if at_once or self._shared else left:
            self._table.release(slots)
        evidence = "It kept failing there, and worked at once on other GPUs"
        return [(slots, f"{cause}. {evidence}") for slots, cause in left if at_once]
