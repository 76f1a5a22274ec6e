"""Decide from the failed attempts at a batch whether a cell or its samples are at fault, and what to do next.

A "share" is the shard of the batch that one cell trains on. The first retry keeps the same shards, so that a transient
error leaves the result bitwise unchanged. If a cell fails again, the shards are rotated: each moves to another cell. An
error that then stays with the cell is the cell's fault, and one that follows the shard is caused by its samples.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

#: After this many failures of one cell on one shard, the failure counts as reproducible.
_REPEATED = 2


class Outcome(Enum):
    """How a cell's attempt to train on its shard of the batch ended."""

    FINISHED = auto()
    #: The cell stopped early, because another cell failed.
    STOPPED = auto()
    RAISED = auto()
    OUT_OF_MEMORY = auto()
    #: The cell's own gradients were NaN or infinite, before any reduction.
    NOT_FINITE = auto()


_FAILURES = frozenset({Outcome.RAISED, Outcome.OUT_OF_MEMORY, Outcome.NOT_FINITE})


class _Attempt(NamedTuple):
    cell: int
    share: int
    outcome: Outcome

    @property
    def has_failed(self) -> bool:
        return self.outcome in _FAILURES


@dataclass(frozen=True)
class Decision:
    """What the driver should do after a failed attempt at a step. The default is simply to retry.

    Attributes:
        replace: The cells to replace, because their error does not depend on the shard.
        proved: The cells in `replace` whose GPUs are confirmed faulty: they computed non-finite gradients from samples
            that gave finite ones in another cell.
        bad_shares: The cells whose current shard causes their error, because it failed in the same way in another cell.
        needs_restart: Only restarting the whole run from a checkpoint, with new processes, can help.
    """

    replace: Sequence[int] = ()
    proved: Sequence[int] = ()
    bad_shares: Sequence[int] = ()
    needs_restart: bool = False


