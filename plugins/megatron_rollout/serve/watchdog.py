"""Detect from the ranks' progress reports that a server hangs.

It runs in their parent process, so it also notices a rank that is stopped or keeps the GIL. Such a rank reports nothing,
and counts as still doing what it did last.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from megatron_rollout.rank.progress import HEARTBEAT_S, Activity, Progress
from megatron_rollout.runtime.stacks import COMPILE_S

#: A longer gap between two checks means that this process or the whole node was paused, and is not counted.
_LONGEST_GAP_S = 1.0


class Watchdog:
    """Watches the step loops of the `ranks` on one node. `latest` has each rank's latest report."""

    def __init__(self, ranks: Iterable[int], timeout_s: float) -> None:
        self._limits = {
            Activity.STEP: timeout_s,
            Activity.IDLE: timeout_s + HEARTBEAT_S,
            Activity.COMPILING: max(timeout_s, COMPILE_S),
            Activity.COMMAND: math.inf,
        }
        self.latest = dict.fromkeys(ranks, Progress(0, Activity.IDLE))
        self._still_s = dict.fromkeys(self.latest, 0.0)

    def hear(self, rank: int, progress: Progress) -> None:
        if progress != self.latest[rank]:
            self.latest[rank] = progress
            self._still_s[rank] = 0.0

    def check(self, elapsed_s: float) -> str:
        """Return a message if a rank has exceeded its timeout without progress, or else "".

        `elapsed_s` is the time since the previous call.
        """
        compiling = [rank for rank, progress in self.latest.items() if progress.activity is Activity.COMPILING]
        for rank in compiling or self.latest:  # The others have to wait for a rank that compiles.
            activity = self.latest[rank].activity
            self._still_s[rank] += min(elapsed_s, _LONGEST_GAP_S)
            if self._still_s[rank] > (limit := self._limits[activity]):
                return f"rank {rank} has made no progress for {limit:g} s while {activity.value} (--watchdog-timeout)"
        return ""
