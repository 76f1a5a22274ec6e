"""The lifecycle of trainer and rollout cells: starting, monitoring, killing and replacing them.

    starting --> empty <--> ready
                   |          |
                   +----------+--> dead --> starting (the next incarnation), suspended or given up

A cell that is given up (out of restarts) moves to other GPUs if `relocation.py` finds any. Otherwise it is retried
where it is, unless a GPU there is confirmed faulty (`places.py`).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NoReturn

from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.threads import Threads
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.cell import Cell as Cell
from trainer_hooks.cells.supervision.cell import State as State
from trainer_hooks.cells.supervision.diagnosis import Diagnosis, diagnose
from trainer_hooks.cells.supervision.errors import death_by, rank_of
from trainer_hooks.cells.supervision.hardware import Hardware, gpu_set_of
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind, Heartbeat, Hung, first_line
from trainer_hooks.cells.supervision.places import FleetGpus
from trainer_hooks.cells.supervision.processes import CellProcesses
from trainer_hooks.cells.supervision.ray_threads import RayThreads
from trainer_hooks.cells.supervision.relocation import PATIENCE_S, Relocation
from trainer_hooks.cells.supervision.restarts import RestartBudget
from trainer_hooks.cells.supervision.restarts import RestartPolicy as RestartPolicy
from trainer_hooks.events.ledger import noun_of
from trainer_hooks.events.log import EventLog

logger = logging.getLogger(__name__)

#: These deaths involve a connection between two cells, and either cell may be at fault.
OF_LINKS = DeathKind.FAILED_HEAL, DeathKind.CUT_OFF


class Fleet:
    """Starts, monitors, kills and replaces all cells of one side ("trainer" or "rollout") and role.

    Args:
        make_actors: Creates the actors of a cell, given its index.
        step: Returns the current rollout, for the restart budget.
        restarts: How dead cells are replaced. None disables replacement.
        clock: A monotonic clock in seconds.
        hardware: Knows the cells' GPUs, and reports lost nodes.
        relocation: Keeps the run's ledger, and moves cells. All fleets of a run should share one.
    """

    def __init__(
        self,
        side: str,
        cells: Iterable[int],
        make_actors: Callable[[int], Sequence[Any]],
        *,
        timeouts: CellTimeouts,
        step: Callable[[], int],
        log: EventLog,
        role: str = "",
        restarts: RestartPolicy | None = None,
        clock: Callable[[], float] = time.monotonic,
        hardware: Hardware | None = None,
        relocation: Relocation | None = None,
    ) -> None:
        ray_utils.forbid_automatic_start()
        self.side = side
        self.role = role
        self.timeouts = timeouts
        self.log = log
        self.cells = {index: Cell(index) for index in cells}
        self.replaces = restarts is not None and restarts.max_restarts > 0
        self.changed = threading.Condition(threading.RLock())
        self._name = side if role in (None, "", "actor") else role
        self._noun = noun_of(self._name)
        self._make_actors = make_actors
        self._policy = restarts or RestartPolicy(max_restarts=0)
        self.restarts = {index: RestartBudget(self._policy) for index in self.cells}
        self._step = step
        self._clock = clock
        self.hardware = hardware or Hardware()
        self._processes = CellProcesses(self._noun, self.hardware)
        self._relocation = relocation or Relocation(log)
        self._places = FleetGpus(self.hardware, self._relocation, self._named)
        self._starts = RayThreads()
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name=f"watch-{self._name}", daemon=True)
        self._watcher.start()

    def build(self, cell: Cell) -> None:
        """Hook: build the model in the cell's new actors."""

    def leaving(self, cell: Cell, why: str) -> None:
        """Hook: the cell is about to be killed, so unblock everything that waits for it."""

    def gone(self, index: int) -> None:
        """Hook, called when a cell leaves the run because it was suspended or is out of restarts."""

    def needed_for(self, index: int) -> str:
        """Return why the run cannot continue without this cell, or "" if it can."""
        return ""

    def stays_out(self, index: int) -> bool:
        """Return whether this cell is left out for now, so that the run neither admits nor waits for its replacements."""
        return False

    def irreplaceable(self) -> Sequence[Cell]:
        """Return the cells whose state no responsive cell could restore. They get the longer `last_cell_s` timeout."""
        return ()

    def up(self, cell: Cell) -> None:
        """Hook, called when a replacement cell has started, but has not yet received the training state or the weights."""

    def inspect(self) -> None:
        """Hook: a round of heartbeats has been checked."""

    def those(self, *states: State) -> list[Cell]:
        """Return the cells that are in one of `states`, sorted by index."""
        with self.changed:
            return [cell for _, cell in sorted(self.cells.items()) if cell.state in states]

    def coming(self, *, soon: bool = False) -> list[Cell]:
        """Return the cells that are being replaced and are worth waiting for.

        A cell that has no hardware, or whose old processes survive SIGKILL, is included for `start_s` seconds at most.
        With `soon`, it is not included at all.
        """
        if not self.replaces:
            return []
        cells = [cell for cell in self.those(State.DEAD, State.STARTING) if not self.stays_out(cell.index)]
        return [cell for cell in cells if not self._blocked(cell) or (not soon and self._is_recent(cell))]

    def _blocked(self, cell: Cell) -> bool:
        return cell in self._processes.lingering or not self.hardware.available(cell.index)

    def _is_recent(self, cell: Cell) -> bool:
        """Return whether the cell has been down for at most `start_s` seconds."""
        return 0 <= self._clock() - cell.down_since <= self.timeouts.start_s

    def describe(self, cell: Cell, ranks: Sequence[int] = ()) -> str:
        """Name the hardware of some ranks of a cell (default: all) for an operator."""
        return self._places.describe(cell, ranks)

    def suspect(self, cell: Cell, *ranks: int | None, diagnosis: Diagnosis = Diagnosis()) -> None:  # noqa: B008
        """Log the nodes of the ranks that have failed first as suspects, or all of the cell's if those are unknown."""
        nodes = {rank: slot.node for rank, slot in enumerate(self.hardware.slots_of(cell.index))}
        self._relocation.suspect([nodes[rank] for rank in nodes.keys() & ranks] or nodes.values(), diagnosis.cause)

    def settle(self) -> None:
        """Wait until the processes of all dead cells have been killed."""
        with self.changed:
            self.changed.wait_for(lambda: not any(cell.ending for cell in self.cells.values()), self.timeouts.kill_s)

    def set_ready(self, cell: Cell) -> bool:
        """Record that the cell holds the run's state. Return False if it has died in the meantime."""
        with self.changed:
            if cell.alive:
                self._relocation.note(self._named(cell), self.hardware.slots_of(cell.index), "serving")
                cell.ready_at = self._clock()
                self._set(cell, State.READY)
            return cell.alive

    def was_useful(self, cell: Cell) -> None:
        """Reset the restart backoff after the cell has done useful work."""
        if cell.alive:
            cell.down_since = math.inf
        budget = self.restarts[cell.index]
        budget.note_useful_work(self._step())
        self._relocation.note_useful_work(self._named(cell), still_wants_spare=budget.has_failed)

    def mark_dead(self, cell: Cell, cause: DeathCause) -> None:
        """Kill a cell and schedule its replacement. Thread-safe and idempotent."""
        with self.changed:
            if not cell.alive:
                return
            cell.ending = True
            self._set_dead(cell, cause)
        try:
            self._report_death(cell, cause, self._processes.stacks(cell) if cause.has_stalled else "")
        finally:
            self._end(cell, str(cause))

    def _set_dead(self, cell: Cell, cause: DeathCause) -> None:
        cell.cause = cause
        cell.died_at = self._clock()
        cell.down_since = min(cell.down_since, cell.died_at)
        self._set(cell, State.DEAD)

    def suspend(self, index: int) -> None:
        """Take a cell out of the run until `resume`. Raises KeyError, or ValueError if it is out or indispensable."""
        with self.changed:
            cell = self.cells[index]
            if cell.out:
                raise ValueError(f"{self._noun} {index} is {cell.state.value}: it is already out of the run")
            if why := self.needed_for(index):
                raise ValueError(f"{self._noun} {index} is the last {why}")
            cell.died_at = self._clock()
            up = cell.alive  # A starting cell is killed when its start finishes.
            cell.ending = cell.ending or up
            self._set(cell, State.SUSPENDED)
        try:
            self._note("cell_suspended", cell)
        finally:
            if up:
                self._end(cell, "suspended by an operator")
            else:
                self.gone(index)

    def suspend_replacements(self) -> None:
        """Suspend the cells that are being replaced, and wait briefly for the starts that notice this to end."""
        with self.changed:
            for cell in (coming := self.coming()):
                self.suspend(cell.index)
        for cell in coming:
            if cell.starter is not None:
                cell.starter.join(self.timeouts.kill_s)

    def resume(self, index: int) -> None:
        """Restart a suspended or given-up cell with a fresh restart budget, and lift the exclusion of its GPUs.

        Raises KeyError, or ValueError if the cell is in another state or replacement is disabled.
        """
        with self.changed:
            cell = self.cells[index]
            if not self.replaces:
                raise ValueError(
                    "this run does not replace cells; that needs --use-fault-tolerance and --max-cell-restarts above 0"
                )
            if not cell.out:
                raise ValueError(f"{self._noun} {index} is {cell.state.value}: there is nothing to resume")
            self._relocation.readmit(self._named(cell), self._places.next_slots(cell))
            self.restarts[index] = RestartBudget(self._policy)
            cell.down_since = self._clock()
            self._set(cell, State.DEAD, retry_at=self._clock())

    def _announce(self, cell: Cell, news: str) -> None:
        logger.warning("%s %d %s", self._noun, cell.index, news)

    def _report_death(self, cell: Cell, cause: DeathCause, stacks: str = "") -> None:
        cell.cause = cause = self._places.locate(cell, cause)
        self._announce(cell, f"is dead: {cause}")
        recorded = {"stacks": stacks} if stacks else {}
        self._note("cell_dead", cell, cause=cause.kind.value, detail=cause.detail, **recorded)
        self.suspect(cell, cause.seen_in, diagnosis=cause.diagnosis)

    def _end(self, cell: Cell, why: str) -> None:
        """Kill a cell and schedule its restart, even if the `leaving` hook raises."""
        gone = False
        try:
            try:
                self.leaving(cell, why)
            finally:
                gone = self._processes.kill(cell, self.timeouts.kill_s)
        finally:
            with self.changed:
                if not gone:
                    self._processes.lingering.append(cell)
                cell.ending = False
                self.changed.notify_all()
            if gone:
                self._decide(cell)

    def _decide(self, cell: Cell) -> None:
        """Schedule the next incarnation of a killed cell, or give it up."""
        index = cell.index
        self._places.note_end(cell, cell.cause if cell.state is State.DEAD else None)  # Otherwise it was suspended.
        with self.changed:
            if self.cells[index] is not cell:
                return
            if cell.state is State.DEAD:
                given_up, delay_s = self._spend_restart(cell)
                if not given_up:
                    cell.retry_at = self._clock() + delay_s
                    return
                self._give_up(cell, delay_s)
        self.gone(index)

    def _spend_restart(self, cell: Cell) -> tuple[bool, float]:
        """Charge a cell's death to its restart budget. Return (whether it is out of restarts, seconds until its restart)."""
        if cell.faulty_ranks or self.hardware.known_faulty(cell.index):
            return True, math.inf
        place = gpu_set_of(cell.failed_on)
        if self.restarts[cell.index].place != place:
            self.restarts[cell.index] = RestartBudget(self._policy, place)
        hangs = cell.timed_out or (cell.cause is not None and cell.cause.kind in (DeathKind.HANG, *OF_LINKS))
        stalled = hangs or (not cell.ready_at and cell.cost_s >= self._policy.stall_s)
        budget = self.restarts[cell.index]
        cell.suspect |= budget.wants_other_gpus  # A retry that fails for another cause does not clear its GPUs.
        return budget.note_failure(self._step(), cost_s=cell.cost_s, stalled=stalled, suspect=cell.suspect)

    def _charge(self, cell: Cell, seconds: float) -> None:
        """Add `seconds` to the time that other cells have waited for this one, which can go on after its death."""
        cell.cost_s += seconds
        if cell.state is State.GIVEN_UP and cell.down_since < cell.died_at:
            cell.retry_at = max(cell.retry_at, cell.died_at + cell.cost_s / self._policy.lost_share)

    def _give_up(self, cell: Cell, delay_s: float) -> None:
        self._set(cell, State.GIVEN_UP, retry_at=self._clock() + delay_s)
        plan = f" It will be retried in {delay_s:.0f} s." if delay_s < math.inf else ""
        self._announce(cell, f"is given up.{plan}")
        self._note("cell_given_up", cell, cause=str(cell.cause))

    def start_all(self, *, partial: bool = False) -> None:
        """Start all cells in parallel. Raises the first failure after all starts have ended.

        With `partial`, one cell is enough. Those that fail are restarted, and those on excluded GPUs look for spares.
        If none starts and a GPU is at fault, this raises NoLiveCells, because a restarted run can use other GPUs.
        """
        cells = list(self.cells.values())
        if partial and all(map(self._places.is_avoided, cells)):
            self._await_spares(cells[0])
        preferred = [cell for cell in cells if not self._places.is_avoided(cell)]
        not_faulty = [cell for cell in cells if not self.hardware.known_faulty(cell.index)]
        starting = (preferred or not_faulty or cells) if partial else cells  # The state has to be loaded somewhere.
        for cell in starting:
            if cell not in preferred:
                self._relocation.note(self._named(cell), self._places.next_slots(cell), "cleared")
        with Threads(len(starting)) as pool:
            starts = [(cell, pool.submit(self._bring_up, cell)) for cell in starting]
        errors = {cell: error for cell, start in starts if (error := start.exception()) is not None}
        if errors and not partial:
            raise next(iter(errors.values()))
        if len(errors) == len(starting):
            self._fail_to_start(errors)
        for cell, error in errors.items():
            self._start_failed(cell, error)
        for cell in [cell for cell in cells if cell not in starting]:
            self._set_dead(cell, DeathCause(DeathKind.NEVER_STARTED, "its GPUs were excluded before the run restarted"))
            cell.failed_on = self._places.next_slots(cell)
            cell.suspect = True
            self._give_up(cell, self._policy.retry_s)

    def _fail_to_start(self, errors: Mapping[Cell, BaseException]) -> NoReturn:
        for cell, error in errors.items():
            self.suspect(cell, rank_of(error), diagnosis=diagnose(error))
        faulty = {cell: error for cell, error in errors.items() if diagnose(error).proves_gpu_faulty}
        if not faulty:
            raise next(iter(errors.values()))
        for cell, error in faulty.items():
            self._places.note_end(cell, death_by(DeathKind.NEVER_STARTED, error))
        raise NoLiveCells(f"no {self._noun} could start: {first_line(error)}", diagnose(error)) from error

    def _await_spares(self, cell: Cell) -> None:
        """Before a cell's first start, wait a limited time for Ray to provide other GPUs, and move the cell to them."""
        cell.failed_on = self._places.next_slots(cell)
        cell.suspect = True
        began = self._clock()
        while not self._places.has_moved(cell):
            if self._clock() - began > (PATIENCE_S if self.hardware.available(cell.index) else self.timeouts.start_s):
                return
            time.sleep(1.0)

    def _replace(self, cell: Cell) -> None:
        try:
            self._note("cell_restarted", cell)
            self._bring_up(cell)
        except Exception as error:  # The restart policy decides whether to try again.
            self._start_failed(cell, error)

    def _start_failed(self, cell: Cell, error: BaseException) -> None:
        cause = death_by(DeathKind.NEVER_STARTED, error)
        with self.changed:
            if self._closed.is_set() or cell.state is not State.STARTING:
                return
            cell.timed_out = isinstance(error, TimeoutError)
            self._set_dead(cell, cause)
        try:
            self._report_death(cell, cause, error.stacks if isinstance(error, Hung) else "")
        finally:
            self._decide(cell)

    def _bring_up(self, cell: Cell) -> None:
        began = time.monotonic()
        cell.actors = list(self._make_actors(cell.index))
        try:
            self._processes.identify(cell, self.timeouts.start_s)
            self.build(cell)
            cell.heartbeat = Heartbeat(cell.actors, cell.identities, self.timeouts)
        except BaseException:
            self._processes.kill(cell, self.timeouts.kill_s)
            raise
        cell.start_seconds = time.monotonic() - began
        with self.changed:
            wanted = cell.state is State.STARTING and not self._closed.is_set()
            if wanted:
                self._set(cell, State.EMPTY)
        if wanted:
            self.up(cell)
        else:  # The cell was suspended in the meantime, or the run is ending.
            self._processes.kill(cell, self.timeouts.kill_s)

    def _watch(self) -> None:
        while not self._closed.wait(self.timeouts.heartbeat_s):
            try:
                last = self.irreplaceable()
                for cell in self.those(State.EMPTY, State.READY):
                    cause = cell.heartbeat.check(last=cell in last) if cell.heartbeat is not None else None
                    if cause is not None and not self._closed.is_set():
                        self.mark_dead(cell, cause)
                        last = self.irreplaceable()
                self.inspect()
                self.hardware.refresh()
                self.launch_due()
            except Exception:  # Monitoring must continue.
                if not self._closed.is_set():
                    logger.exception("Monitoring the %ss failed and will be retried", self._noun)

    def launch_due(self) -> None:
        """Retry failed kills, and start the replacements that are due and have hardware."""
        self._retry_kills()
        if self.replaces:
            self._find_places()
        if self.hardware.table is not None and self._due():
            self.hardware.table.refresh(force=True)  # The cached view may still list a node that was just lost.
        with self.changed:
            if self._closed.is_set():
                return
            launched = [Cell(dead.index, dead.incarnation + 1, down_since=dead.down_since) for dead in self._due()]
            self.cells.update({cell.index: cell for cell in launched})
            self.changed.notify_all()
            for cell in launched:
                cell.starter = self._starts.start(f"start-{self._name}-{cell.index}", self._replace, cell)

    def _due(self) -> list[Cell]:
        with self.changed:
            due = [cell for cell in self.those(State.DEAD) if cell.retry_at <= self._clock() and not cell.ending]
            return [cell for cell in due if not (self._blocked(cell) or (cell.starter and cell.starter.is_alive()))]

    def _retry_kills(self) -> None:
        """Kill lingering processes again. If one survives SIGKILL for `start_s`, restart its cell regardless."""
        for cell in list(self._processes.lingering):
            if self._processes.kill_again(cell, is_stuck=self._clock() - cell.died_at > self.timeouts.start_s):
                self._decide(cell)

    def _find_places(self) -> None:
        """Move the dead cells that have lost a node or are out of restarts to other GPUs.

        A cell that is out of restarts is restarted once it has moved, or when its next retry is due.
        """
        for cell in self.those(State.DEAD, State.GIVEN_UP):
            self._places.replace_lost(cell)
        for cell in self.those(State.GIVEN_UP):
            is_due = cell.retry_at <= self._clock() and not self.hardware.known_faulty(cell.index)
            if self._places.has_moved(cell) or is_due:
                with self.changed:
                    if cell.state is State.GIVEN_UP:
                        self._set(cell, State.DEAD, retry_at=self._clock())
                        self._note("cell_resumed", cell)

    def close(self) -> None:
        """Stop monitoring and replacing cells."""
        with self.changed:
            self._closed.set()
            self.changed.notify_all()
        if threading.current_thread() is not self._watcher:
            self._watcher.join(10.0)

    def shutdown(self) -> None:
        """Stop monitoring and kill all cells, including those that are starting."""
        self.close()
        if starting := [actor for cell in self.those(State.STARTING) for actor in cell.actors]:
            ray_utils.kill_actors(starting, [], self.timeouts.kill_s)  # Their start threads then fail and clean up.
        for cell in self.those(State.EMPTY, State.READY):
            self._processes.kill(cell, self.timeouts.kill_s)
            self._set(cell, State.DEAD)
        self._starts.join(self.timeouts.kill_s)

    def _set(self, cell: Cell, state: State, *, retry_at: float = math.inf) -> None:
        with self.changed:
            cell.state = state
            if state in (State.DEAD, State.GIVEN_UP):
                cell.retry_at = retry_at
            self.changed.notify_all()

    def _named(self, cell: Cell) -> dict[str, Any]:
        role = {"role": self.role} if self.role else {}
        return dict(side=self.side, cell=cell.index, incarnation=cell.incarnation, **role)

    def _note(self, kind: str, cell: Cell, **fields: Any) -> None:
        self.log.append(kind, **self._named(cell), **fields)
