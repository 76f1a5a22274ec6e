"""Call the ranks of trainer cells outside a training step.

A failed call either means that one cell has died, which the run survives, or is an error that any cell would raise,
which is passed to the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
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


class MemberCalls(Fleet):
    """A fleet of trainer cells whose ranks can be called together. It is the base of `Membership`."""

    #: The most recent cell that died while it held the training state.
    last_loss: Cell | None = None

    @property
    def live(self) -> list[Cell]:
        """Cells that hold the run's state, by index."""
        return self.those(State.READY)

    def lost_state(self) -> NoLiveCells:
        """Return the error for the loss of the last live cell, with the cause of its death."""
        message = f"no {self.role} cell holds the run's state any more"
        if (cell := self.last_loss) is None or cell.cause is None:
            return NoLiveCells(message)
        return NoLiveCells(f"{message} (cell {cell.index} was the last: {cell.cause})", cell.cause.diagnosis)

    def by_cell(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, failed: Failed = lambda cell, cause: None
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """Run a call on all ranks of `cells`. Return ({cell: results by rank}, {cell: first error}).

        If a connection breaks, this returns only once the cell answers again or is dead.
        """

        def request(cell: Cell) -> Requests:
            return {rank: call(cell, actor) for rank, actor in enumerate(cell.actors)}

        results, errors = {}, {}
        for cell, answers in collect(cells, request, timeout_s, failed=failed, died=self.mark_dead).items():
            error = first_error(answers)
            if error is None:
                results[cell.index] = answers
            else:
                errors[cell.index] = error
            if is_interrupted(error):
                self.died(cell)
        return results, errors

    def work(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, *, again: Call | None = None
    ) -> dict[int, list[Any]]:
        """Run a call on all ranks of `cells`, and return the results of the cells that survived it.

        An error that is not a death is raised, because it would recur on every cell. A CUDA or out-of-memory error
        counts as a death, and raises NoLiveCells if it kills the last live cell. A cell whose connection breaks gets
        the call `again`, by default the same one.
        """
        results, failed = self.by_cell(cells, call, timeout_s)
        for cell in cells:
            if cell.index not in failed:
                continue
            error = failed[cell.index]
            if is_interrupted(error):
                if cell.alive:
                    results |= self.work([cell], again or call, timeout_s)
                continue
            if diagnose(error).ends_cell:
                self.mark_dead(cell, death_by(DeathKind.EXCEPTION, error))
                if cell.ready_at and not self.live:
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

        collect([cell], ping, self.timeouts.outage_s, failed=lambda *_: None, died=self.mark_dead, repeat=True)
        self.settle()
        return not cell.alive

    def on_all(self, call: Callable[[Any], Any], timeout_s: float) -> dict[int, list[Any]]:
        """Run `call(actor)` on every live cell, and return the survivors' results by cell and rank."""
        return self.work(self.live, lambda _, actor: call(actor), timeout_s)

    def on_one(self, call: Callable[[Any], Any], timeout_s: float) -> tuple[Cell, list[Any]]:
        """Run `call(actor)` on one live cell, or on the next if it dies. Return (cell, results by rank).

        Raises NoLiveCells if none is left.
        """
        while live := self.live:
            if results := self.work(live[:1], lambda _, actor: call(actor), timeout_s):
                return live[0], results[live[0].index]
        raise self.lost_state()
