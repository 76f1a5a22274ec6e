"""The search for a GPU that computes non-finite gradients, before `cells/retries.py` judged all failed attempts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable

#: Sporadic non-finite gradients after which a cell's GPUs count as faulty.
_STRIKES = 3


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
