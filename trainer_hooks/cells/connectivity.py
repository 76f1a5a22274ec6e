"""Notice an exchange between cells that has stalled, and find the cells that can still reach each other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import combinations

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import HELD_UP, Phase


@dataclass(eq=False)
class StallWatch:
    """Aborts a rendezvous or a transfer in which all `cells` wait and nothing moves.

    The ranks' own timeouts have to allow for a peer that is still busy. Only the driver sees that none is.
    """

    cells: Sequence[Cell]
    abort: Callable[[str], None]
    _beats: object = None
    _since: float = 0.0

    def check(self, now: float, limit_s: float) -> None:
        """Call this after each round of heartbeats. A probe moves next to no data, and gets a shorter limit."""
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
    """Aborts the cross-cell groups if their members only hold each other up. Those that hang then show themselves."""

    abort: Callable[[str], None]
    _since: float | None = None

    def check(self, members: Sequence[Cell], now: float, limit_s: float) -> None:
        """Call this after each round of heartbeats."""
        activities = {cell.heartbeat.activity for cell in members if cell.heartbeat is not None and cell.alive}
        if HELD_UP not in activities or "working" in activities:
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since > limit_s:
            self._since = None
            self.abort(f"the cells have only waited for each other for {limit_s:g} s")


def probe_limit_s(collective_s: float) -> float:
    """Return how long two cells may take for a probe, which includes the creation of their communicator."""
    return max(collective_s / 4, min(collective_s, 30.0))


def largest_connected[K](cells: Sequence[K], connect: Callable[[list[tuple[K, K]]], Sequence[bool]]) -> list[K]:
    """Return the largest part of `cells` that is found to be connected. In a tie, the earliest cell's part wins.

    Args:
        connect: Tries disjoint pairs at once, and returns whether each works. Every round merges the parts of those
            that do, so the number of rounds is logarithmic.
    """
    parts = {cell: [cell] for cell in cells}  # By the cell that stands for each part.
    tried: set[frozenset[K]] = set()
    for _ in range(2 * len(cells).bit_length()):
        pairs: list[tuple[K, K]] = []
        free = set(parts)
        for pair in combinations(sorted(parts, key=lambda cell: -len(parts[cell])), 2):
            if free.issuperset(pair) and frozenset(pair) not in tried:
                pairs.append(pair)
                free.difference_update(pair)
        tried.update(map(frozenset, pairs))
        for (one, other), works in zip(pairs, connect(pairs), strict=True):
            if works:
                parts[other] += parts.pop(one)
                tried = {pair for pair in tried if other not in pair}  # Its own outage may have ended.
    return max(parts.values(), key=len)


def without_cut_pairs[K](cells: Sequence[K], connect: Callable[[list[tuple[K, K]]], Sequence[bool]]) -> list[K]:
    """Return `cells` without the later one of each pair that cannot connect, although both reach others.

    This tries all pairs in the rounds of a tournament, until a round has a failure. `largest_connected` describes `connect`.
    """
    circle = list(range(len(cells) + len(cells) % 2))
    for _ in circle[1:]:
        numbers = [sorted((circle[i], circle[-1 - i])) for i in range(len(circle) // 2)]
        pairs = [(cells[one], cells[other]) for one, other in numbers if other < len(cells)]
        if cut := [later for (_, later), works in zip(pairs, connect(pairs), strict=True) if not works]:
            is_outage = len(cut) == len(pairs) > 1
            return [cell for cell in cells if is_outage or cell not in cut]
        circle.insert(1, circle.pop())
    return list(cells)
