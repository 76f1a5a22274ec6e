"""Decide whether a rollout's training ends sooner if it waits for a replacement cell, or starts over with one."""

from __future__ import annotations

import math
from collections import deque

#: A smaller expected gain, in seconds, is treated as noise.
_MIN_GAIN_S = 1.0
#: The number of recent batches whose throughput is remembered.
_BATCHES = 3
#: A replacement is expected to take at most this many times as long to arrive as the previous replacement did.
_LATENESS = 2.0


class Rejoin:
    """Estimates from the cells' recent throughput whether a replacement cell is worth waiting or restarting a batch for."""

    def __init__(self) -> None:
        self._seconds_per_token: deque[float] = deque(maxlen=_BATCHES)
        self._late_s = math.inf

    def observe(self, tokens: int, seconds: float) -> None:
        """Record a batch's tokens and its compute time, both summed over the cells."""
        if tokens > 0 and seconds > 0:
            self._seconds_per_token.append(seconds / tokens)

    def observe_arrival(self, late_s: float) -> None:
        """Record how many seconds a replacement cell became ready after the batch's training could have begun."""
        self._late_s = late_s

    def patience_s(self, *, tokens: int, cells: int, joining: int) -> float:
        """Return how many seconds `cells` live cells should wait for `joining` replacements before they train on a batch.

        The result is 0 unless the previous replacement arrived so soon that waiting for it would have saved time.
        """
        if not self._seconds_per_token:
            return 0.0
        total_s = min(self._seconds_per_token) * tokens
        affordable_s = total_s / cells - total_s / (cells + joining) - _MIN_GAIN_S
        return min(affordable_s, max(_MIN_GAIN_S, _LATENESS * self._late_s)) if self._late_s < affordable_s else 0.0

    def gain_s(self, *, tokens: int, cells: int, joining: int, elapsed_s: float, stop_points: int) -> float:
        """Return the seconds saved by restarting a batch with replacement cells, or 0 if the gain is small or unknown.

        The heal does not count, because the replacements need most of it before the next batch anyway.

        Args:
            tokens: The size of the batch.
            cells: How many cells are training on it.
            joining: How many replacement cells could join them.
            elapsed_s: How long they have been training.
            stop_points: How many times a cell can abandon its shard of the batch. 0 means that it cannot.
        """
        if not (self._seconds_per_token and stop_points):
            return 0.0
        total_s = min(self._seconds_per_token) * tokens  # A slow batch may have compiled kernels.
        lost_s = elapsed_s + total_s / cells / stop_points
        gain_s = total_s / cells - total_s / (cells + joining) - lost_s
        return gain_s if gain_s >= _MIN_GAIN_S else 0.0
