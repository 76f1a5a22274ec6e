"""Call the ranks of trainer cells outside a training step.

A failed call either means that one cell has died, which the run survives, or is an error that any cell would raise,
which is passed to the caller.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.calls import Call, Failed, Requests, collect
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.errors import death_by, first_error
from trainer_hooks.cells.supervision.fleet import Cell, Fleet, State
from trainer_hooks.cells.supervision.health import DeathKind, death_of, is_interrupted


def last_result(cell: Cell, actor: Any) -> Any:
    """Ask a rank again for the result of its last attempt. It answers once its earlier work has ended."""
    return actor.last_result.remote()


class MemberCalls:
    """Implements the methods of `Membership` that call all ranks of some cells. The arguments are documented there.

    Attributes:
        last_loss: The most recent cell that died while it held the training state.
    """

    def __init__(self, fleet: Fleet) -> None:
        self.last_loss: Cell | None = None
        self._fleet = fleet

    def lost_state(self) -> NoLiveCells:
        """Return the error for the loss of the last live cell, with the cause of its death."""
        message = f"no {self._fleet.role} cell holds the run's state any more"
        if (cell := self.last_loss) is None or cell.cause is None:
            return NoLiveCells(message)
        return NoLiveCells(f"{message} (cell {cell.index} was the last: {cell.cause})", cell.cause.diagnosis)

    def by_cell(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, failed: Failed = lambda cell, cause: None
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """Run `call` on every rank of the cells, and return (results by rank, first error), each keyed by cell index."""

        def request(cell: Cell) -> Requests:
            return {rank: call(cell, actor) for rank, actor in enumerate(cell.actors)}

        results, errors = {}, {}
        for cell, answers in collect(cells, request, timeout_s, failed=failed, died=self._fleet.mark_dead).items():
            error = first_error(answers)
            if error is None:
                results[cell.index] = answers
            else:
                errors[cell.index] = error
            if is_interrupted(error):
                self.died(cell)
        return results, errors

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float, again: Call) -> dict[int, list[Any]]:
        """Run `call` on every rank of the cells, and return the results of the cells that survive it.

        A cell whose error concerns its GPU or memory is marked dead. An error that does not come from a death is
        raised. If only the connection to a live cell broke, `again` is called on that cell instead.
        """
        results, failed = self.by_cell(cells, call, timeout_s)
        for cell in cells:
            if cell.index not in failed:
                continue
            error = failed[cell.index]
            if is_interrupted(error):
                if cell.alive:
                    results |= self.work([cell], again, timeout_s, again)
                continue
            if diagnose(error).ends_cell:
                self._fleet.mark_dead(cell, death_by(DeathKind.EXCEPTION, error))
                if cell.ready_at and not self._fleet.those(State.READY):
                    raise self.lost_state() from error
                continue
            if cell.cause and cell.cause.kind is DeathKind.EXCEPTION and death_of(error) is None:
                raise error  # The cell was killed because its other ranks waited for this one.
            # The error may be the consequence of another rank dying after it had replied.
            if cell.alive and (len(cell.actors) == 1 or not self.died(cell)):
                raise error
        return results

    def died(self, cell: Cell) -> bool:
        """Ping all ranks of a cell, wait until they answer or one dies, and return whether the cell is dead."""

        def ping(cell: Cell) -> Requests:
            return {rank: actor.beat.remote() for rank, actor in enumerate(cell.actors)}

        collect(
            [cell],
            ping,
            self._fleet.timeouts.outage_s,
            failed=lambda *_: None,
            died=self._fleet.mark_dead,
            repeat=True,
        )
        self._fleet.settle()
        return not cell.alive
