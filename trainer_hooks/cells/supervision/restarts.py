"""Decide when a dead cell or server is restarted, and when it is out of restarts. `relocation.py` decides where."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from trainer_hooks.cells.supervision.limits import AdaptiveTimeout

#: After this many hangs or timeouts without useful work in between, a cell is out of restarts on its current GPUs.
MAX_STALLS = 2


@dataclass(frozen=True)
class RestartPolicy:
    """Limits how often and how quickly a cell is restarted.

    Attributes:
        max_restarts: The restarts allowed within the window (`--max-cell-restarts`). After one more failure, the cell
            is out of restarts ("given up" in the event log). 0 disables restarts.
        window_steps: The length of that window in rollouts.
        backoff_s: The delay of the second restart without useful work. The first is immediate, and each later one waits
            twice as long as the previous one.
        retry_s: The shortest delay after which a cell that is out of restarts is tried again.
        stall_s: A failed start or heal counts as a hang if the other cells have waited this long for it.
        lost_share: The fraction of the run's time that retrying a cell that is out of restarts may waste. The next
            retry is due after the time lost to the last one, divided by this fraction.
    """

    max_restarts: int = 5
    window_steps: int = 100
    backoff_s: float = 1.0
    backoff_max_s: float = 60.0
    retry_s: float = 60.0
    stall_s: float = 30.0
    lost_share: float = 0.1

    def delay_s(self, failures: int) -> float:
        """Return the backoff after `failures` consecutive restarts without useful work."""
        return min(self.backoff_s * 2.0 ** min(failures - 1, 64), self.backoff_max_s) if failures else 0.0


@dataclass
class RestartBudget:
    """Counts the restarts of one cell or server on its current GPUs, and decides whether it gets another.

    Attributes:
        at_steps: The rollouts at which it was restarted, within the policy's window.
        failures: How often it was restarted since its last useful work.
        retries: How often it ran out of restarts since its last useful work.
        stalls: How many of its failures since then were hangs, timeouts or broken connections.
        suspect_failures: How many of `failures` its GPUs may have caused.
        wants_other_gpus: Whether such a failure has left it out of restarts since its last useful work.
    """

    policy: RestartPolicy = RestartPolicy()  # noqa: RUF009
    place: object = None
    at_steps: list[int] = field(default_factory=list)
    failures: int = 0
    retries: int = 0
    stalls: int = 0
    suspect_failures: int = 0
    wants_other_gpus: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the cell has failed since its last useful work, or has no restart left."""
        return bool(self.failures or self.retries) or len(self.at_steps) >= self.policy.max_restarts

    def note_failure(self, step: int, *, cost_s: float, stalled: bool, suspect: bool = True) -> tuple[bool, float]:
        """Record a failure, and return (whether the cell is out of restarts, the seconds until its next start).

        Args:
            cost_s: How long the other cells waited for this one in vain. It delays the next retry only if the cell has
                done no useful work since its previous failure.
            suspect: Whether its GPUs may have caused the failure.
        """
        policy = self.policy
        cost_s = cost_s if self.failures or self.retries else 0.0
        self.at_steps = [restart_step for restart_step in self.at_steps if restart_step > step - policy.window_steps]
        self.stalls += stalled
        if len(self.at_steps) < policy.max_restarts and self.stalls < MAX_STALLS:
            self.at_steps.append(step)
            self.failures += 1
            self.suspect_failures += suspect
            return False, policy.delay_s(self.failures - 1)
        self.retries += 1
        self.wants_other_gpus |= suspect
        return True, max(policy.retry_s, cost_s / policy.lost_share) if policy.max_restarts else math.inf

    def note_useful_work(self, step: int) -> None:
        """Reset the backoff, because the cell has done useful work.

        A cell that was out of restarts also gets back the restarts that it spent in a row, as it does during an outage.
        If that outage evidently lay elsewhere, as in the storage, the failures that its GPUs may have caused still count.
        """
        returned = self.failures if self.wants_other_gpus else self.failures - self.suspect_failures
        kept = self.at_steps[: max(0, len(self.at_steps) - returned)] if self.retries else self.at_steps
        self.at_steps = [restart_step for restart_step in kept if restart_step > step - self.policy.window_steps]
        self.suspect_failures = self.failures = self.retries = self.stalls = 0
        self.wants_other_gpus = False


class StartLimit:
    """An adaptive timeout for starting a cell or server, based on how long earlier starts took.

    A cell's timeout doubles each time it expires, because storage may just be slow. The arguments are those of
    `AdaptiveTimeout`.
    """

    def __init__(self, margin_s: float, longest_s: float) -> None:
        self._limit = AdaptiveTimeout(margin_s, longest_s)
        self._timeouts: Counter[int] = Counter()

    def observe(self, seconds: float) -> None:
        """Record the duration of a start that succeeded."""
        self._limit.observe(seconds)
        self._timeouts.clear()

    def check(self, cell: int, seconds: float) -> str:
        """Return an error message if a start that has taken `seconds` so far has timed out, or else ""."""
        limit = self._limit
        if seconds > limit.longest_s:
            return f"it did not start within {limit.longest_s:g} s (--cell-start-timeout)"
        if seconds <= limit.seconds(timeouts=self._timeouts[cell]):
            return ""
        self._timeouts[cell] += 1
        return f"it did not start within {seconds:.0f} s, although earlier starts took at most {limit.slowest_s:.0f} s"
