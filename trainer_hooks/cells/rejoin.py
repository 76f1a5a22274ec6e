"""Decide whether a rollout's training ends sooner if it waits for a replacement cell, or starts over with one."""

from __future__ import annotations

import math
from collections import deque

#: A smaller expected gain, in seconds, is treated as noise.
_MIN_GAIN_S = 1.0
#: The number of recent batches whose throughput is remembered.
_BATCHES = 3
#: A replacement is expected to be at most this many times as late as the previous one.
_LATENESS = 2.0


class Rejoin:
    """Estimates the duration of a batch from the cells' recent throughput."""

    def __init__(self) -> None:
        self._seconds_per_token: deque[float] = deque(maxlen=_BATCHES)
        self._late_s = math.inf

    def observe(self, tokens: int, seconds: float) -> None:
        """Record a batch's tokens and its compute time, both summed over the cells."""
        if tokens > 0 and seconds > 0:
            self._seconds_per_token.append(seconds / tokens)

    def observe_arrival(self, late_s: float) -> None:
        """Record how long after training could have begun a replacement came up."""
        self._late_s = late_s

    def patience_s(self, *, tokens: int, cells: int, joining: int) -> float:
        """Return how long a batch should wait for replacements. It is 0 unless the previous one came soon enough to pay."""
        if not self._seconds_per_token:
            return 0.0
        total_s = min(self._seconds_per_token) * tokens
        affordable_s = total_s / cells - total_s / (cells + joining) - _MIN_GAIN_S
        return min(affordable_s, max(_MIN_GAIN_S, _LATENESS * self._late_s)) if self._late_s < affordable_s else 0.0

    def gain_s(self, *, tokens: int, cells: int, joining: int, elapsed_s: float, stop_points: int) -> float:
        """Return the seconds that starting over would save, or 0 if that is too little or unknown.

        The heal does not count, because the replacements need most of it before the next batch anyway.

        Args:
            tokens: The size of the batch.
            cells: How many cells are training on it.
            joining: How many more could.
            elapsed_s: How long they have been training.
            stop_points: How often during its share a cell can abandon it. 0 means that it cannot.
        """
        if not (self._seconds_per_token and stop_points):
            return 0.0
        total_s = min(self._seconds_per_token) * tokens  # A slow batch may have compiled kernels.
        lost_s = elapsed_s + total_s / cells / stop_points
        gain_s = total_s / cells - total_s / (cells + joining) - lost_s
        return gain_s if gain_s >= _MIN_GAIN_S else 0.0
