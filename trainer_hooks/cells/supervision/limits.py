"""Adaptive timeouts, and a stopwatch that ignores the time during which this process was paused."""

from __future__ import annotations

import math
import time
from collections import deque

#: An adaptive timeout allows this many times the duration of the slowest earlier operation of its kind.
SLOWEST = 3.0
#: A duration is forgotten after this many calls of `AdaptiveTimeout.age`.
MEMORY = 20


def without_pause(elapsed_s: float, poll_s: float) -> float:
    """Return the time between two polls, capped at two poll intervals.

    Any more time means that this process, or its whole job, was paused, which must not count toward a timeout.
    """
    return min(elapsed_s, 2 * poll_s)


class Stopwatch:
    """Measures elapsed time, excluding pauses of this process. It must be read every `poll_s` seconds."""

    def __init__(self, poll_s: float) -> None:
        self._poll_s = poll_s
        self.restart()

    def restart(self, now: float | None = None) -> None:
        """Reset the elapsed time to zero. A caller that has its own clock passes `now`, here and to `read`."""
        self._seconds = 0.0
        self._read_at = time.monotonic() if now is None else now

    def read(self, now: float | None = None) -> float:
        """Return the seconds since the start."""
        now = time.monotonic() if now is None else now
        self._seconds += without_pause(now - self._read_at, self._poll_s)
        self._read_at = now
        return self._seconds


class AdaptiveTimeout:
    """An adaptive timeout: `SLOWEST` times the slowest earlier duration of an operation, plus a margin.

    Use it only where a false alarm is cheap, that is, for the work of one cell or server among several.

    Args:
        margin_s: Seconds that are added to the timeout. With `math.inf`, the timeout is always `longest_s`.
        longest_s: The maximum timeout, which also applies until a duration has been observed.
    """

    def __init__(self, margin_s: float, longest_s: float) -> None:
        self.margin_s = margin_s
        self.longest_s = longest_s
        self._slowest: deque[float] = deque(maxlen=MEMORY)

    @property
    def slowest_s(self) -> float:
        """The longest duration that is still remembered, or infinity before the first observation."""
        return max(self._slowest, default=math.inf)

    def observe(self, seconds: float) -> None:
        """Record the duration of an operation that succeeded."""
        earlier_s = self._slowest.pop() if self._slowest else 0.0
        self._slowest.append(max(seconds, earlier_s))

    def age(self) -> None:
        """Start a new period. Old periods are forgotten, so one slow operation does not raise the timeout forever."""
        self._slowest.append(0.0)

    def seconds(self, *, timeouts: int = 0, growth: float = 1.0) -> float:
        """Return the current timeout in seconds.

        Args:
            timeouts: How often this operation has already timed out. Each time doubles the timeout, in case it was a
                false alarm.
            growth: How many times as long as any earlier operation this one is expected to take.
        """
        return min(self.longest_s, (SLOWEST * self.slowest_s * growth + self.margin_s) * 2.0 ** min(timeouts, 64))
