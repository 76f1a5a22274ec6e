"""The lifecycle of rollout cells. A replacement, or a cell that missed a refit, serves only after its next refit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation
from megatron_rollout.rank.probe import reports_non_finite_logits
from trainer_hooks.cells.supervision.broken_weights import BrokenWeights
from trainer_hooks.cells.supervision.fleet import Cell, Fleet, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, Heartbeat
from trainer_hooks.cells.train_group import TrainGroup

# A cell is replaced after failing this many consecutive refits while other cells succeed.
_REFITS = 3


class RolloutFleet(Fleet):
    """Monitors and replaces the running cells of `generation`.

    Args:
        trainers: In a colocated run, the train group whose processes also generate. It then replaces both sides
            together.
        **fleet: See `Fleet`.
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
        self._broken_weights = BrokenWeights(shared=trainers is not None)
        #: Whether the trainer's weights have made every server fail, so that they must not be saved.
        self.has_broken_weights = False
        super().__init__("rollout", generation.cells, make_actors, **fleet)
        if trainers is not None:
            trainers.on_down = lambda cell, why: self.died(cell.index, why)
            trainers.on_up, trainers.on_gone = self.replaced, self.write_off
        for index, rollout_cell in generation.cells.items():
            cell = self.cells[index]
            if trainers is None:
                cell.actors = list(rollout_cell.actors)
                self._processes.identify(cell, self.timeouts.start_s)
                cell.heartbeat = Heartbeat(cell.actors, cell.identities, self.timeouts)
            self._set(cell, State.EMPTY)
            self.set_ready(cell)
        generation.dispatcher.may_recover, generation.dispatcher.on_cell_down = self.may_recover, self.died

    def build(self, cell: Cell) -> None:
        start = RolloutCell(cell.index, cell.actors).start
        start(self.generation.spec, timeout_s=self.timeouts.start_s, seed=self.generation.seed)

    def may_recover(self) -> bool:
        """Return whether any cell can serve again. It takes no lock, because the dispatcher calls it under its own."""
        return self.replaces and not all(cell.out for cell in tuple(self.cells.values()))

    def died(self, index: int, cause: str) -> None:
        """Handle a death that the dispatcher or the colocated train group detected. Thread-safe."""
        if self._closed.is_set():
            return
        if reports_non_finite_logits(cause):
            self._fail_if_weights_are_broken(index)
        self.mark_dead(self.cells[index], DeathCause(DeathKind.EXIT, cause))
        if self._trainers is not None:
            self._trainers.mark_dead(self._trainers.cells[index], DeathCause(DeathKind.EXIT, cause))

    def _fail_if_weights_are_broken(self, index: int) -> None:
        """Record a cell's exit on non-finite logits, and fail the rollout if the weights themselves are at fault."""
        with self.changed:
            if not self.cells[index].alive:  # This death has been counted.
                return
            servers = [cell.index for cell in self.cells.values() if not cell.out]
            reason = self._broken_weights.note_exit(index, self.generation.newest_version, servers)
        if reason:
            self.has_broken_weights = True
            self.generation.dispatcher.fail_all(reason)

    def leaving(self, cell: Cell, why: str) -> None:
        """Reassign the cell's requests, unless the dispatcher has already done so."""
        rollout_cell = self.generation.cells.get(cell.index)
        if rollout_cell is not None:
            self.generation.dispatcher.cell_died(rollout_cell, why)
            self.generation.remove(cell.index)

    def _announce(self, cell: Cell, news: str) -> None:
        if self._trainers is None:  # A colocated cell has the same processes and fate as its trainer cell.
            super()._announce(cell, news)

    def _decide(self, cell: Cell) -> None:
        if self._trainers is None or not self.replaces:
            super()._decide(cell)

    def gone(self, index: int) -> None:
        """Reassign the requests that wait for this cell, or fail them if no cell is left."""
        coming = self.those(State.STARTING, State.EMPTY, State.READY, State.DEAD)
        if any(map(self._has_hardware, coming)):
            self.generation.dispatcher.give_up(index)
        elif not coming:
            self.generation.dispatcher.fail_all(
                f"no server is left and none will be replaced; the last was server {index}"
            )

    def inspect(self) -> None:
        """Reassign the requests that wait for a cell that is out of restarts or has no node, if another cell is ready.

        With --deterministic, each request otherwise waits for its own cell.
        """
        if self.those(State.READY):
            for cell in self.those(State.DEAD, State.GIVEN_UP):
                if cell.state is State.GIVEN_UP or not self._has_hardware(cell):
                    self.generation.dispatcher.give_up(cell.index)

    def _has_hardware(self, cell: Cell) -> bool:
        return (self._trainers or self).hardware.available(cell.index)

    def write_off(self, index: int) -> None:
        """Mark a colocated rollout cell as out of restarts, because its trainer cell is."""
        self._set(self.cells[index], State.GIVEN_UP)
        self.gone(index)

    def needed_for(self, index: int) -> str:
        """Return a reason to keep the cell if it is the last one that generates or will generate, and otherwise ""."""
        coming = self.those(State.STARTING, State.EMPTY, State.READY, State.DEAD)
        return "one that generates" if [cell.index for cell in coming] == [index] else ""

    def up(self, cell: Cell) -> None:
        self.generation.replace(cell.index, cell.actors, pids=cell.pids)

    def replaced(self, trainer: Cell) -> None:
        """Register a healed colocated trainer cell, which generates after its next refit."""
        index = trainer.index
        with self.changed:
            self.cells[index] = cell = Cell(index, self.cells[index].incarnation + 1)
            self._set(cell, State.EMPTY)
        self.generation.replace(index, trainer.actors, pids=trainer.pids)

    def refitted(self) -> None:
        """Mark the cells with the latest weight version as ready, and the others as empty."""
        with self.changed:
            for cell in self.those(State.EMPTY, State.READY):
                rollout_cell = self.generation.cells.get(cell.index)
                if rollout_cell is not None and rollout_cell.version == self.generation.newest_version:
                    if not cell.ready_at:
                        self.set_ready(cell)
                    self.was_useful(cell)
                    self._set(cell, State.READY)
                else:
                    self._set(cell, State.EMPTY)

    def behind(self) -> list[int]:
        """Return the live cells that lack the latest weights and are due for another refit."""
        waiting = [cell for cell in self.those(State.EMPTY) if cell.index in self.generation.cells]
        return [cell.index for cell in waiting if self._clock() >= cell.retry_at]

    def tried(self, cells: Sequence[int]) -> None:
        """Record that a weight update was attempted for these cells.

        A cell that still lacks the weights is retried with exponential backoff, and is replaced after repeated
        failures.
        """
        for cell in (self.cells[index] for index in cells):
            with self.changed:
                if not cell.alive:  # Its replacement is already scheduled.
                    continue
                cell.misses = cell.misses + 1 if cell.state is State.EMPTY else 0
                cell.retry_at = self._clock() + 2.0**cell.misses
            if cell.misses >= _REFITS:
                self.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, f"{cell.misses} weight updates in a row failed"))
