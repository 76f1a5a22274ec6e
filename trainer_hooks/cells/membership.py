"""The membership of one role's trainer cells: healing replacements and forming quorums."""

from __future__ import annotations

import itertools
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from megatron_rollout.runtime.threads import Threads
from trainer_hooks.cells.connectivity import DeadlockWatch, StallWatch, largest_connected, probe_limit_s
from trainer_hooks.cells.member_calls import MemberCalls, last_result
from trainer_hooks.cells.partitions import PROBE_EVERY, Partitions
from trainer_hooks.cells.quorum import Arbiter
from trainer_hooks.cells.recovery_deadline import RecoveryDeadline
from trainer_hooks.cells.supervision.calls import Call
from trainer_hooks.cells.supervision.diagnosis import Diagnosis, diagnose
from trainer_hooks.cells.supervision.errors import death_by, rank_of
from trainer_hooks.cells.supervision.fleet import Cell, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, first_line, is_interrupted, is_link_error
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.cells.supervision.pace import HangTimeouts
from trainer_hooks.cells.supervision.save_watch import SaveWatch

logger = logging.getLogger(__name__)

#: How often forming a quorum or healing a cell may fail before a cell is killed.
_TRIES = 3
#: Seconds between two checks while a step waits for replacements. Any change in a cell's state ends the wait earlier.
_POLL_S = 0.5


