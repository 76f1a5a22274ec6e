"""What the failed attempts at a batch say about its cells and its samples, and how the batch goes on.

The first retry keeps the shares, because other ones would change the bits after a passing error. If a cell fails again,
each share moves to another cell. The error then either stays with the cell, or follows the share.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

#: Failures of one cell on one share after which they are no coincidence.
_REPEATED = 2


class Outcome(Enum):
    """How a cell's attempt at its share has ended."""

    FINISHED = auto()
    #: It has left its share unfinished, because another cell has failed.
    STOPPED = auto()
    RAISED = auto()
    OUT_OF_MEMORY = auto()
    #: Its own gradients were not finite, before any reduction.
    NOT_FINITE = auto()


_FAILURES = frozenset({Outcome.RAISED, Outcome.OUT_OF_MEMORY, Outcome.NOT_FINITE})


class _Try(NamedTuple):
    cell: int
    share: int
    outcome: Outcome

    @property
    def has_failed(self) -> bool:
        return self.outcome in _FAILURES


@dataclass(frozen=True)
class Decision:
    """What follows from a discarded attempt. By default, the step is only tried again.

    Attributes:
        replace: The cells whose error stays with them.
        proved: Those of them whose GPUs compute non-finite gradients from samples that give finite ones elsewhere.
        bad_shares: The cells whose present share has brought its error along from another cell.
        needs_restart: Only new processes, started from the checkpoint, can help.
    """

    replace: Sequence[int] = ()
    proved: Sequence[int] = ()
    bad_shares: Sequence[int] = ()
    needs_restart: bool = False


class Retries:
    """The record of one batch. Cells are given by their index. It is not thread-safe.

    Attributes:
        rotation: By how many cells the shares have moved.
        left_out: The cells that have failed again after they were replaced. They stay out of this batch.
    """

    def __init__(self) -> None:
        self.rotation = 0
        self.left_out: set[int] = set()
        self._replaced: set[int] = set()
        self._quorum_id: int | None = None
        self._members: list[int] = []
        self._tries: list[_Try] = []

    def begin(self, quorum_id: int, members: Sequence[int]) -> None:
        """Announce an attempt. Another quorum splits the batch anew, so earlier attempts are no longer comparable."""
        if quorum_id != self._quorum_id:
            self._quorum_id = quorum_id
            self._members = list(members)
            self._tries = []
            self.rotation = 0

    def share_of(self, cell: int) -> int:
        """Return the number of the share that a member gets."""
        return (self._members.index(cell) + self.rotation) % len(self._members)

    def doubts(self, not_finite: Collection[int]) -> list[int]:
        """Return those of the cells with non-finite gradients that may be at fault themselves.

        The step must then be retried, even if the trainer would only skip it.
        """
        if len(not_finite) == len(self._members):
            return []
        return [cell for cell in not_finite if not self._failed_elsewhere(cell, Outcome.NOT_FINITE)]

    def note_commit(self, not_finite: Collection[int]) -> set[int]:
        """Record that a step was committed, and which cells had non-finite gradients in that attempt.

        Return the unreliable cells, whose gradients were not finite although those of this retry were.
        """
        earlier = {one.cell for one in self._tries if one.outcome is Outcome.NOT_FINITE}
        self._tries = []
        return earlier if not not_finite and len(earlier) < len(self._members) else set()

    def note_replacement(self, cell: int) -> None:
        """Record that a cell was killed for an error of its own."""
        if cell in self._replaced:
            self.left_out.add(cell)
        self._replaced.add(cell)

    def decide(self, outcomes: Mapping[int, Outcome]) -> Decision:
        """Record a discarded attempt that all members have survived, and return what to do."""
        tries = [_Try(cell, self.share_of(cell), outcome) for cell, outcome in outcomes.items()]
        self._tries += tries
        failures = [one for one in tries if one.has_failed]
        worn = [one.cell for one in failures if self._stays_with(one.cell)]
        if len(worn) == len(self._members):
            return Decision(needs_restart=True)
        if len(failures) < len(self._members):  # A replacement gets no second chance while another cell may work.
            worn += [one.cell for one in failures if one.cell in self._replaced and one.cell not in worn]
        if worn:
            return Decision(replace=worn, proved=list(filter(self._is_proved, worn)))
        if followed := [one for one in failures if len(self._repeated_on(one.share, {one.outcome})) > 1]:
            # Cells leak alike, so a long sample may exceed the memory of each, and still fit into new processes.
            lacks_memory = any(one.outcome is Outcome.OUT_OF_MEMORY for one in followed)
            return Decision(bad_shares=[one.cell for one in followed], needs_restart=lacks_memory)
        if any(one.cell in self._repeated_on(one.share, _FAILURES) for one in failures):
            self.rotation += 1
        return Decision()

    def _failures_of(self, cell: int) -> list[_Try]:
        """Return a cell's failures since it has last finished a share."""
        failures: list[_Try] = []
        for one in self._tries:
            if one.cell == cell and one.has_failed:
                failures.append(one)
            elif one.cell == cell and one.outcome is Outcome.FINISHED:
                failures.clear()
        return failures

    def _failed_elsewhere(self, cell: int, outcome: Outcome) -> list[int]:
        """Return the other cells on which a cell's present share has repeatedly had this outcome."""
        return [other for other in self._repeated_on(self.share_of(cell), {outcome}) if other != cell]

    def _repeated_on(self, share: int, outcomes: Collection[Outcome]) -> list[int]:
        """Return the cells on which a share has repeatedly had one of these outcomes."""
        counts = Counter(one.cell for one in self._tries if one.share == share and one.outcome in outcomes)
        return [cell for cell, count in counts.items() if count >= _REPEATED]

    def _stays_with(self, cell: int) -> bool:
        """Return whether a cell has also failed after the rotation, unless its shares explain all of that."""
        failures = self._failures_of(cell)
        if self._failed_elsewhere(cell, failures[-1].outcome):  # Failures of another kind say nothing about this one.
            failures = [one for one in failures if one.outcome is failures[-1].outcome]
        has_rotated = len({one.share for one in failures}) > 1 or len(self._members) == 1
        if len(failures) <= _REPEATED or not has_rotated:
            return False
        return self._has_failed_on_a_sound_share(cell) or not self._has_a_suspect_share(cell)

    def _has_failed_on_a_sound_share(self, cell: int) -> bool:
        finished = {one.share for one in self._tries if one.outcome is Outcome.FINISHED}
        return any(one.share in finished for one in self._failures_of(cell))

    def _has_a_suspect_share(self, cell: int) -> bool:
        """Return whether a failing cell's present share has caused the same failure in a cell that works now."""
        others = self._failed_elsewhere(cell, self._failures_of(cell)[-1].outcome)
        return not all(map(self._failures_of, others))

    def _is_proved(self, cell: int) -> bool:
        if not self._stays_with(cell) or self._has_a_suspect_share(cell):
            return False
        is_never_finite = all(one.outcome is Outcome.NOT_FINITE for one in self._failures_of(cell))
        return is_never_finite and self._has_failed_on_a_sound_share(cell)
