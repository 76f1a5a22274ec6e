"""Follow Miles' servers and trainer cells from the driver, which would otherwise wait for a dead one without an end.

Miles' worker manager starts and stops all processes. While the script awaits a worker, the driver looks at that manager
once a second, logs what has changed, and raises an error once Miles cannot go on.
"""

from __future__ import annotations

import asyncio
import contextlib
import glob
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import ray
from miles.utils.workers.ray_worker_manager import RayWorkerManager

from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.supervision.nodes import run_on_node
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.cells.supervision.stacks import stacks_of
from trainer_hooks.frameworks.driver.manager_watch import process_of
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.timeouts import MANAGER_S

logger = logging.getLogger(__name__)

POLL_S = 1.0
_PROBE_S = 3.0
#: How long a killed process may take to end.
_END_S = 30.0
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
    """

    def __init__(self, *, name: str | None = None, category: str | None = None, **fields: str) -> None:
        self.cells: dict[str, Cell] = {}
        self.fields = fields
        self._query = {"pool_ids": name and [name], "category": category}
        self._generations: dict[str, str] = {}

    @property
    def ready(self) -> list[Cell]:
        """The cells that have the weights."""
        return [cell for cell in self.cells.values() if cell.state is State.READY]

    def look(self, *, probes: bool = False) -> None:
        """Update `cells`. The manager notices a death only after up to 10 s, and `probes` finds it at once."""
        for index, (name, info) in enumerate(ask_manager("get_cell_infos", **self._query).items()):
            earlier, is_new = self.cells.get(name), info.workers_hash != self._generations.get(name)
            if earlier is not None and (is_new or not info.worker_names):
                self.mark_dead(earlier, DeathCause(DeathKind.EXIT, "it has exited, or Miles has stopped it"))
            if is_new and info.alive and (actors := _actors_of(name)):
                self._generations[name] = info.workers_hash
                self.cells[name] = cell = Cell(index, earlier.incarnation + 1 if earlier else 1, State.EMPTY, actors)
                if earlier is not None:
                    self.note("cell_restarted", cell)
        if probes:
            asked = {actor.__ray_ready__.remote(): cell for cell in self.cells.values() for actor in cell.actors}
            for answer in ray.wait(list(asked), num_returns=len(asked), timeout=_PROBE_S)[0] if asked else ():
                try:
                    ray.get(answer)
                except ray.exceptions.ActorDiedError:
                    self.mark_dead(asked[answer], DeathCause(DeathKind.EXIT, "it has exited, or Miles has stopped it"))

    def note(self, kind: str, cell: Cell, **fields: object) -> None:
        """Log an event about a cell, if the run has a log."""
        if Run.current is not None and self.fields:
            Run.current.log.append(kind, **self.fields, cell=cell.index, incarnation=cell.incarnation, **fields)

    def mark_dead(self, cell: Cell, cause: DeathCause, **fields: object) -> None:
        """Record a cell's death, unless it is already known."""
        if cell.alive:
            cell.state, cell.cause = State.DEAD, cause
            self.note("cell_dead", cell, cause=cause.kind.value, detail=cause.detail, **fields)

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


def _actors_of(cell: str) -> list[Any]:
    try:
        workers = ask_manager("get_worker_infos", cell)
        return [ask_manager("get_actor_handle", one.name, expected_generation=one.generation) for one in workers]
    except ray.exceptions.RayTaskError:  # The manager has stopped the cell meanwhile.
        return []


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


#: The functions that look at a pool, and raise an error if the run has lost it. They get whether to probe.
checks: dict[str, Callable[[bool], None]] = {}


async def watched[T](call: Awaitable[T], needs: Sequence[str] | None = None, more: Callable[[], object] = bool) -> T:
    """Await a call to a worker while running the `checks` that it `needs`, by default all, and `more`.

    If the call fails, a check's error takes precedence, because it names the cause.
    """
    task = asyncio.ensure_future(call)
    try:
        while True:
            await asyncio.wait([task], timeout=POLL_S)
            if task.done() and not task.exception():
                return task.result()
            try:
                for name in list(checks) if needs is None else needs:
                    checks[name](task.done())
                if not task.done():
                    more()
            except Exception as loss:
                raise loss from (task.exception() if task.done() else loss.__cause__)
            if task.done():
                return task.result()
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
