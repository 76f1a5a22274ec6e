"""The last resort: restart a run whose recovery keeps failing.

Every single wait has a timeout, and most failed attempts end with a kill. Neither bounds a loop of such attempts.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from trainer_hooks.cells.quorum import NoCellCanGoOn
from trainer_hooks.cells.supervision.limits import SLOWEST

#: How many of the failing cells and servers the error message names.
_NAMED = 5


class RecoveryTimeout(NoCellCanGoOn):
    """A step or a weight update has kept failing for too long. The live cells' weights are intact, and can be saved."""


class RecoveryDeadline:
    """Bounds the time from the first failure of a step or a weight update until its success. It is not thread-safe.

    The deadline is checked only when a further attempt fails, so it never ends work that is merely slow.

    Args:
        timeout_s: The time allowed. It grows to `SLOWEST` times the last successful attempt, or the longest failed one.
        what: Names the work in the error.
    """

    def __init__(self, timeout_s: float, what: str) -> None:
        self._timeout_s = timeout_s
        self._what = what
        self._usual_s = 0.0
        self._paused_s = 0.0
        self._attempt_began: float = 0.0
        self.reset()

    def _now(self) -> float:
        return time.monotonic() - self._paused_s

    def reset(self) -> None:
        """Forget the earlier failures."""
        self._failed_at: list[float] = []
        self._longest_s = self._usual_s
        self._failures: Counter[str] = Counter()
        self.begin_attempt()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the clock while the run waits for replacements or their GPUs, which has its own timeouts."""
        began = time.monotonic()
        try:
            yield
        finally:
            self._paused_s += time.monotonic() - began

    def begin_attempt(self) -> None:
        """Start timing an attempt. A failed one lasts until the next begins, so it includes the search for its cause."""
        if self._failed_at:
            self._longest_s = max(self._longest_s, self._now() - self._attempt_began)
        self._attempt_began = self._now()

    def discount_attempt(self) -> None:
        """Exclude the current attempt's duration from the recovery timeout.

        This is for the successful attempts of a search for a failure's cause, whose total time grows with the number of
        servers.
        """
        self._paused_s += self._now() - self._attempt_began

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

    def note_failure(self, cause: str) -> None:
        """Record that the attempt has failed. Raise RecoveryTimeout if the recovery has used up its time."""
        now = self._now()
        self._failed_at.append(now)
        self._longest_s = max(self._longest_s, now - self._attempt_began)
        stalled_s = now - self._failed_at[0]
        if stalled_s <= max(self._timeout_s, SLOWEST * self._longest_s):
            return
        raise RecoveryTimeout(
            f"{self._what} has failed {len(self._failed_at)} times in {stalled_s:.0f} s, which exceeds "
            f"--recovery-timeout. Most failures: {self.most_failures()}. Last error: {cause}"
        )