class Retries:
    """Records the failed attempts at one batch, and decides how to retry. Cells are given by index. Not thread-safe.

    Attributes:
        rotation: By how many positions the shards have been rotated among the cells.
        left_out: The cells that failed again after they were replaced. They take no further part in this batch.
    """

    def __init__(self) -> None:
        self.rotation = 0
        self.left_out: set[int] = set()
        self._replaced: set[int] = set()
        self._quorum_id: int | None = None
        self._members: list[int] = []
        self._attempts: list[_Attempt] = []

    def begin(self, quorum_id: int, members: Sequence[int]) -> None:
        """Start an attempt with these cells.

        A new quorum splits the batch differently, so it clears the earlier attempts.
        """
        if quorum_id != self._quorum_id:
            self._quorum_id = quorum_id
            self._members = list(members)
            self._attempts = []
            self.rotation = 0

    def share_of(self, cell: int) -> int:
        """Return the index of the shard that a cell of the quorum trains on, after rotation."""
        return (self._members.index(cell) + self.rotation) % len(self._members)

    def doubts(self, not_finite: Collection[int]) -> list[int]:
        """Return the cells in `not_finite` whose non-finite gradients may come from their GPUs rather than their samples.

        If there are any, the step must be retried, even if the trainer would otherwise just skip it.
        """
        if len(not_finite) == len(self._members):
            return []
        return [cell for cell in not_finite if not self._failed_elsewhere(cell, Outcome.NOT_FINITE)]

    def note_commit(self, not_finite: Collection[int]) -> set[int]:
        """Record that a step was committed, and which cells had non-finite gradients in that attempt.

        Return the unreliable cells: those whose gradients were non-finite in an earlier attempt at this step, although
        the committed retry was finite everywhere.
        """
        earlier = {attempt.cell for attempt in self._attempts if attempt.outcome is Outcome.NOT_FINITE}
        self._attempts = []
        return earlier if not not_finite and len(earlier) < len(self._members) else set()

    def note_replacement(self, cell: int) -> None:
        """Record that a cell was killed for its own error.

        A cell to which this happens twice is left out of the batch.
        """
        if cell in self._replaced:
            self.left_out.add(cell)
        self._replaced.add(cell)

    def decide(self, outcomes: Mapping[int, Outcome]) -> Decision:
        """Record each cell's outcome in a failed attempt in which no cell died, and return what to do next."""
        attempts = [_Attempt(cell, self.share_of(cell), outcome) for cell, outcome in outcomes.items()]
        self._attempts += attempts
        failures = [attempt for attempt in attempts if attempt.has_failed]
        at_fault = [failure.cell for failure in failures if self._stays_with(failure.cell)]
        if len(at_fault) == len(self._members):
            return Decision(needs_restart=True)
        if len(failures) < len(self._members):  # A replacement gets no second chance while another cell may work.
            at_fault += [
                failure.cell for failure in failures if failure.cell in self._replaced and failure.cell not in at_fault
            ]
        if at_fault:
            return Decision(replace=at_fault, proved=list(filter(self._is_proved, at_fault)))
        if shard_failures := [
            failure for failure in failures if len(self._repeated_on(failure.share, {failure.outcome})) > 1
        ]:
            # All cells leak memory alike, so a long sample may run out of memory in each of them and still fit in new
            # processes.
            is_out_of_memory = any(failure.outcome is Outcome.OUT_OF_MEMORY for failure in shard_failures)
            return Decision(bad_shares=[failure.cell for failure in shard_failures], needs_restart=is_out_of_memory)
        if any(failure.cell in self._repeated_on(failure.share, _FAILURES) for failure in failures):
            self.rotation += 1
        return Decision()

    def _failures_of(self, cell: int) -> list[_Attempt]:
        """Return a cell's failed attempts since it last finished a shard."""
        failures: list[_Attempt] = []
        for attempt in self._attempts:
            if attempt.cell == cell and attempt.has_failed:
                failures.append(attempt)
            elif attempt.cell == cell and attempt.outcome is Outcome.FINISHED:
                failures.clear()
        return failures

    def _failed_elsewhere(self, cell: int, outcome: Outcome) -> list[int]:
        """Return the other cells in which this cell's current shard has repeatedly had `outcome`."""
        return [other_cell for other_cell in self._repeated_on(self.share_of(cell), {outcome}) if other_cell != cell]

    def _repeated_on(self, share: int, outcomes: Collection[Outcome]) -> list[int]:
        """Return the cells in which the shard `share` has repeatedly had one of these outcomes."""
        counts = Counter(
            attempt.cell for attempt in self._attempts if attempt.share == share and attempt.outcome in outcomes
        )
        return [cell for cell, count in counts.items() if count >= _REPEATED]

    def _stays_with(self, cell: int) -> bool:
        """Return whether a cell is at fault: it keeps failing after a rotation, and its shards do not explain that."""
        failures = self._failures_of(cell)
        if self._failed_elsewhere(cell, failures[-1].outcome):  # Failures of another kind say nothing about this one.
            failures = [failure for failure in failures if failure.outcome is failures[-1].outcome]
        has_rotated = len({failure.share for failure in failures}) > 1 or len(self._members) == 1
        if len(failures) <= _REPEATED or not has_rotated:
            return False
        return self._has_failed_on_a_sound_share(cell) or not self._has_a_suspect_share(cell)

    def _has_failed_on_a_sound_share(self, cell: int) -> bool:
        finished = {attempt.share for attempt in self._attempts if attempt.outcome is Outcome.FINISHED}
        return any(failure.share in finished for failure in self._failures_of(cell))

    def _has_a_suspect_share(self, cell: int) -> bool:
        """Return whether a failing cell's current shard caused the same failure in another cell that now works."""
        other_cells = self._failed_elsewhere(cell, self._failures_of(cell)[-1].outcome)
        return not all(map(self._failures_of, other_cells))

    def _is_proved(self, cell: int) -> bool:
        if not self._stays_with(cell) or self._has_a_suspect_share(cell):
            return False
        is_never_finite = all(failure.outcome is Outcome.NOT_FINITE for failure in self._failures_of(cell))
        return is_never_finite and self._has_failed_on_a_sound_share(cell)
