"""The fleet of rollout cells, which replaces cells that fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation
from megatron_rollout.ray_utils import get
from trainer_hooks.cells.fleet import Cell, Fleet, State
from trainer_hooks.cells.health import DeathCause, DeathKind, Heartbeat
from trainer_hooks.cells.train_group import TrainGroup

#: Refits in a row that a cell may miss while others work, before it is replaced.
_REFITS = 3


class RolloutFleet(Fleet):
    """The cells of `generation`, which are up and ready.

    make_actors(cell): new actors of a rollout cell. trainers: the train group whose cells generate, too (colocated). A
    pair is one failure unit then, which that group replaces within its own budget. fleet: more of `Fleet`'s.
    """

    def __init__(
        self,
        generation: Generation,
        make_actors: Callable[[int], Sequence[Any]],
        trainers: TrainGroup | None = None,
        **fleet: Any,
    ) -> None:
        self.generation = generation
        self._trainers = trainers
        super().__init__("rollout", generation.cells, make_actors, **fleet)
        if trainers is not None:
            trainers.on_down = lambda cell, why: self.died(cell.index, why)
            trainers.on_up, trainers.on_gone = self.replaced, self.write_off
        for index, there in generation.cells.items():
            cell = self.cells[index]
            if trainers is None:
                cell.actors = list(there.actors)
                cell.identities = get([a.identity.remote() for a in cell.actors], self.timeouts.start_s)
                cell.heartbeat = Heartbeat(cell.actors, cell.identities, self.timeouts)
            self._set(cell, State.READY)
        generation.dispatcher.may_recover, generation.dispatcher.on_cell_down = self.may_recover, self.died

    def build(self, cell: Cell) -> None:
        start = RolloutCell(cell.index, cell.actors).start
        start(self.generation.spec, timeout_s=self.timeouts.start_s, seed=self.generation.seed)

    # -- deaths --------------------------------------------------------------------------------------------------

    def may_recover(self) -> bool:
        """Whether a cell that serves nothing now may serve again. Takes no lock: the dispatcher asks with its own
        held."""
        return self.replaces and not all(cell.out for cell in tuple(self.cells.values()))

    def died(self, index: int, cause: str) -> None:
        """The dispatcher has found a cell dead, or the train group its pair. From any thread."""
        if not self._closed.is_set():
            self.mark_dead(self.cells[index], DeathCause(DeathKind.EXIT, cause))
            if self._trainers is not None:
                self._trainers.mark_dead(self._trainers.cells[index], DeathCause(DeathKind.EXIT, cause))

    def leaving(self, cell: Cell, why: str) -> None:
        """Its requests are handed out again (nothing happens if the dispatcher has found it dead)."""
        there = self.generation.cells.get(cell.index)
        if there is not None:
            self.generation.dispatcher.cell_died(there, why)
            self.generation.remove(cell.index)

    def _decide(self, cell: Cell) -> None:
        if self._trainers is None or not self.replaces:
            super()._decide(cell)

    def gone(self, index: int) -> None:
        """What waits for the cell goes elsewhere, or fails where nobody is left."""
        if self.those(State.STARTING, State.EMPTY, State.READY, State.DEAD):
            self.generation.dispatcher.give_up(index)
        else:
            self.generation.dispatcher.fail_all(f"no rollout cell is left and none comes back; the last: cell {index}")

    def write_off(self, index: int) -> None:
        """Colocated: the cell will not come back by itself."""
        self._set(self.cells[index], State.GIVEN_UP)
        self.gone(index)

    def needed_for(self, index: int) -> str:
        """Of those that generate, now or soon."""
        coming = self.those(State.STARTING, State.EMPTY, State.READY, State.DEAD)
        return "one that generates" if [cell.index for cell in coming] == [index] else ""

    # -- replacements --------------------------------------------------------------------------------------------

    def up(self, cell: Cell) -> None:
        self.generation.replace(cell.index, cell.actors, pids=cell.pids)

    def replaced(self, trainer: Cell) -> None:
        """Colocated: the pair's replacement holds the trainer's state; it generates after its refit."""
        index = trainer.index
        with self.changed:
            self.cells[index] = cell = Cell(index, self.cells[index].incarnation + 1)
            self._set(cell, State.EMPTY)
        self.generation.replace(index, trainer.actors, pids=trainer.pids)

    # -- refit ---------------------------------------------------------------------------------------------------

    def refitted(self) -> None:
        """After a refit: who holds the newest version is ready, the others are empty."""
        with self.changed:
            for cell in self.those(State.EMPTY, State.READY):
                there = self.generation.cells.get(cell.index)
                if there is not None and there.version == self.generation.newest_version:
                    self.was_useful(cell)
                    self._set(cell, State.READY)
                else:
                    self._set(cell, State.EMPTY)

    def behind(self) -> list[int]:
        """Cells that are up and serve nothing until their refit, and are due for another try."""
        waiting = [cell for cell in self.those(State.EMPTY) if cell.index in self.generation.cells]
        return [cell.index for cell in waiting if self._clock() >= cell.retry_at]

    def tried(self, cells: Sequence[int]) -> None:
        """`cells` were refitted, or missed it: those come again later, and are replaced if it goes on."""
        for cell in (self.cells[index] for index in cells):
            with self.changed:
                if not cell.alive:  # when it is replaced has been decided
                    continue
                cell.misses = cell.misses + 1 if cell.state is State.EMPTY else 0
                cell.retry_at = self._clock() + 2.0**cell.misses
            if cell.misses >= _REFITS:
                self.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, f"it missed {cell.misses} refits in a row"))
