"""Find cells that compute wrong results: diverged weights, or non-finite gradients that the data does not explain."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Mapping

#: Sporadic non-finite gradients after which a cell's GPUs count as faulty.
_STRIKES = 3


def diverged[K](fingerprints: Mapping[K, Hashable]) -> list[K]:
    """Return the cells whose weight fingerprint differs from the majority's. In a tie, the first cell is trusted."""
    counts = Counter(fingerprints.values())
    trusted = max(counts, key=counts.__getitem__, default=None)
    return [cell for cell, fingerprint in fingerprints.items() if fingerprint != trusted]


class NonFiniteGradients[K: Hashable]:
    """Tells a faulty GPU from a bad sample.

    When only some cells report non-finite gradients, the step is retried with each share moved to the next cell. A bad
    sample moves with its share. If the same cells fail again, their hardware is at fault. If no cell fails, the error
    was sporadic and counts as a strike.
    """

    def __init__(self) -> None:
        self._suspects: set[K] = set()
        self._members: set[K] = set()
        self._strikes: Counter[K] = Counter()

    @property
    def rotate_shares(self) -> bool:
        """Whether the next attempt must give each share to another cell."""
        return bool(self._suspects)

    def observe(self, flagged: Collection[K], members: Collection[K]) -> set[K]:
        """Record which members had non-finite gradients of their own in an attempt, and return the faulty ones."""
        suspects = self._suspects if self._members == set(members) else set()
        self._suspects, self._members = set(), set(members)
        if not suspects:
            if len(flagged) < len(members):
                self._suspects = set(flagged)
            return set()
        if flagged:
            return suspects if set(flagged) == suspects else set()
        self._strikes.update(suspects)
        return {cell for cell in suspects if self._strikes[cell] >= _STRIKES}
