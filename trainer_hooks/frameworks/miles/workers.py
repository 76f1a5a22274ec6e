"""Follow Miles' servers and trainer cells from the driver, which would otherwise wait for a dead one without an end.

Miles' worker manager starts and stops all processes. While the script awaits a worker, the driver looks at that manager
once a second, logs what has changed, and raises an error once Miles cannot go on.
"""

from __future__ import annotations

import asyncio
import contextlib
import glob
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar

import ray
from miles.utils.workers.ray_worker_manager import RayWorkerManager

from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.hardware import Slot, live_nodes
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.supervision.limits import Stopwatch
from trainer_hooks.cells.supervision.nodes import run_on_node
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.restarts import RestartBudget, RestartPolicy
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.frameworks.driver.manager_watch import process_of
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.options.timeouts import MANAGER_S

logger = logging.getLogger(__name__)

EXITED = DeathCause(DeathKind.EXIT, "it has exited, or Miles has stopped it")
POLL_S = 1.0
_PROBE_S = 3.0
#: How long a killed process may take to end.
_END_S = 30.0
#: How long a call may take to fail after Miles has stopped its cell.
_CAUSE_S = 30.0
_TAIL_BYTES = 4000


def ask_manager(method: str, *arguments: object, **options: object) -> Any:
    """Call a method of Miles' worker manager."""
    return ray.get(getattr(RayWorkerManager.get_handle(), method).remote(*arguments, **options), timeout=MANAGER_S)


class Pool:
    """The latest incarnation of each of Miles' cells in a `category`, or in the pool `name`.

    A cell is EMPTY until its owner has seen it get the weights.

    Attributes:
        cells: By Miles' ID.
        fields: Those that all events of these cells have.
        failing: The GPUs of each cell that has died more often than `restarts` allows, by its index.
    """

    restarts: ClassVar[RestartPolicy] = RestartPolicy()

    def __init__(self, *, name: str | None = None, category: str | None = None, **fields: str) -> None:
        self.cells: dict[str, Cell] = {}
        self.fields = fields
        self.last_death = EXITED
        self.failing: dict[int, list[Slot]] = {}
        self._query = {"pool_ids": name and [name], "category": category}
        self._generations: dict[str, str] = {}
        self._missing: dict[Cell, Stopwatch] = defaultdict(lambda: Stopwatch(POLL_S))
        self._slots: dict[int, list[Slot]] = {}
        self._budgets: dict[int, RestartBudget] = defaultdict(lambda: RestartBudget(self.restarts))

    @property
    def ready(self) -> list[Cell]:
        """The cells that have the weights."""
        return [cell for cell in self.cells.values() if cell.state is State.READY]

    def look(self, *, probes: bool = False, cause: DeathCause = EXITED, awaits_cause: bool = False) -> None:
        """Update `cells`. The manager notices a death only after up to 10 s, and `probes` finds it at once.

        With `awaits_cause`, a ready cell that has gone still counts for a while. Miles stops a cell that has raised an
        exception, and only then fails the call with that cause.
        """
        for index, (name, info) in enumerate(ask_manager("get_cell_infos", **self._query).items()):
            earlier, is_new = self.cells.get(name), info.workers_hash != self._generations.get(name)
            if earlier is not None and (is_new or not info.worker_names):
                if awaits_cause and earlier in self.ready and self._missing[earlier].read() < _CAUSE_S:
                    continue
                self.mark_dead(earlier, cause)
            if is_new and info.alive and (workers := workers_of(name)):
                self._generations[name] = info.workers_hash
                cell = Cell(index, earlier.incarnation + 1 if earlier else 1, State.EMPTY, list(workers))
                self.cells[name], self._slots[index] = cell, [slot for slots in workers.values() for slot in slots]
                if earlier is not None:
                    self.note("cell_restarted", cell)
        asked = {one.__ray_ready__.remote(): cell for cell in self.cells.values() if probes for one in cell.actors}
        for answer in ray.wait(list(asked), num_returns=len(asked), timeout=_PROBE_S)[0] if asked else ():
            try:
                ray.get(answer)
            except ray.exceptions.ActorDiedError:
                self.mark_dead(asked[answer], cause)

    def note(self, kind: str, cell: Cell, **fields: Any) -> None:
        """Log an event about a cell, if the run has a log. A restart chooses its nodes by those of the kind `place`."""
        named = self.fields | {"cell": cell.index, "incarnation": cell.incarnation}
        if (run := Run.current) is not None and kind == "place":
            run.relocation.note(named, self._slots[cell.index], **fields)
        elif run is not None:
            run.log.append(kind, **named, **fields)

    def set_ready(self, cell: Cell) -> None:
        """Record that a cell has got the weights, unless that is known or it is dead."""
        if cell.state is State.EMPTY:
            cell.state = State.READY
            self.note("place", cell, outcome="serving")

    def mark_dead(self, cell: Cell, cause: DeathCause, **fields: object) -> None:
        """Record a cell's death, unless it is already known."""
        if cell.alive:
            cell.state, self.last_death = State.DEAD, cause
            self.note("cell_dead", cell, cause=cause.kind.value, detail=cause.detail, **fields)
            self.note("place", cell, outcome="failed" if cause.may_be_gpu else "stopped")
            run, budget = Run.current, self._budgets[cell.index]
            if run and cause.may_be_gpu and budget.note_failure(run.rollout_id, cost_s=0.0, stalled=False)[0]:
                self.failing[cell.index] = self._slots[cell.index]

    def kill(self, cell: Cell, cause: DeathCause) -> None:
        """Kill a cell's processes, also stopped ones. Miles then replaces the cell, if it can."""
        identities, nodes = zip(*map(process_of, cell.actors), strict=True)
        stacks = stacks_of(identities, nodes, "rank") if cause.has_stalled else ""
        logger.warning("A cell is killed (%s). %s", cause, stacks)
        self.mark_dead(cell, cause, **({"stacks": stacks} if stacks else {}))
        for actor in cell.actors:
            ray.kill(actor, no_restart=True)
        with contextlib.suppress(TimeoutError):
            RemoteExits(identities, nodes).wait(_END_S)


