"""The last resort: restart a run whose recovery keeps failing.

Every single wait has a timeout, but that does not bound a loop of failed attempts. Whatever another rule bounds does
not count here, so that the last resort never interrupts a recovery that is about to succeed.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from trainer_hooks.cells.quorum import NoCellCanGoOn
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.supervision.limits import SLOWEST

logger = logging.getLogger(__name__)

#: How many attempts at a step or a weight update may cost a cell, in addition to one attempt for each cell.
_DEATHS = 30
#: How many of the failing cells and servers the error message names.
_NAMED = 5


class RecoveryTimeout(NoCellCanGoOn):
    """A step or a weight update has kept failing for too long. The live cells' weights are intact, and can be saved."""


class RecoveryDeadline:
    """Bounds the time from the first failure of a step or a weight update until its success. It is not thread-safe.

    The deadline is checked only when a further attempt fails, so it never ends work that is merely slow.

    Args:
        timeouts: `recovery_s` is the time allowed. It grows to `SLOWEST` times the last successful attempt, or the
            longest failed one.
        what: Names the work in the error.
        cells: The number of cells, all of which a drain of the cluster may take away in turn.
        can_restart: Returns whether the run has a checkpoint to restart from, or could save one now.
    """

    def __init__(self, timeouts: CellTimeouts, what: str, cells: int, can_restart: Callable[[], bool]) -> None:
        self._can_restart = can_restart
        self._timeouts = timeouts
        self._what = what
        self._max_deaths = _DEATHS + cells
        self._usual_s = 0.0
        self._paused_s = 0.0
        self._attempt_began: float = 0.0
        self.reset()

    def _now(self) -> float:
        return time.monotonic() - self._paused_s

    def reset(self) -> None:
        """Forget the earlier failures."""
        self._failed_at: list[float] = []
        self._began = time.monotonic()
        self._deaths = 0
        self._ends_at = math.inf
        self._longest_s = self._usual_s
        self._failures: Counter[str] = Counter()
        self.begin_attempt()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the clock during work that ends by itself, such as a wait for replacements or a search for a bad server."""
        began = time.monotonic()
        try:
            yield
        finally:
            self._paused_s += time.monotonic() - began

    def begin_attempt(self) -> None:
        self._attempt_began = self._now()

    def discount_attempt(self) -> None:
        """Exclude the current attempt's duration from the recovery timeout."""
        self._paused_s += self._now() - self._attempt_began

    def restart_clock(self) -> None:
        """Let the timeout begin anew with the next failure, because a cause of the earlier ones has been removed."""
        self._failed_at.clear()

    def note_success(self) -> None:
        """End the recovery, and remember how long the work usually takes."""
        self._usual_s = self._now() - self._attempt_began
        self.reset()

    def blame(self, parties: Iterable[str]) -> None:
        """Count one failure for each of these cells or servers, by name. The timeout's message lists the most frequent."""
        self._failures.update(parties)

    def most_failures(self) -> str:
        """Name the cells and servers that have failed most often in this recovery, with their counts."""
        counts = self._failures.most_common(_NAMED)
        return "; ".join(f"{party}: {count}" for party, count in counts) or "no single cell"

    def note_failure(self, cause: str, *, has_death: bool = False) -> None:
        """Record that the attempt has failed. Raise RecoveryTimeout if the recovery has used up its time or attempts.

        Args:
            has_death: Whether the attempt has cost a cell. Its time then does not count, because the restart budgets
                move a cell that keeps dying, or leave it out. Only the number of such attempts is limited, since a
                batch may kill one replacement after another.
        """
        if has_death:
            self.discount_attempt()
            self._deaths += 1
            is_used_up = self._deaths > self._max_deaths
            reason = f"has lost a cell in {self._deaths} attempts"
        else:
            now = self._now()
            self._failed_at.append(now)
            self._longest_s = max(self._longest_s, now - self._attempt_began)
            stalled_s = now - self._failed_at[0]
            is_used_up = stalled_s > max(self._timeouts.recovery_s, SLOWEST * self._longest_s)
            reason = f"has failed {len(self._failed_at)} times in {stalled_s:.0f} s, which exceeds --recovery-timeout"
        if is_used_up:
            self._give_up(reason, cause)

    def check_total_time(self, cause: str) -> None:
        """Raise RecoveryTimeout if the work has used up its time since `reset`, with all pauses.

        This bounds a search whose length grows with the number of cells.
        """
        total_s = time.monotonic() - self._began
        if total_s > max(self._timeouts.recovery_s, SLOWEST * self._usual_s):
            reason = f"has not succeeded in {total_s:.0f} s, which exceeds --recovery-timeout"
            self._give_up(reason, cause)

    def _give_up(self, reason: str, cause: str) -> None:
        """Raise RecoveryTimeout. If that would end the run for lack of a checkpoint, first keep trying for `outage_s`."""
        failure = f"{self._what} {reason}. Most failures: {self.most_failures()}. Last error: {cause}"
        now = time.monotonic()
        self._ends_at = min(self._ends_at, now + self._timeouts.outage_s)
        if now >= self._ends_at or self._can_restart():
            raise RecoveryTimeout(failure)
        logger.warning(
            "The run has no checkpoint and cannot save one now, so it keeps trying for %.0f s, although %s",
            self._ends_at - now,
            failure,
        )
