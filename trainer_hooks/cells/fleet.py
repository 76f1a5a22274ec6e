"""One model of a cell, of either side: what it is in, and how it is started, watched, ended and replaced.

    starting --> empty <--> ready
                   |          |
                   +----------+--> dead --> starting (the next incarnation), suspended or given up

A cell is *empty* while it lacks the run's state. Only a heal (trainer) or a refit (rollout) makes it *ready*: that it
answers proves nothing. Every incarnation is a `Cell` of its own, so that what is said of an old one changes nothing.
Deaths come from any thread; one lock guards the states, and nothing else is called while it is held.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from megatron_rollout import ray_utils
from megatron_rollout.ray_utils import get
from megatron_rollout.threads import Threads
from trainer_hooks.cells.health import CellTimeouts, DeathCause, DeathKind, Heartbeat, Identity, first_line
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)


class State(Enum):
    STARTING = "starting"
    EMPTY = "empty"
    READY = "ready"
    DEAD = "dead"
    SUSPENDED = "suspended"
    GIVEN_UP = "given up"


@dataclass(frozen=True)
class RestartPolicy:
    """How often and how fast a cell is restarted.

    max_restarts: restarts allowed within the last `window_steps` rollout steps (`--max-cell-restarts`); one more
        failure and the cell is given up. 0 never restarts.
    backoff_s, backoff_max_s: the first restart after useful work is immediate, the second waits `backoff_s` seconds,
        each further one twice as long, `backoff_max_s` at most.
    """

    max_restarts: int = 5
    window_steps: int = 100
    backoff_s: float = 1.0
    backoff_max_s: float = 60.0

    def delay_s(self, failures: int) -> float:
        """Seconds before the next restart, after so many without useful work in between."""
        return min(self.backoff_s * 2.0 ** min(failures - 1, 64), self.backoff_max_s) if failures else 0.0


@dataclass
class Restarts:
    """Of one cell: at which steps, and how many since it last did useful work."""

    at_steps: list[int] = field(default_factory=list)
    failures: int = 0


@dataclass(eq=False)
class Cell:
    """One incarnation: an actor a rank. start_seconds: what it took to come up. ending: its processes are being ended.
    misses: heals or refits in a row that did not bring it the run's state; retry_at: when it is due for
    another refit or, once its processes are gone, for another incarnation."""

    index: int
    incarnation: int = 1
    state: State = State.STARTING
    actors: list[Any] = field(default_factory=list)
    identities: list[Identity] = field(default_factory=list)
    heartbeat: Heartbeat | None = None
    cause: DeathCause | None = None
    start_seconds: float = 0.0
    ending: bool = False
    misses: int = 0
    retry_at: float = 0.0

    @property
    def alive(self) -> bool:
        """Whether it is up and was not declared dead."""
        return self.state in (State.EMPTY, State.READY)

    @property
    def out(self) -> bool:
        """Whether it will not come back by itself."""
        return self.state in (State.SUSPENDED, State.GIVEN_UP)

    @property
    def pids(self) -> list[int]:
        """Of the ranks on this host."""
        return ray_utils.local_pids(self.identities)


class Fleet:
    """All cells of one side, or of one `role` of it.

    make_actors(cell): new actors of the cell, one a rank. restarts: how dead cells are replaced; None: not at all.
    step(): the present rollout, for the restart budget. clock: seconds, monotonic.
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
    ) -> None:
        self.side = side
        self.role = role
        self.timeouts = timeouts
        self.log = log
        self.cells = {index: Cell(index) for index in cells}
        self.restarts = {index: Restarts() for index in self.cells}
        self.replaces = restarts is not None and restarts.max_restarts > 0
        self.changed = threading.Condition(threading.RLock())
        self._name = role or side
        self._make_actors = make_actors
        self._policy = restarts or RestartPolicy(max_restarts=0)
        self._step = step
        self._clock = clock
        self._lingering: list[Cell] = []
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name=f"watch-{self._name}", daemon=True)
        self._watcher.start()

    # -- what a side does when its cells come and go ---------------------------------------------------------------

    def build(self, cell: Cell) -> None:
        """Its actors are there: let them build what they hold. When this returns, they wait for the run's state."""

    def leaving(self, cell: Cell, why: str) -> None:
        """Its processes are about to be ended: nobody needs to wait for them."""

    def gone(self, index: int) -> None:
        """The cell will not come back by itself."""

    def needed_for(self, index: int) -> str:
        """What no other cell does, "" if the run can do without this one."""
        return ""

    def up(self, cell: Cell) -> None:
        """A replacement is there, empty."""

    # -- what is ---------------------------------------------------------------------------------------------------

    def those(self, *states: State) -> list[Cell]:
        """Cells in one of `states`, by index."""
        with self.changed:
            return [cell for _, cell in sorted(self.cells.items()) if cell.state in states]

    def coming(self) -> list[Cell]:
        """Cells that will be up again without anybody's help."""
        return self.those(State.DEAD, State.STARTING) if self.replaces else []

    def settle(self) -> None:
        """Wait until deaths that are known are dealt with: nobody goes on beside a process that is being ended."""
        with self.changed:
            self.changed.wait_for(lambda: not any(cell.ending for cell in self.cells.values()), self.timeouts.kill_s)

    # -- what happens ------------------------------------------------------------------------------------------------

    def set_ready(self, cell: Cell) -> bool:
        """The cell holds the run's state. False if it died meanwhile."""
        with self.changed:
            if cell.alive:
                self._set(cell, State.READY)
            return cell.alive

    def was_useful(self, cell: Cell) -> None:
        """Its restarts so far were worth it: the next one does not wait."""
        self.restarts[cell.index].failures = 0

    def mark_dead(self, cell: Cell, cause: DeathCause) -> None:
        """End a cell's processes and have it replaced. From any thread; said a second time it changes nothing."""
        with self.changed:
            if not cell.alive:
                return
            cell.cause, cell.ending = cause, True
            self._set(cell, State.DEAD)
        self._report_death(cell, cause)
        self._end(cell, str(cause))

    def suspend(self, index: int) -> None:
        """Take a cell out until `resume`, from any thread. Raises KeyError; ValueError: it is out, or cannot be spared."""
        with self.changed:
            cell = self.cells[index]
            if cell.out:
                raise ValueError(f"{self._name} cell {index} is {cell.state.value}: it is out already")
            if why := self.needed_for(index):
                raise ValueError(f"{self._name} cell {index} is the last {why}")
            up = cell.alive  # one that starts is ended by its start, a dead one is being ended
            cell.ending = cell.ending or up
            self._set(cell, State.SUSPENDED)
        self._note("cell_suspended", cell)
        if up:
            self._end(cell, "suspended by an operator")
        else:
            self.gone(index)

    def resume(self, index: int) -> None:
        """Put a suspended or given-up cell back, with a fresh budget. Raises KeyError; ValueError: it is neither, or this
        run replaces nobody."""
        with self.changed:
            cell = self.cells[index]
            if not self.replaces:
                raise ValueError("this run does not replace cells (--use-fault-tolerance)")
            if not cell.out:
                raise ValueError(f"{self._name} cell {index} is {cell.state.value}: there is nothing to resume")
            self.restarts[index] = Restarts()
            self._set(cell, State.DEAD)
            cell.retry_at = self._clock()
        self._note("cell_resumed", cell)

    def _report_death(self, cell: Cell, cause: DeathCause) -> None:
        logger.warning("%s cell %d is dead: %s", self._name, cell.index, cause)
        self._note("cell_dead", cell, cause=cause.kind.value, detail=cause.detail)

    def _end(self, cell: Cell, why: str) -> None:
        try:
            self.leaving(cell, why)
            gone = self._kill(cell, self.timeouts.kill_s)
        finally:
            with self.changed:
                cell.ending = False
                self.changed.notify_all()
        if gone:
            self._decide(cell)
        else:
            self._lingering.append(cell)

    def _kill(self, cell: Cell, timeout_s: float) -> bool:
        """False: its processes are still there, and the kernel has yet to end them."""
        try:
            ray_utils.kill_actors(cell.actors, cell.pids, timeout_s)
        except TimeoutError as error:
            logger.warning("%s cell %d: %s", self._name, cell.index, error)
            return False
        return True

    def _decide(self, cell: Cell) -> None:
        """Its processes are gone for certain: another incarnation, or none."""
        index, step = cell.index, self._step()
        with self.changed:
            if self.cells[index] is not cell:
                return
            if cell.state is State.DEAD:
                restarts = self.restarts[index]
                restarts.at_steps = [at for at in restarts.at_steps if at > step - self._policy.window_steps]
                if len(restarts.at_steps) < self._policy.max_restarts:
                    cell.retry_at = self._clock() + self._policy.delay_s(restarts.failures)
                    restarts.at_steps.append(step)
                    restarts.failures += 1
                    return
                self._set(cell, State.GIVEN_UP)
        if cell.state is State.GIVEN_UP:
            logger.warning("%s cell %d is given up: %s", self._name, index, cell.cause)
            self._note("cell_given_up", cell, cause=str(cell.cause))
        self.gone(index)

    # -- starting ----------------------------------------------------------------------------------------------------

    def start_all(self) -> None:
        """The first start, side by side. Raises the first failure, after all have ended."""
        with Threads(len(self.cells)) as pool:
            list(pool.map(self._bring_up, self.cells.values()))

    def _replace(self, cell: Cell) -> None:
        try:
            self._bring_up(cell)
        except Exception as error:  # its processes are gone; the policy decides what comes next
            with self.changed:
                if self._closed.is_set() or cell.state is not State.STARTING:
                    return
                cell.cause = cause = DeathCause(DeathKind.NEVER_STARTED, first_line(error))
                self._set(cell, State.DEAD)
            self._report_death(cell, cause)
            self._decide(cell)

    def _bring_up(self, cell: Cell) -> None:
        began = time.monotonic()
        cell.actors = list(self._make_actors(cell.index))
        try:
            cell.identities = get([actor.identity.remote() for actor in cell.actors], self.timeouts.start_s)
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
        else:  # suspended meanwhile, or the run ends
            self._kill(cell, self.timeouts.kill_s)

    # -- watching ----------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        while not self._closed.wait(self.timeouts.heartbeat_s):
            try:
                for cell in self.those(State.EMPTY, State.READY):
                    cause = cell.heartbeat.check() if cell.heartbeat is not None else None
                    if cause is not None and not self._closed.is_set():
                        self.mark_dead(cell, cause)
                self.launch_due()
            except Exception:  # the watch must go on; what went wrong is in the log
                if not self._closed.is_set():
                    logger.exception("a turn of the watch over %s cells failed", self._name)

    def launch_due(self) -> None:
        """With each heartbeat: end what would not die, and start the replacements whose time has come."""
        for cell in list(self._lingering):
            if self._kill(cell, 0.0):
                self._lingering.remove(cell)
                self._decide(cell)
        with self.changed:
            if self._closed.is_set():
                return
            dead = [cell for cell in self.those(State.DEAD) if not cell.ending and cell not in self._lingering]
            launched = [Cell(one.index, one.incarnation + 1) for one in dead if one.retry_at <= self._clock()]
            self.cells.update({cell.index: cell for cell in launched})
            self.changed.notify_all()
        for cell in launched:
            self._note("cell_restarted", cell)
            name = f"start-{self._name}-{cell.index}"
            threading.Thread(target=self._replace, args=(cell,), name=name, daemon=True).start()

    def close(self) -> None:
        """No cell is watched or replaced any more."""
        with self.changed:
            self._closed.set()
            self.changed.notify_all()
        if threading.current_thread() is not self._watcher:
            self._watcher.join(10.0)

    def shutdown(self) -> None:
        """End every cell, too."""
        self.close()
        for cell in self.those(State.EMPTY, State.READY):
            self._kill(cell, self.timeouts.kill_s)
            self._set(cell, State.DEAD)

    # -- inside ------------------------------------------------------------------------------------------------------

    def _set(self, cell: Cell, state: State) -> None:
        with self.changed:
            cell.state = state
            if state is State.DEAD:
                cell.retry_at = math.inf
            self.changed.notify_all()

    def _note(self, kind: str, cell: Cell, **fields: Any) -> None:
        role = {"role": self.role} if self.role else {}
        self.log.append(kind, side=self.side, cell=cell.index, incarnation=cell.incarnation, **role, **fields)