def workers_of(cell: str) -> dict[Any, list[Slot]]:
    """Return the GPUs of each of a cell's actors."""
    workers, addresses = {}, live_nodes()
    try:
        for one in ask_manager("get_worker_infos", cell):
            actor = ask_manager("get_actor_handle", one.name, expected_generation=one.generation)
            node = process_of(actor)[1]
            workers[actor] = [Slot(None, 0, node, addresses.get(node, ""), gpu) for gpu in one.gpu_ids]
    except ray.exceptions.RayTaskError:  # The manager has stopped the cell meanwhile.
        return {}
    return workers


def last_output(cell: Cell) -> str:
    """Return the end of what a cell's first process has written to stderr, or "" if its node does not tell."""
    (_, pid), node = process_of(cell.actors[0])

    def read(pid: int) -> str:  # A local function needs nothing of Miles on that node.
        folder = ray._private.worker._global_node.get_logs_dir_path()
        with open(glob.glob(f"{folder}/worker-*-{pid}.err")[-1], "rb") as file:
            file.seek(max(0, file.seek(0, 2) - _TAIL_BYTES))
            return file.read().decode(errors="replace").strip()

    with contextlib.suppress(ray.exceptions.RayError):
        return str(ray.get(run_on_node(node, read, pid), timeout=_END_S))
    return ""


#: The functions that look at a pool, and raise an error if the run has lost it. They get the error of a failed call.
checks: dict[str, Callable[[BaseException | None], None]] = {}


async def watched[T](call: Awaitable[T], needs: Sequence[str] | None = None, more: Callable[[], object] = bool) -> T:
    """Await a call to a worker while running the `checks` that it `needs`, by default all, and `more`.

    If the call fails, a check's error takes precedence, because it names the cause.
    """
    task = asyncio.ensure_future(call)
    try:
        while True:
            await asyncio.wait([task], timeout=POLL_S)
            error = task.exception() if task.done() else None
            if task.done() and not error:
                return task.result()
            try:
                for name in list(checks) if needs is None else needs:
                    checks[name](error)
                if not error:
                    more()
            except Exception as loss:
                raise loss from (error or loss.__cause__)
            if error:
                raise error
    finally:
        task.cancel()


class Handle:
    """Stands in for the handle of one of Miles' workers. A subclass overrides the calls that it observes."""

    #: Whether a check has failed or the launch has ended early, so that the workers may never answer.
    is_abandoned = False

    def __init__(self, handle: Any) -> None:
        self.handle = handle

    def __getattr__(self, name: str) -> Any:
        return getattr(self.handle, name)

    async def dispose(self) -> None:
        """Let the worker clean up. After a failure, that must neither hang nor hide the failure."""
        if not Handle.is_abandoned:
            return await self.handle.dispose()
        with contextlib.suppress(Exception):  # An executor is mute for as long as its rollout function blocks.
            await asyncio.wait_for(self.handle.dispose(), _PROBE_S)
