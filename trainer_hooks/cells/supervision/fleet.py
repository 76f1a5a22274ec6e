"""The lifecycle of trainer and rollout cells: starting, monitoring, killing and replacing them.

    starting --> empty <--> ready
                   |          |
                   +----------+--> dead --> starting (the next incarnation), suspended or given up

A cell that was given up is retried after a long backoff, unless there is evidence against its hardware. It also
tries spare GPUs, if the fleet has `trials`.
A cell is empty until a heal (trainer) or a refit (rollout) gives it the run's state. Each incarnation is a separate
`Cell` object, so a late report about an old one has no effect. Any thread may report a death.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from megatron_rollout import ray_utils
from megatron_rollout.ray_utils import get
from megatron_rollout.threads import Threads
from trainer_hooks.cells.supervision.cell import Cell as Cell
from trainer_hooks.cells.supervision.cell import State as State
from trainer_hooks.cells.supervision.exclusions import Exclusions, SpareTrial, report_exclusion
from trainer_hooks.cells.supervision.hardware import Hardware, Slot, _gpus_of, describe_gpus, has_lost_node
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind, Heartbeat, first_line
from trainer_hooks.cells.supervision.ray_threads import RayThreads
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.restarts import RestartPolicy as RestartPolicy
from trainer_hooks.cells.supervision.restarts import Restarts as Restarts
from trainer_hooks.cells.supervision.restarts import _may_be_hardware, _points_to_hardware, _ranks_named
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)


class Fleet:
    """All cells of one side ("trainer" or "rollout") and role.

    Args:
        make_actors: Creates the actors of a cell, given its index.
        step: Returns the current rollout, for the restart budget.
        restarts: How dead cells are replaced. None disables replacement.
        clock: A monotonic clock in seconds.
        hardware: Reports lost nodes and finds spares.
        trials: By cell, what moves it to other GPUs if it keeps failing without evidence against its own.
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
        trials: Mapping[int, SpareTrial] | None = None,
    ) -> None:
        ray_utils.forbid_automatic_start()
        self.side = side
        self.role = role
        self.timeouts = timeouts
        self.log = log
        self.cells = {index: Cell(index) for index in cells}
        self.restarts = {index: Restarts() for index in self.cells}
        self.replaces = restarts is not None and restarts.max_restarts > 0
        self.changed = threading.Condition(threading.RLock())
        self._name = side if role in (None, "", "actor") else role
        self._make_actors = make_actors
        self._policy = restarts or RestartPolicy(max_restarts=0)
        self._step = step
        self._clock = clock
        self.hardware = hardware or Hardware()
        self._lingering: list[Cell] = []
        self._blocked_since: dict[int, float] = {}
        self._exclusions = Exclusions(self.hardware)
        self._trials = trials or {}
        self._retry_at: dict[int, float] = {}  # For cells that were given up with sound hardware.
        self._moves_by: dict[int, float] = {}  # The time by which such a cell has found a spare, if one is free.
        self._starts = RayThreads()
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name=f"watch-{self._name}", daemon=True)
        self._watcher.start()

    def build(self, cell: Cell) -> None:
        """Hook: build the model in the cell's new actors."""

    def leaving(self, cell: Cell, why: str) -> None:
        """Hook: the cell is about to be killed, so unblock everything that waits for it."""

    def gone(self, index: int) -> None:
        """Hook: the cell was suspended or given up."""

    def needed_for(self, index: int) -> str:
        """Return why the run cannot continue without this cell, or "" if it can."""
        return ""

    def irreplaceable(self) -> Sequence[Cell]:
        """Return the cells whose state no responsive cell could restore. They get the longer `last_cell_s` timeout."""
        return ()

    def up(self, cell: Cell) -> None:
        """Hook: a replacement has started and is empty."""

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
        cells = self.those(State.DEAD, State.STARTING) if self.replaces else []
        return [cell for cell in cells if not (self._blocked(cell) if soon else self._overdue(cell))]

    def moving(self) -> list[Cell]:
        """Return the cells that have just been given up, and may be about to start on spare GPUs."""
        return [cell for cell in self.those(State.GIVEN_UP) if self._clock() < self._moves_by.get(cell.index, 0.0)]

    def _blocked(self, cell: Cell) -> bool:
        return cell in self._lingering or not self.hardware.available(cell.index)

    def _overdue(self, cell: Cell) -> bool:
        return self._clock() - self._blocked_since.get(cell.index, math.inf) > self.timeouts.start_s

    def describe(self, cell: Cell, ranks: Sequence[int] = ()) -> str:
        """Name the hardware of some ranks of a cell (default: all) for an operator."""
        if named := self.hardware.describe(cell.index, ranks):
            return named
        hosts = sorted({host for rank, (host, _) in enumerate(cell.identities) if not ranks or rank in ranks})
        owner = f"rank {', '.join(map(str, ranks))}" if ranks else "all ranks"
        return f"the devices of {owner}" + (f" on {', '.join(hosts)}" if hosts else "")

    def settle(self) -> None:
        """Wait until the processes of all dead cells have been killed."""
        with self.changed:
            self.changed.wait_for(lambda: not any(cell.ending for cell in self.cells.values()), self.timeouts.kill_s)

    def set_ready(self, cell: Cell) -> bool:
        """Record that the cell holds the run's state. Return False if it has died in the meantime."""
        with self.changed:
            if cell.alive:
                cell.ready_at = self._clock()
                self._set(cell, State.READY)
            return cell.alive

    def was_useful(self, cell: Cell) -> None:
        """Reset the restart backoff after the cell has done useful work, and exclude the GPUs on which it could not."""
        restarts = self.restarts[cell.index]
        if trial := self._trials.get(cell.index):
            for slots, evidence in trial.note_useful_work(at_once=not restarts.has_failed):
                self.report_exclusion(cell, describe_gpus(slots), slots, evidence)
        cell.cost_s = 0.0
        restarts.note_useful_work()
        self._exclusions.note_useful_work(cell.index)

    def mark_dead(self, cell: Cell, cause: DeathCause) -> None:
        """Kill a cell and schedule its replacement. Thread-safe and idempotent."""
        with self.changed:
            if not cell.alive:
                return
            cell.ending = True
            self._set_dead(cell, cause)
        try:
            self._report_death(cell, cause)
        finally:
            self._end(cell, str(cause))

    def _set_dead(self, cell: Cell, cause: DeathCause) -> None:
        was_working = cell.state is State.READY
        cell.cause = cause
        self._set(cell, State.DEAD)
        cell.suspect = bool(self.those(State.READY)) and _points_to_hardware(cause, was_working=was_working)

    def suspend(self, index: int) -> None:
        """Take a cell out of the run until `resume`. Raises KeyError, or ValueError if it is out or indispensable."""
        with self.changed:
            cell = self.cells[index]
            if cell.out:
                raise ValueError(f"{self._name} cell {index} is {cell.state.value}: it is already out of the run")
            if why := self.needed_for(index):
                raise ValueError(f"{self._name} cell {index} is the last {why}")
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

    def resume(self, index: int) -> None:
        """Restart a suspended or given-up cell with a fresh restart budget.

        Raises KeyError, or ValueError if the cell is in another state or replacement is disabled.
        """
        with self.changed:
            cell = self.cells[index]
            if not self.replaces:
                raise ValueError("this run does not replace cells (--use-fault-tolerance)")
            if not cell.out:
                raise ValueError(f"{self._name} cell {index} is {cell.state.value}: there is nothing to resume")
            self._exclusions.awaiting.discard(index)
            places = _gpus_of(self.hardware.readmit(index) or ())
            self.restarts[index] = Restarts()
            self._restart_now(cell)
        self._note("cell_resumed", cell, **({"places": places} if places else {}))

    def _restart_now(self, cell: Cell) -> None:
        self._retry_at.pop(cell.index, None)
        self._set(cell, State.DEAD)
        cell.retry_at = self._clock()

    def _announce(self, cell: Cell, news: str) -> None:
        logger.warning("%s cell %d %s", self._name, cell.index, news)

    def _report_death(self, cell: Cell, cause: DeathCause) -> None:
        self._announce(cell, f"is dead: {cause}")
        self._note("cell_dead", cell, cause=cause.kind.value, detail=cause.detail)

    def _end(self, cell: Cell, why: str) -> None:
        """Kill a cell and decide its future, whatever fails on the way."""
        gone = False
        try:
            try:
                self.leaving(cell, why)
            finally:
                gone = self._kill(cell, self.timeouts.kill_s)
        finally:
            with self.changed:
                if not gone:
                    self._lingering.append(cell)
                cell.ending = False
                self.changed.notify_all()
            if gone:
                self._decide(cell)

    def _kill(self, cell: Cell, timeout_s: float) -> bool:
        """Kill the cell's processes and return whether they are gone."""
        try:
            ray_utils.kill_actors(cell.actors, cell.pids, timeout_s)
            cell.remote.wait(timeout_s)
        except TimeoutError as error:
            if cell not in self._lingering:
                logger.warning("%s cell %d: %s", self._name, cell.index, error)
            return False
        return True

    def _decide(self, cell: Cell) -> None:
        """Schedule the next incarnation of a killed cell, or give it up."""
        index = cell.index
        step = self._step()
        slots = self.hardware.slots_of(index)
        cell.suspect &= not has_lost_node(slots)  # The heartbeats may have noticed that before Ray did.
        evidence = str(cell.cause) if cell.faulty_ranks else ""
        with self.changed:
            if self.cells[index] is not cell:
                return
            if cell.state is State.DEAD:
                if self.restarts[index].gpus != _gpus_of(slots):  # Failures on other GPUs say nothing about these.
                    self.restarts[index] = Restarts(gpus=_gpus_of(slots))
                evidence = evidence or self._strike(cell, step)
                given_up, delay_s = self.restarts[index].note_failure(
                    self._policy, step, cost_s=cell.cost_s, timed_out=cell.timed_out, others_out=len(self._retry_at)
                )
                if not (given_up or evidence):
                    cell.retry_at = self._clock() + delay_s
                    return
                if self.replaces and not evidence:
                    self._retry_at[index] = self._clock() + delay_s
                    if index in self._trials and _may_be_hardware(cell.cause):
                        self._trials[index].note_given_up(slots, str(cell.cause))
                        self._moves_by[index] = self._clock() + 3 * self.timeouts.heartbeat_s
                self._set(cell, State.GIVEN_UP)
            given_up = cell.state is State.GIVEN_UP
            retry_at = self._retry_at.get(index)
        self.gone(index)
        if given_up:
            plan = "" if retry_at is None else f" It will be retried in {retry_at - self._clock():.0f} s."
            self._announce(cell, f"is given up.{plan}")
            self._note("cell_given_up", cell, cause=str(cell.cause))
            if evidence:
                named = [slot for rank, slot in enumerate(slots) if not cell.faulty_ranks or rank in cell.faulty_ranks]
                self.report_exclusion(cell, self.describe(cell, cell.faulty_ranks), named, evidence)
                self._request_spare(cell)

    def _strike(self, cell: Cell, step: int) -> str:
        """Count a death that points to the cell's GPUs. Return the evidence once it is enough to exclude them, or ""."""
        restarts = self.restarts[cell.index]
        restarts.forget_through(step - self._policy.window_steps)
        if cell.suspect:
            restarts.strikes.append(step)
            restarts.named_ranks |= _ranks_named(cell.cause)
        struck_out = self.replaces and len(restarts.strikes) > self._policy.max_restarts
        # A cell that never worked on its spare either may have a software problem, and would use up all spares.
        if not struck_out or cell.index in self._exclusions.unproven:
            return ""
        cell.faulty_ranks = sorted(restarts.named_ranks)
        return f"{cell.cause}. It died {len(restarts.strikes)} times there while other cells worked"

    def report_exclusion(self, cell: Cell, gpus: str, slots: Sequence[Slot], evidence: str) -> None:
        """Tell the operator and the event log that the run no longer uses `slots`, which `gpus` describes."""
        report_exclusion(self.log, self._named(cell), gpus, slots, evidence)

    def _request_spare(self, cell: Cell) -> None:
        with self.changed:
            if cell.state is State.GIVEN_UP:
                self._exclusions.request_spare(cell.index, cell.faulty_ranks)

    def start_all(self, *, partial: bool = False) -> None:
        """Start all cells in parallel. Raises the first failure after all starts have ended.

        With `partial`, one cell is enough. Those that fail are restarted, and those on excluded GPUs wait for spares.
        """
        cells = list(self.cells.values())
        sound = [cell for cell in cells if not self.hardware.known_faulty(cell.index)]
        starting = sound if partial and sound else cells
        with Threads(len(starting)) as pool:
            starts = [(cell, pool.submit(self._bring_up, cell)) for cell in starting]
        errors = {cell: error for cell, start in starts if (error := start.exception()) is not None}
        if errors and (not partial or len(errors) == len(starting)):
            raise next(iter(errors.values()))
        for cell, error in errors.items():
            self._start_failed(cell, error)
        for cell in cells:
            if cell not in starting:
                cell.cause = DeathCause(DeathKind.NEVER_STARTED, "its GPUs were excluded before the restart")
                logger.warning("%s cell %d waits for spare GPUs: %s", self._name, cell.index, cell.cause.detail)
                self._set(cell, State.GIVEN_UP)
                self._note("cell_given_up", cell, cause=str(cell.cause))
                self._request_spare(cell)

    def _replace(self, cell: Cell) -> None:
        try:
            self._note("cell_restarted", cell)
            self._bring_up(cell)
        except Exception as error:  # The restart policy decides whether to try again.
            self._start_failed(cell, error)

    def _start_failed(self, cell: Cell, error: BaseException) -> None:
        cause = DeathCause(DeathKind.NEVER_STARTED, first_line(error))
        with self.changed:
            if self._closed.is_set() or cell.state is not State.STARTING:
                return
            cell.timed_out = isinstance(error, TimeoutError)
            self._set_dead(cell, cause)
        try:
            self._report_death(cell, cause)
        finally:
            self._decide(cell)

    def _identify(self, cell: Cell) -> None:
        cell.identities = get([actor.identity.remote() for actor in cell.actors], self.timeouts.start_s)
        cell.remote = RemoteExits(cell.identities, [slot.node for slot in self.hardware.slots_of(cell.index)])

    def _bring_up(self, cell: Cell) -> None:
        began = time.monotonic()
        cell.actors = list(self._make_actors(cell.index))
        try:
            self._identify(cell)
            self.build(cell)
            cell.heartbeat = Heartbeat(cell.actors, cell.identities, self.timeouts)
        except BaseException:
            self._kill(cell, self.timeouts.kill_s)
            raise
        cell.start_seconds = time.monotonic() - began
        with self.changed:
            wanted = cell.state is State.STARTING and not self._closed.is_set()
            if wanted:
                self._set(cell, State.EMPTY)
        if wanted:
            self.up(cell)
        else:  # The cell was suspended in the meantime, or the run is ending.
            self._kill(cell, self.timeouts.kill_s)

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
                    logger.exception("Monitoring the %s cells failed and will be retried", self._name)

    def launch_due(self) -> None:
        """Retry failed kills, and start the replacements that are due and have hardware."""
        for cell in list(self._lingering):
            if self._overdue(cell):  # A process that survives SIGKILL is usually stuck in the GPU driver.
                cell.faulty_ranks = range(len(cell.actors))
                cell.cause = DeathCause(DeathKind.HANG, f"a process survives SIGKILL, after {cell.cause}")
            if self._overdue(cell) or self._kill(cell, 0.0):
                self._lingering.remove(cell)
                self._decide(cell)
        for index in self._exclusions.arrivals() if self.replaces else ():
            self.resume(index)
        for index, at in list(self._retry_at.items()):
            with self.changed:
                cell = self.cells[index]
                if cell.state is not State.GIVEN_UP:
                    continue
                if index in self._trials and self._trials[index].move():
                    self._announce(cell, "tries other GPUs.")
                    self.restarts[index] = Restarts()
                elif at > self._clock():
                    continue
                self._restart_now(cell)
            self._note("cell_resumed", cell)
        with self.changed:
            if self._closed.is_set():
                return
            blocked = [cell.index for cell in self.those(State.DEAD, State.STARTING) if self._blocked(cell)]
            self._blocked_since = {index: self._blocked_since.get(index, self._clock()) for index in blocked}
            dead = [cell for cell in self.those(State.DEAD) if not cell.ending and cell.index not in blocked]
            launched = [Cell(one.index, one.incarnation + 1) for one in dead if one.retry_at <= self._clock()]
            self.cells.update({cell.index: cell for cell in launched})
            self.changed.notify_all()
            for cell in launched:
                self._starts.start(f"start-{self._name}-{cell.index}", self._replace, cell)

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
            ray_utils.kill_actors(starting, [], self.timeouts.kill_s)  # Their starts then fail, and do the rest.
        for cell in self.those(State.EMPTY, State.READY):
            self._kill(cell, self.timeouts.kill_s)
            self._set(cell, State.DEAD)
        self._starts.join(self.timeouts.kill_s)

    def _set(self, cell: Cell, state: State) -> None:
        with self.changed:
            cell.state = state
            if state is State.DEAD:
                cell.retry_at = math.inf
            self.changed.notify_all()

    def _named(self, cell: Cell) -> dict[str, Any]:
        role = {"role": self.role} if self.role else {}
        return dict(side=self.side, cell=cell.index, incarnation=cell.incarnation, **role)

    def _note(self, kind: str, cell: Cell, **fields: Any) -> None:
        self.log.append(kind, **self._named(cell), **fields)
