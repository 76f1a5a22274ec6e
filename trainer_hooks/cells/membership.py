"""The membership of one role's trainer cells: healing replacements, forming quorums and calling the live cells."""

from __future__ import annotations

import itertools
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakSet

from megatron_rollout.threads import Threads
from trainer_hooks.cells.quorum import Arbiter, NoLiveCells
from trainer_hooks.cells.supervision.calls import Call, Failed, Requests, collect
from trainer_hooks.cells.supervision.fleet import Cell, Fleet, State
from trainer_hooks.cells.supervision.health import _HELD_UP, DeathCause, DeathKind, death_of, first_line
from trainer_hooks.cells.supervision.restarts import _is_gpu_fault
from trainer_hooks.cells.supervision.writes import await_writes

logger = logging.getLogger(__name__)

#: How often forming a quorum or healing a cell may fail before a cell is killed.
_TRIES = 3


class Membership(Fleet):
    """Keeps the cells that hold a model's training state connected, and admits replacements.

    Args:
        make_actors: Creates the `CellRank` actors of a cell.
        arbiter: Provides the last committed step and quorum ID.
        store: The "host:port" of a rendezvous store outside all cells.
        wait: Wait for replacements instead of training with the surviving cells.
        start_complete: Fail if any cell does not start, even if cells are replaced.
        **fleet: See `Fleet`.

    Attributes:
        version: The weight version.
        members: The cells of the current quorum.
        quorum_id: Grows whenever the membership changes, also across restarts of the driver.
        on_heal: Called with (cell, source) before each state transfer.
        on_up: Called when a cell has received the run's state.
        on_down: Called with (cell, reason) before a cell is killed.
        on_gone: Called with the index of a cell that was suspended or given up.
    """

    def __init__(
        self,
        role: str,
        make_actors: Callable[[int], Sequence[Any]],
        *,
        num_cells: int,
        arbiter: Arbiter,
        store: str,
        wait: bool = False,
        start_complete: bool = False,
        **fleet: Any,
    ) -> None:
        self.store = store
        self.arbiter = arbiter
        self.wait = wait
        self.version = 0
        self.on_heal: Callable[[Cell, Cell], None] = lambda cell, source: None
        self.on_up: Callable[[Cell], None] = lambda cell: None
        self.on_down: Callable[[Cell, str], None] = lambda cell, why: None
        self.on_gone: Callable[[int], None] = lambda index: None
        self.quorum_id = arbiter.quorum_ids.get(role, 0)
        self.members: list[Cell] = []
        self._link = 0  # The number of the latest cross-cell process group.
        self._linked = False
        self._relaying: WeakSet[Cell] = WeakSet()  # Cells whose first rank has the handles of the others.
        self._deadlocked_at: float | None = None
        self._save_stalled_at = -math.inf
        self._heals = itertools.count(1)
        self._served: Counter[int] = Counter()
        super().__init__(
            "trainer",
            range(num_cells),
            make_actors,
            step=lambda: max(0, arbiter.committed.get(role, (0, 0))[0]),
            role=role,
            **fleet,
        )
        try:
            self.start_all(partial=self.replaces and not start_complete)
        except BaseException:
            self.shutdown()
            raise
        for cell in self.those(State.EMPTY):
            if cell.incarnation == 1:  # A replacement has loaded nothing.
                self.holds_state(cell)

    @property
    def live(self) -> list[Cell]:
        """Cells that hold the run's state, by index."""
        return self.those(State.READY)

    def leaving(self, cell: Cell, why: str) -> None:
        if cell in self.members:
            self._abort(f"cell {cell.index} is dead: {why}")
        self.on_down(cell, why)

    def gone(self, index: int) -> None:
        self.on_gone(index)

    def needed_for(self, index: int) -> str:
        return "that holds the run's state" if [cell.index for cell in self.live] == [index] else ""

    def irreplaceable(self) -> Sequence[Cell]:
        live = self.live
        responsive = [cell for cell in live if cell.heartbeat is not None and cell.heartbeat.responsive]
        return () if len(responsive) > 1 else responsive or live

    def inspect(self) -> None:
        """Abort the cross-cell groups if the members only hold each other up. Those that hang then show themselves."""
        activities = {cell.heartbeat.activity for cell in self.members if cell.heartbeat is not None and cell.alive}
        if _HELD_UP not in activities or "working" in activities:
            self._deadlocked_at = None
        elif self._deadlocked_at is None:
            self._deadlocked_at = self._clock()
        elif self._clock() - self._deadlocked_at > self.timeouts.progress_s:
            self._deadlocked_at = None
            self._abort(f"the cells have only waited for each other for {self.timeouts.progress_s:g} s")

    def holds_state(self, cell: Cell, source: Cell | None = None, **transfer: Any) -> None:
        """Admit a cell to the next quorum. `source` is the cell that it healed from, if any."""
        if self.set_ready(cell):
            giver = None if source is None else source.index
            self._note("heal", cell, source=giver, version=self.version, start_seconds=cell.start_seconds, **transfer)
            self.on_up(cell)

    def heal_replacements(self) -> None:
        """Heal all empty cells in parallel, each from a different live cell. Call this only between steps."""
        while (waiting := self.those(State.EMPTY)) and (sources := self.live):
            sources.sort(key=lambda cell: self._served[cell.index])
            with Threads(len(waiting)) as pool:
                list(pool.map(self._heal, waiting, sources))

    def _heal(self, cell: Cell, source: Cell) -> None:
        """Transfer the state in a process group of two, so that a failure does not break the quorum."""
        number, began = next(self._heals), time.monotonic()
        self._served[source.index] += 1
        self.on_heal(cell, source)

        def transfer(side: Cell, actor: Any) -> Any:
            return (actor.receive_heal if side is cell else actor.send_heal).remote(self.store, number)

        def free(failed: Cell, cause: str) -> None:
            for actor in (*cell.actors, *source.actors):
                actor.abort_heal.remote(f"cell {failed.index}: {cause}", number)

        limit = self.timeouts.configure_s + self.timeouts.heal_s
        moved, errors = self.by_cell([cell, source], transfer, limit, failed=free)
        if not errors:
            nbytes = sum(moved[cell.index])
            seconds = time.monotonic() - began
            logger.warning(
                "%s cell %d healed from cell %d: %d bytes in %.1f s",
                self._name, cell.index, source.index, nbytes, seconds,
            )  # fmt: skip
            self.holds_state(cell, source, seconds=seconds, bytes=nbytes)
            return
        cause = "; ".join(f"cell {index}: {first_line(error)}" for index, error in errors.items())
        logger.warning("cell %d did not heal from cell %d: %s", cell.index, source.index, cause)
        self._note("heal_failed", cell, source=source.index, cause=cause)
        cell.misses += 1
        if cell.misses >= _TRIES:
            self.mark_dead(cell, DeathCause(DeathKind.FAILED_HEAL, cause))

    def gather(self, *, wait: bool | None = None, soon: bool = False) -> None:
        """Heal the replacements that have started.

        Args:
            wait: Also wait for replacements that are still starting. Defaults to the group's setting.
            soon: Do not wait for cells that have no hardware.

        Raises:
            NoLiveCells: No cell holds the run's state.
        """
        while True:
            self.heal_replacements()
            self.settle()
            if not self.live:
                raise NoLiveCells(f"no {self.role} cell holds the run's state any more (quorum {self.quorum_id})")
            with self.changed:
                missing = self.coming(soon=soon) or self.those(State.EMPTY)  # One may have just started.
                if not (missing and (self.wait if wait is None else wait)):
                    return
                self.changed.wait(0.5)

    @property
    def quorum(self) -> dict[str, Any]:
        """The current quorum in the format of the event log and the control API."""
        return {"quorum_id": self.quorum_id, "members": [[cell.index, cell.incarnation] for cell in self.members]}

    def form_quorum(self) -> None:
        """Connect the live cells in cross-cell process groups. Raises NoLiveCells."""
        failures = 0
        while True:
            self.gather()
            with self.changed:
                live = self.live
                if not live or any(cell.ending for cell in self.cells.values()):
                    continue  # Handle the new death first.
                changed = live != self.members
                if self._linked and not changed:
                    return
                self.quorum_id += changed
                self._link += 1
                self.members, self._linked = live, True
            if changed:
                self.log.append("quorum", role=self.role, **self.quorum)
            failed = self._form_link()
            if not failed:
                return
            failures += 1
            first, cause = failed[0]  # The later failures are consequences of the first.
            if failures >= _TRIES and all(cell.alive for cell, _ in failed):
                self.mark_dead(first, DeathCause(DeathKind.EXCEPTION, f"forming a quorum: {cause}"))

    def _form_link(self) -> list[tuple[Cell, str]]:
        """Form new cross-cell process groups. Return (cell, cause) of each failure, earliest first."""
        failed = []
        rank = {cell: rank for rank, cell in enumerate(self.members)}
        place = self.store, self._link

        def free(cell: Cell, cause: str) -> None:
            failed.append((cell, cause))
            self._abort(f"cell {cell.index}: {cause}")

        self.by_cell(
            self.members,
            lambda cell, actor: actor.configure.remote(*place, rank[cell], len(rank)),
            self.timeouts.configure_s + self.timeouts.heartbeat_s,
            failed=free,
        )
        return failed

    def disconnect(self) -> None:
        """Make the next quorum form new process groups even if its members are unchanged."""
        self._linked = False

    def _abort(self, reason: str) -> None:
        """Abort the current cross-cell process groups once, so that no rank waits for a failed member."""
        with self.changed:
            if not self._linked:
                return
            self._linked = False
            members, number = self.members, self._link
        for cell in members:
            if cell.alive and cell in self._relaying:
                cell.actors[0].abort_cell.remote(reason, number)
            elif cell.alive:
                for actor in cell.actors:
                    actor.abort_cross_cell.remote(reason, number)

    def by_cell(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, failed: Failed = lambda cell, cause: None
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """Run a call on all ranks of `cells`. Return ({cell: results by rank}, {cell: first error})."""

        def request(cell: Cell) -> Requests:
            return {rank: call(cell, actor) for rank, actor in enumerate(cell.actors)}

        results, errors = {}, {}
        for cell, answers in collect(cells, request, timeout_s, failed=failed, died=self.mark_dead).items():
            if raised := [answer for answer in answers if isinstance(answer, Exception)]:
                errors[cell.index] = next((e for e in raised if death_of(e) is None), raised[0])
            else:
                results[cell.index] = answers
        return results, errors

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> dict[int, list[Any]]:
        """Run a call on all ranks of `cells`, and return the results of the cells that survived it.

        An error that is not a death is raised, because it would recur on every cell. A GPU fault counts as a death while
        another cell works.
        """
        results, failed = self.by_cell(cells, call, timeout_s)
        for cell in cells:
            if cell.index not in failed:
                continue
            error = failed[cell.index]
            if _is_gpu_fault(first_line(error)) and any(other.index not in failed for other in self.live):
                self.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, first_line(error)))
                continue
            if cell.cause and cell.cause.kind is DeathKind.EXCEPTION and death_of(error) is None:
                raise error  # The cell was killed because its other ranks waited for this one.
            # The error may be the consequence of another rank dying after it had replied.
            if cell.alive and (len(cell.actors) == 1 or not self.died(cell)):
                raise error
        return results

    def died(self, cell: Cell) -> bool:
        """Ping every rank after a failed call, and return whether the cell is dead."""
        self.by_cell([cell], lambda _, actor: actor.beat.remote(), self.timeouts.attempt_s)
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
            if found := self.work(live[:1], lambda _, actor: call(actor), timeout_s):
                return live[0], found[live[0].index]
        raise NoLiveCells(f"no {self.role} cell holds the run's state any more")

    def save_on_one(
        self, begin: Callable[[Cell], Sequence[Any]], directories: Sequence[str], *, prefer: Cell | None = None
    ) -> tuple[Cell, list[Any]]:
        """Let one live cell write to `directories`, or the next if it dies. Return (cell, results by rank).

        A save may take any time while its files grow. If they do not for `save_stall_s`, the cell may hang, so another
        one takes over. A second stall would show that the storage is at fault, so that happens at most once within
        `attempt_s`. That is also how long the last cell may write nothing.

        Args:
            begin: Starts the save on a cell, and returns one call per rank.
            prefer: The cell to use while it lives.

        Raises:
            NoLiveCells: No cell is left.
        """

        def limit_s() -> float:
            if self._clock() - self._save_stalled_at < self.timeouts.attempt_s or cell in self.irreplaceable():
                return max(self.timeouts.save_stall_s, self.timeouts.attempt_s)
            return self.timeouts.save_stall_s

        while live := self.live:
            cell = prefer if prefer is not None and prefer in live else live[0]
            calls = dict(zip(cell.actors, begin(cell), strict=True))
            if not await_writes(calls.values(), directories, limit_s):
                self.mark_dead(cell, DeathCause(DeathKind.STALLED_SAVE, f"it wrote nothing for {limit_s():g} s"))
                self._save_stalled_at = self._clock()
            elif found := self.work([cell], lambda _, actor: calls[actor], self.timeouts.progress_s):  # noqa: B023
                return cell, found[cell.index]
        raise NoLiveCells(f"no {self.role} cell holds the run's state any more")
