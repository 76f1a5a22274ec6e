"""Notice an exchange between cells that has stalled, and find the cells that can still reach each other."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import HELD_UP, Phase

#: The search for a partition ends after this many rounds with a failed probe, each of which waits for a timeout.
_FAILING_ROUNDS = 12


@dataclass(eq=False)
class StallWatch:
    """Aborts a rendezvous or a state transfer in which all `cells` are waiting and none makes progress.

    The ranks' own timeouts are long, because they must allow for a peer that is still busy. Only the driver can see
    that no cell is busy.
    """

    cells: Sequence[Cell]
    abort: Callable[[str], None]
    _beats: object = None
    _since: float = 0.0

    def check(self, now: float, limit_s: float) -> None:
        """Abort if the cells have been stalled for `limit_s`. Call this after each round of heartbeats.

        A connection probe transfers almost no data, so it gets a shorter timeout.
        """
        beats = [cell.heartbeat.beat if cell.heartbeat else None for cell in self.cells]
        if all(beat and beat[2] == Phase.PROBE for beat in beats):
            limit_s = probe_limit_s(limit_s)
        if beats != self._beats or not all(beat and beat[1] == "waiting" for beat in beats):
            self._beats = beats
            self._since = now
        elif now - self._since > limit_s:
            self._since = now
            self.abort(f"nothing was transferred for {limit_s:g} s, although all cells were ready")


@dataclass(eq=False)
class DeadlockWatch:
    """Aborts the cross-cell process groups if the cells do nothing but wait for each other.

    After the abort, the healthy cells return, and the heartbeats can identify the cells that hang.
    """

    abort: Callable[[str], None]
    _since: float | None = None

    def check(self, members: Sequence[Cell], now: float, limit_s: float) -> None:
        """Abort if the members have only waited for each other for `limit_s`. Call this after each round of heartbeats."""
        activities = {cell.heartbeat.pulse.activity for cell in members if cell.heartbeat is not None and cell.alive}
        if HELD_UP not in activities or "working" in activities:
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since > limit_s:
            self._since = None
            self.abort(f"the cells have only waited for each other for {limit_s:g} s")


def probe_limit_s(collective_s: float) -> float:
    """Return the timeout for a connection probe between two cells, which includes creating their communicator."""
    return max(collective_s / 4, min(collective_s, 30.0))


def largest_connected[K](cells: Sequence[K], connect: Callable[[list[tuple[K, K]]], Sequence[bool]]) -> list[K]:
    """Return the largest group of cells that can all still reach each other after a network partition.

    This probes all pairs, and takes the largest connected component. From that, it removes the cell with the most
    failed pairs until no failed pair remains. In a tie, the earlier cell or its component stays. The result keeps the
    order of `cells`. All cells are returned if the network has recovered during the search.

    Args:
        connect: Probes disjoint pairs at once, and returns whether each works.
    """
    islands = {cell: {cell} for cell in cells}
    failures_by_round: list[list[tuple[K, K]]] = []
    for pairs in _tournament(cells):
        failures_by_round.append([])
        for (first, second), works in zip(pairs, connect(pairs), strict=True):
            if works:
                merged = islands[first] | islands[second]
                islands.update(dict.fromkeys(merged, merged))
            else:
                failures_by_round[-1].append((first, second))
        if sum(map(bool, failures_by_round)) == _FAILING_ROUNDS:
            break
    oldest_failures = next(filter(None, failures_by_round[:-1]), [])
    if any(connect(oldest_failures)):
        return list(cells)
    largest_island = max(islands.values(), key=len)
    kept = sorted(largest_island, key=cells.index)
    failed_pairs = list(chain(*failures_by_round))
    while failures := Counter(chain(*filter(set(kept).issuperset, failed_pairs))):
        kept.remove(max(reversed(kept), key=failures.__getitem__))
    return kept


def _tournament[K](cells: Sequence[K]) -> Iterator[list[tuple[K, K]]]:
    """Yield rounds of disjoint pairs of cells to probe, so that each pair occurs once (a round-robin tournament).

    The order is shuffled, so that the first rounds do not only pair neighbors, who often share a node or a switch.
    """
    seats = list(range(len(cells) + len(cells) % 2))
    random.Random(0).shuffle(seats)
    for _ in seats[1:]:
        matches = [sorted((seats[table], seats[-1 - table])) for table in range(len(seats) // 2)]
        yield [(cells[first], cells[second]) for first, second in matches if second < len(cells)]
        seats.insert(1, seats.pop())
