"""Move the cells of one fleet off faulty hardware, without letting a software problem use up all spares."""

from __future__ import annotations

from collections.abc import Sequence

from trainer_hooks.cells.supervision.hardware import Hardware


class Exclusions:
    """A cell first leaves only the nodes that the evidence names. If it does not work after that, it leaves all.

    Attributes:
        awaiting: The cells that have asked for spares.
        unproven: The cells that have moved as a whole, and have not worked since.
    """

    def __init__(self, hardware: Hardware) -> None:
        self.awaiting: set[int] = set()
        self.unproven: set[int] = set()
        self._hardware = hardware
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
