"""A cell's first rank passes decisions and aborts to its peers, so that the driver makes one call per cell."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from trainer_hooks.cells.quorum import Position, Vote
from trainer_hooks.cells.supervision.calls import REPEAT_S, finished_calls, outcome
from trainer_hooks.cells.supervision.health import DeathCause, death_of, first_line, is_interrupted

#: The vote of each rank, or why it died.
CellVotes = dict[int, Vote | DeathCause]


class Relay:
    """Calls the ranks of one cell on behalf of the driver. `ranks` are their actor handles, including this rank's."""

    def __init__(self, ranks: Sequence[Any]) -> None:
        self._ranks = ranks
        self._pending: dict[Any, int] = {}
        self._question: tuple[object, ...] = ()

    def request_votes(self, attempt: int, commit: bool | None, turn: int | None = None) -> None:
        """Send the previous decision to every rank, and request its next vote."""
        self._question = attempt, commit, turn
        self._pending = {actor.next_vote.remote(*self._question): rank for rank, actor in enumerate(self._ranks)}

    def votes(self, position: Position | None, timeout_s: float) -> CellVotes:
        """Return the outstanding votes on the step at `position`.

        If a rank objects or dies, return the votes so far, because the others may be blocked until the driver aborts
        the step. The next call continues with the rest.
        """
        deadline, objected = time.monotonic() + timeout_s, False
        answers: CellVotes = {}
        # If the driver repeats its request, that call gets a new dictionary and this loop ends.
        pending = self._pending
        while pending is self._pending and pending and not objected and (left := deadline - time.monotonic()) > 0:
            for call in finished_calls(list(pending), left):
                rank = pending.pop(call)
                if is_interrupted(answer := outcome(call)):
                    time.sleep(REPEAT_S)
                    pending[self._ranks[rank].next_vote.remote(*self._question)] = rank
                    continue
                if isinstance(answer, Exception):
                    answer = death_of(answer) or Vote(None, first_line(answer))
                answers[rank] = answer
                objected |= isinstance(answer, DeathCause) or bool(answer.objection(position))
        return answers

    def abort(self, reason: str, number: int) -> None:
        """Abort cross-cell group `number` on every rank."""
        for actor in self._ranks:
            actor.abort_cross_cell.remote(reason, number)
