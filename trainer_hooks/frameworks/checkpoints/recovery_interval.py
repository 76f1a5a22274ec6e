"""Measure a run's steps and saves, and choose the interval of recovery saves that wastes the least time.

With a step of T seconds and an interval of n, saves come every P = nT + S seconds, where S is the time for which a save
holds the run up. In the background, a write of W seconds adds what exceeds nT to S. Saves thus take S / P of the time. A
failure every M seconds costs half a period and the write that was under way, so it takes (P / 2 + W) / M. The restart
itself is left out, because it is the same for every interval.

M is the run's own time between failures, as if it had begun with one day that ended in a failure.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from statistics import fmean

from trainer_hooks.events.log import Event

DAY_S = 86400.0
#: So many of the latest steps are averaged, because responses grow longer.
_STEPS = 10
#: The interval while no save has been completed, as on a full disk.
_UNMEASURED_INTERVAL = 10


@dataclass(frozen=True)
class SaveCosts:
    """The measured durations, in seconds, from which the best checkpoint interval is computed.

    Attributes:
        step_s: One rollout with its training (T in the module's docstring).
        stall_s: How long a save blocks training (S), without any wait for the previous write.
        write_s: The background write (W), which is 0 for synchronous saves.
    """

    step_s: float
    stall_s: float
    write_s: float = 0.0

    def loss(self, interval: int, between_failures_s: float) -> float:
        """Return the fraction of the run's time that goes to saves and to repeated rollouts."""
        work_s = interval * self.step_s
        period_s = max(work_s, self.write_s) + self.stall_s
        # The exact form of (P / 2 + W) / M, which also holds when failures are frequent.
        periods = min(period_s / between_failures_s, 100.0)
        return 1 - work_s / period_s * periods / math.expm1(periods) * math.exp(-self.write_s / between_failures_s)

    def best_interval(self, between_failures_s: float) -> int:
        """Return the checkpoint interval that wastes the least time. The waste falls up to there, and then only rises."""
        interval = 1
        while self.loss(interval + 1, between_failures_s) < self.loss(interval, between_failures_s):
            interval += 1
        return interval


class SaveTimer:
    """Times a driver's steps and saves. A launch saves after its first rollout, which shows what a save costs."""

    def __init__(self) -> None:
        #: When the run would have begun if it had never paused, and its failures so far.
        self._began, self._failures = time.monotonic(), 0
        self._rollout: int | None = None
        self._is_due = False
        self._trained_at = 0.0
        self._stalled_s = 0.0
        self._steps: deque[float] = deque(maxlen=_STEPS)
        self._last_save: int | None = None
        #: By role, the shortest stall and the latest write. Longer stalls have waited for the previous write.
        self._stalls: dict[str, float] = {}
        self._writes: dict[str, float] = {}

    def counting_failures(self, events: Iterable[Event]) -> Iterator[Event]:
        """Pass on the events of an earlier log, and count its running time and the failures that saves guard against.

        A launch that has trained counts unless it was stopped, or its cells outlived the failure and could save.
        """
        last: Event | None = None
        has_trained = has_lost_cell = False
        for event in events:
            if event.kind == "run_started":
                self._failures += has_trained  # The previous launch has logged no end.
                has_trained = False
            elif last is not None and last.kind != "launch_ended":
                self._began -= max(0.0, event.time - last.time)
            if event.kind == "committed":
                has_trained = True
            elif event.kind == "checkpoint" or (event.kind == "cell_dead" and event["side"] == "trainer"):
                has_lost_cell = event.kind == "cell_dead"
            elif event.kind in ("launch_ended", "run_finished"):
                is_planned = event.get("outcome", "stopped") == "stopped"
                self._failures += has_trained and not is_planned and (has_lost_cell or "unsaved" in event.fields)
                has_trained = False
            yield (last := event)
        self._failures += has_trained

    @property
    def between_failures_s(self) -> float:
        """The expected running time until the next failure."""
        return (DAY_S + time.monotonic() - self._began) / (1 + self._failures)

    @property
    def costs(self) -> SaveCosts | None:
        """What was measured, once a step and a save have been."""
        if not (self._steps and self._stalls):
            return None
        return SaveCosts(max(fmean(self._steps), 1e-3), sum(self._stalls.values()), max(self._writes.values()))

    def note_stall(self, rollout: int, seconds: float) -> None:
        """Record that a save of `rollout` has blocked training for `seconds`, whatever has come of it."""
        self._last_save = rollout
        self._stalled_s += seconds

    def note_save(self, role: str, stall_s: float, write_s: float) -> None:
        """Record how long a role's completed checkpoint blocked training, and how long it was written in the background."""
        self._stalls[role] = min(self._stalls.get(role, math.inf), stall_s)
        self._writes[role] = write_s

    def is_due(self, rollout: int) -> bool:
        """Return whether to save now. Each role asks after its training, and gets the same answer."""
        if rollout != self._rollout:
            now = time.monotonic()
            if self._rollout is not None:
                self._steps.append(now - self._trained_at - self._stalled_s)
            self._rollout, self._trained_at, self._stalled_s = rollout, now, 0.0
            interval = costs.best_interval(self.between_failures_s) if (costs := self.costs) else _UNMEASURED_INTERVAL
            self._is_due = self._last_save is None or rollout - self._last_save >= interval
        return self._is_due