class Membership(MemberCalls):
    """Keeps the cells that hold a model's training state connected, and admits replacements.

    Args:
        make_actors: Creates the `CellRank` actors of a cell.
        arbiter: Provides the last committed step and quorum ID.
        store: The "host:port" of a rendezvous store outside all cells.
        wait: Wait for replacements instead of training with the surviving cells.
        start_complete: Fail if any cell does not start, even if cells are replaced.
        can_restart: Returns whether the run has a checkpoint to restart from, or could save one now.
        is_stopping: Returns whether a stop waits for the present rollout, which then waits for no replacement.
        **fleet: See `Fleet`.

    Attributes:
        version: The weight version.
        members: The cells of the current quorum.
        quorum_id: Grows whenever the membership changes, also across restarts of the driver.
        pace: Adapts the cells' hang timeouts, which are at most `timeouts.progress_s`.
        recovery: The last resort for a step that keeps failing.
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
        can_restart: Callable[[], bool] = lambda: True,
        is_stopping: Callable[[], bool] = lambda: False,
        **fleet: Any,
    ) -> None:
        self.store = store
        self.arbiter = arbiter
        self.wait = wait
        self.can_restart = can_restart
        self.is_stopping = is_stopping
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
        self._deadlock = DeadlockWatch(self._abort)
        self._awaited: Sequence[Cell] = ()
        self._watches: list[StallWatch] = []
        self._stopwatch = Stopwatch(fleet["timeouts"].heartbeat_s)
        self.pace = HangTimeouts(fleet["timeouts"])
        self._save_watch = SaveWatch(self, fleet["timeouts"])
        self.recovery = RecoveryDeadline(fleet["timeouts"], f"the {role}'s step", num_cells, can_restart)
        self._heals = itertools.count(1)
        self._partitions = Partitions(self)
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

    def _empty(self) -> list[Cell]:
        """Return the replacements that are up and may be healed now."""
        return [cell for cell in self.those(State.EMPTY) if not self.stays_out(cell.index)]

    def leaving(self, cell: Cell, why: str) -> None:
        self._partitions.note_death(cell)
        if (cause := cell.cause) is not None:
            if cause.kind is DeathKind.HANG:
                self.pace.note_alarm(cell)
            if cell.ready_at:
                self.last_loss = cell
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
        """Update the cells' hang timeouts, and abort the exchanges between cells that have stalled."""
        self.pace.update(self.live)
        for cell in self._awaited:
            self._charge(cell, self.timeouts.heartbeat_s)
        now = self._stopwatch.read()
        for watch in list(self._watches):
            watch.check(now, self.timeouts.collective_s)
        self._deadlock.check(self.members, now, self.timeouts.progress_s)

    @contextmanager
    def _waiting_for(self, cells: Sequence[Cell]) -> Iterator[None]:
        """Charge the block's duration to these cells' `cost_s`, because the run does nothing but wait for them meanwhile."""
        self._awaited = cells
        try:
            yield
        finally:
            self._awaited = ()

    def holds_state(self, cell: Cell, source: Cell | None = None, **transfer: Any) -> None:
        """Admit a cell to the next quorum. `source` is the cell that it healed from, if any."""
        if self.set_ready(cell):
            source_index = None if source is None else source.index
            self._note(
                "heal", cell, source=source_index, version=self.version, start_seconds=cell.start_seconds, **transfer
            )
            self.on_up(cell)

    def heal_replacements(self) -> None:
        """Heal all empty cells in parallel, each from a different live cell. Call this only between steps.

        If every heal of a round fails, that is treated as a network outage. The waiting cells whose heal has failed
        before are then marked dead without another attempt, so that an outage costs one probe however many cells are
        out.
        """
        while (waiting := self._empty()) and (sources := self.live):
            sources.sort(key=lambda cell: self._served[cell.index])
            turns = self._partitions.turns()
            waiting.sort(key=lambda cell: turns.get(cell.index, -1))
            with self._waiting_for(waiting), Threads(len(waiting)) as pool:
                list(pool.map(self._heal, waiting, sources))
            if all(cell.cause and cell.cause.kind is DeathKind.FAILED_HEAL for cell in waiting[: len(sources)]):
                detail = "its earlier heal failed, and other replacements still cannot reach a live cell"
                cause = DeathCause(DeathKind.FAILED_HEAL, detail, Diagnosis(may_be_gpu=False))
                for cell in self._empty():
                    if cell.index in turns:
                        self.mark_dead(cell, cause)

    def _heal(self, cell: Cell, source: Cell) -> None:
        """Probe the link and transfer the state in a group of two, so that a failure does not break the quorum."""
        began, earlier_cost_s = time.monotonic(), cell.cost_s
        self._served[source.index] += 1
        self.on_heal(cell, source)

        def transfer(receives: int, actor: Any, number: int) -> Any:
            return (actor.receive_heal if receives else actor.send_heal).remote(self.store, number)

        assert cell.heartbeat is not None
        cell.heartbeat.patience_s = self.pace.heals.seconds()  # `pace` sets the timeout of the source.
        moved, errors = self._in_pair([source, cell], transfer)
        cell.heartbeat.patience_s = math.inf
        if not errors:
            nbytes = sum(moved[cell.index])
            seconds = time.monotonic() - began
            self.pace.heals.observe(seconds)
            logger.warning(
                "%s cell %d healed from cell %d: %d bytes in %.1f s",
                self._name, cell.index, source.index, nbytes, seconds,
            )  # fmt: skip
            self._partitions.note_heal(cell)
            self.holds_state(cell, source, seconds=seconds, bytes=nbytes)
            return
        cause = "; ".join(f"cell {index}: {first_line(error)}" for index, error in errors.items())
        logger.warning("cell %d did not heal from cell %d: %s", cell.index, source.index, cause)
        self._note("heal_failed", cell, source=source.index, cause=cause)
        cell.misses += 1
        if not source.alive:  # The run has waited for the source, and not for this cell.
            cell.cost_s = earlier_cost_s
        stalled = source.alive and time.monotonic() - began > probe_limit_s(self.timeouts.collective_s)
        if stalled or cell.misses >= _TRIES:
            of_cell, of_source = (diagnose(errors.get(side.index)) for side in (cell, source))
            diagnosis = of_cell._replace(may_be_gpu=of_cell.may_be_gpu and of_source.may_be_gpu)
            rank = rank_of(errors[cell.index]) if of_cell.proves_gpu_faulty else None
            self.mark_dead(cell, DeathCause(DeathKind.FAILED_HEAL, cause, diagnosis, rank))

    def _in_pair(
        self, pair: Sequence[Cell], call: Callable[[int, Any, int], Any]
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """Run `call(position in the pair, actor, number of the group)` on two cells that form a group of their own."""
        number = next(self._heals)

        def abort(reason: str) -> None:
            for actor in (*pair[0].actors, *pair[1].actors):
                actor.abort_heal.remote(reason, number)

        limit_s = self.timeouts.configure_s + self.timeouts.heal_s
        return self._exchange(pair, lambda cell, actor: call(pair.index(cell), actor, number), limit_s, abort)

    def _exchange(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, abort: Callable[[str], None]
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """Run a call in which the cells wait for each other, and return (results, errors) as `by_cell` does.

        `abort` is called to unblock all cells if one of them fails or all of them stall.
        """
        self._watches.append(watch := StallWatch(cells, abort))
        try:
            return self.by_cell(cells, call, timeout_s, lambda cell, cause: abort(f"cell {cell.index}: {cause}"))
        finally:
            self._watches.remove(watch)

    def gather(self, *, wait: bool | None = None, soon: bool = False) -> None:
        """Heal the replacements that have started.

        Args:
            wait: Also wait for replacements that are still starting and, until `start_s` seconds after its death, even
                for a cell that has no hardware or is out of restarts. Defaults to the group's setting. A stop ends
                that wait.
            soon: Do not wait for the cells that have no hardware or are out of restarts.

        Raises:
            NoLiveCells: No cell holds the run's state.
        """
        while True:
            self.heal_replacements()
            self.settle()
            if not self.live:
                raise self.lost_state()
            with self.changed:
                missing = self.coming(soon=soon) or self._empty()  # One may have just started.
                awaited = [] if soon else self._recently_lost()
                if not ((missing or awaited) and (self.wait if wait is None else wait)) or self.is_stopping():
                    return
                # A restart attempt costs nothing while the step would wait for that cell anyway.
                with self._waiting_for([cell for cell in missing if cell not in awaited]):
                    self.changed.wait(_POLL_S)

    def _recently_lost(self) -> list[Cell]:
        if not self.replaces:
            return []
        cells = self.those(State.DEAD, State.STARTING, State.GIVEN_UP)
        return [cell for cell in cells if self._is_recent(cell) and not self.stays_out(cell.index)]

    @property
    def quorum(self) -> dict[str, Any]:
        """The current quorum in the format of the event log and the control API."""
        return {"quorum_id": self.quorum_id, "members": [[cell.index, cell.incarnation] for cell in self.members]}

    def form_quorum(self) -> None:
        """Connect the live cells in cross-cell process groups. Raises NoLiveCells."""
        self.recovery.reset()
        self._form_quorum()

    def _form_quorum(self) -> None:
        failures = 0
        while True:
            with self.recovery.paused():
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
                if changed:  # Under the lock, so that no member's death is logged first.
                    self._log_quorum()
            self.recovery.begin_attempt()
            if not (errors := self._form_link()):
                return
            failures += 1
            local_errors = [index for index, error in errors.items() if not is_link_error(error)]
            first = (local_errors or list(errors))[0]
            cause = f"forming a quorum: {first_line(errors[first])}"
            self._blame(self.cells[index] for index in local_errors)
            if not local_errors and len(live) > 1:
                failures = self._isolate(failures, cause)
            elif failures >= _TRIES and all(cell.alive for cell in live) and not is_interrupted(errors[first]):
                self.mark_dead(self.cells[first], death_by(DeathKind.EXCEPTION, errors[first], cause))
            self._note_failure(cause)

    def _note_failure(self, cause: str) -> None:
        """Report a failed attempt to the last resort, once the cells at fault are killed. Raises RecoveryTimeout."""
        if self.wait and self._recently_lost():  # `gather` limits how long a step waits for that cell.
            self.recovery.discount_attempt()
        else:
            self.recovery.note_failure(cause, has_death=not all(cell.alive for cell in self.members))

    def _blame(self, cells: Iterable[Cell]) -> None:
        self.recovery.blame(f"{self._name} cell {cell.index} ({self.describe(cell)})" for cell in cells)

    def _log_quorum(self) -> None:
        inexact = self.wait and len(self.members) < len(self.cells)
        self.log.append("quorum", role=self.role, **self.quorum, **({"inexact": True} if inexact else {}))
        if inexact:
            logger.warning(
                "The %s goes on with %d of %d cells, so its results are no longer bitwise equal to a run without faults.",
                self.role, len(self.members), len(self.cells),
            )  # fmt: skip

    def _form_link(self) -> dict[int, Exception]:
        """Form new cross-cell process groups, and return the errors by cell."""
        rank = {cell: rank for rank, cell in enumerate(self.members)}

        def configure(cell: Cell, actor: Any) -> Any:
            return actor.configure.remote(self.store, self._link, rank[cell], len(rank))

        limit_s = self.timeouts.configure_s + self.timeouts.heartbeat_s
        with self._waiting_for(self.members):
            return self._exchange(self.members, configure, limit_s, self._abort)[1]

    def _isolate(self, failures: int, cause: str) -> int:
        """If the quorum's links have failed repeatedly although all cells are alive, kill the cells that are unreachable.

        Returns:
            The new count of link failures: `failures`, or 0 if the quorum has shrunk.
        """
        # In a tie, the later cell is killed. A failure to reach the servers counts before a cell's age.
        members = sorted(self.members, key=lambda cell: (cell.has_failed_to_send, cell.ready_at))
        if failures % PROBE_EVERY or not all(cell.alive for cell in members):
            return failures
        with self._waiting_for(members), Threads(len(members)) as pool:

            def connect(pairs: Sequence[Sequence[Cell]]) -> list[bool]:
                results = list(pool.map(self._connects, pairs))
                self._blame(cell for pair, works in zip(pairs, results, strict=True) if not works for cell in pair)
                return results

            connected = largest_connected(members, connect)
        if (kept := self._partitions.cells_to_keep(members, connected, failures)) is None:
            return failures
        detail = f"its links to other cells keep failing ({cause})"
        for cell in members:
            if cell not in kept and not self.needed_for(cell.index):
                self.mark_dead(cell, DeathCause(DeathKind.CUT_OFF, detail))
        return 0

    def _connects(self, pair: Sequence[Cell]) -> bool:
        _, errors = self._in_pair(pair, lambda rank, actor, number: actor.probe_link.remote(self.store, number, rank))
        return not errors or any(map(is_interrupted, errors.values()))

    def exclude_unreachable(self) -> bool:
        """Return whether the run should restart without the live cells' GPUs, which no replacement can reach.

        In a network partition, the live cells may be the isolated side. No replacement can then heal from them, so the
        run must restart elsewhere from a checkpoint. A cluster-wide outage looks the same, so no GPU is marked faulty,
        and the wait doubles each time.
        """
        live = self.live
        if not self._partitions.seem_isolated(live, self._clock(), len(self._relocation.ledger.unreachable)):
            return False
        # The last restart found no other GPUs.
        if self._relocation.avoids(slots := self.hardware.slots_of(live[0].index)):
            return False
        self._announce(live[0], f"cannot be reached from other nodes, so the run leaves {self.describe(live[0])}.")
        self._relocation.note(self._named(live[0]), slots, "unreachable")
        return True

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

    def save_on_one(
        self,
        begin: Callable[[Cell], Sequence[Any]],
        directories: Sequence[str],
        *,
        prefer: Cell | None = None,
        settle: Call = last_result,
    ) -> tuple[Cell, list[Any]]:
        """Let one live cell write to `directories`, or the next if it dies. Return (cell, results by rank).

        Args:
            begin: Starts the save on a cell, and returns one call per rank.
            prefer: The cell to use while it lives.
            settle: The call that waits for a save whose connection broke, and which may still run. The save is then
                repeated.

        Raises:
            NoLiveCells: No cell is left.
        """
        return self._save_watch.on_one(begin, directories, prefer, settle)
