"""Tell from failed connections between trainer cells which side of a network partition the run should leave."""

from __future__ import annotations

from collections.abc import Sequence

from trainer_hooks.cells.supervision.fleet import OF_LINKS, Cell, Fleet

#: A quorum's cells are probed in pairs at every second failure of its links. At the fourth, it shrinks in any case.
PROBE_EVERY = 2
_SHRINK_AFTER = 4


class Partitions:
    """Remembers which of a fleet's cells have failed to connect to the others, and from which nodes."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        #: For each cell, the sets of nodes from which it has failed to connect to other cells since its last heal. The
        #: cell with the latest failure comes last.
        self._cannot_link: dict[int, set[frozenset[str]]] = {}
        self._is_outage = False  # Whether no pair of several cells could connect, and no cell has healed since.

    def note_death(self, cell: Cell) -> None:
        """Remember the cell's nodes if it has died of a failed connection."""
        if cell.cause is not None and cell.cause.kind in OF_LINKS and cell.cause.may_be_gpu:
            self._cannot_link[cell.index] = self._cannot_link.pop(cell.index, set()) | {self._nodes_of(cell)}

    def note_heal(self, cell: Cell) -> None:
        self._is_outage = False
        self._cannot_link.pop(cell.index, None)

    def turns(self) -> dict[int, int]:
        """Number the cells that have failed to connect, by index. The one whose failure is the oldest gets 0."""
        return {index: turn for turn, index in enumerate(tuple(self._cannot_link))}

    def cells_to_keep(self, members: Sequence[Cell], connected: Sequence[Cell], failures: int) -> Sequence[Cell] | None:
        """Return the members to which a quorum shrinks after its probes, or None if it should try again as it is.

        Args:
            members: In a tie, the earlier ones are kept.
            connected: The largest group of members that can reach each other.
            failures: How often the quorum's links have failed in a row.
        """
        # If all pairs work or none does, the cause may be an outage of the whole network.
        self._is_outage = len(connected) == 1 and len(members) > 2
        names_no_cell = len(connected) == len(members) or self._is_outage
        if (names_no_cell and failures < _SHRINK_AFTER) or not all(cell.alive for cell in members):
            return None
        return members[: (len(members) + 1) // 2] if len(connected) == len(members) else connected

    def seem_isolated(self, live: Sequence[Cell], now: float, earlier_exclusions: int) -> bool:
        """Return whether the live cells share their nodes, and a replacement has long failed to reach them from others."""
        timeouts = self._fleet.timeouts
        since = now - (timeouts.outage_s if self._is_outage else timeouts.start_s) * 2**earlier_exclusions
        lost = [cell for cell in tuple(self._fleet.cells.values()) if len(self._cannot_link.get(cell.index, ())) > 1]
        return any(cell.down_since < since for cell in lost) and len(set(map(self._nodes_of, live))) == 1

    def _nodes_of(self, cell: Cell) -> frozenset[str]:
        return frozenset(slot.node for slot in self._fleet.hardware.slots_of(cell.index))
