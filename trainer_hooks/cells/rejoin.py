"""Decide whether a rollout's training ends sooner if it starts over with a replacement cell that has just come up."""

from __future__ import annotations

from collections import deque

#: A smaller expected gain, in seconds, is treated as noise.
_MIN_GAIN_S = 1.0
#: The number of recent batches whose throughput is remembered.
_BATCHES = 3


class Rejoin:
    """Estimates the duration of a batch from the cells' recent throughput."""

    def __init__(self) -> None:
        self._seconds_per_token: deque[float] = deque(maxlen=_BATCHES)

    def observe(self, tokens: int, seconds: float) -> None:
        """Record a batch's tokens and its compute time, both summed over the cells."""
        if tokens > 0 and seconds > 0:
            self._seconds_per_token.append(seconds / tokens)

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
