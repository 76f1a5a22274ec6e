"""How a run measures a standstill, and the one rule by which its time limits follow what it has measured."""

from __future__ import annotations

import math
import time
from collections import deque

#: Work may last this many times as long as the slowest earlier work of its kind.
SLOWEST = 3.0
#: The calls of `LearnedLimit.age` after which a duration is forgotten.
MEMORY = 20


def without_pause(elapsed_s: float, poll_s: float) -> float:
    """Return what counts of the time between two polls. The rest is a pause of this process, or of its whole job."""
    return min(elapsed_s, 2 * poll_s)


class Stopwatch:
    """Measures a wait without the pauses of this process. It must be read every `poll_s` seconds."""

    def __init__(self, poll_s: float) -> None:
        self._poll_s = poll_s
        self.restart()

    def restart(self, now: float | None = None) -> None:
        """Begin at zero. A caller that has its own clock passes `now`, here and to `read`."""
        self._seconds = 0.0
        self._read_at = time.monotonic() if now is None else now

    def read(self, now: float | None = None) -> float:
        """Return the seconds since the start."""
        now = time.monotonic() if now is None else now
        self._seconds += without_pause(now - self._read_at, self._poll_s)
        self._read_at = now
        return self._seconds


class LearnedLimit:
    """`SLOWEST` times the slowest earlier case, plus a margin.

    It suits only work in which a false alarm is cheap, which is that of one cell or server among several.

    Args:
        margin_s: Seconds that every case gets on top. With `math.inf`, the limit is always `longest_s`.
        longest_s: The highest limit, which also applies until a case has been observed.
    """

    def __init__(self, margin_s: float, longest_s: float) -> None:
        self.margin_s = margin_s
        self.longest_s = longest_s
        self._slowest: deque[float] = deque(maxlen=MEMORY)

    @property
    def slowest_s(self) -> float:
        """The slowest case that is remembered, or infinity before the first."""
        return max(self._slowest, default=math.inf)

    def observe(self, seconds: float) -> None:
        """Record a case that has ended well."""
        earlier_s = self._slowest.pop() if self._slowest else 0.0
        self._slowest.append(max(seconds, earlier_s))

    def age(self) -> None:
        """End a period, so that one slow case does not raise the limit for the rest of the run."""
        self._slowest.append(0.0)

    def seconds(self, *, timeouts: int = 0, growth: float = 1.0) -> float:
        """Return the limit.

        Args:
            timeouts: How often this work has already run into the limit. It doubles each time, as they may be false alarms.
            growth: How many times as long as any earlier case this one is expected to take.
        """
        return min(self.longest_s, (SLOWEST * self.slowest_s * growth + self.margin_s) * 2.0 ** min(timeouts, 64))
