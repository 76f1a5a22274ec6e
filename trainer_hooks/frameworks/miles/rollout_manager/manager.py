"""A rollout manager for Miles v0.1.0 and miles-rl that carries on without the engines of a lost node.

Miles' own manager waits until every engine is back on the GPUs that it started on.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import ray

from megatron_rollout.patches import require
from megatron_rollout.process import CellProcess
from trainer_hooks.cells.hardware import Slot, describe_gpus, live_nodes
from trainer_hooks.cells.health import first_line
from trainer_hooks.frameworks.miles.rollout_manager.servers import stop_dead_engines
from trainer_hooks.frameworks.miles.version import is_package
from trainer_hooks.frameworks.restart import NoLiveEngines
from trainer_hooks.frameworks.slime.server_start import _consecutive
from trainer_hooks.frameworks.slime.server_watch import _refuses, _unregister, failures

logger = logging.getLogger(__name__)

_WATCH_INTERVAL_S = 2.0


class _Starter:
    """Starts engines through Miles' server groups, one at a time so that they choose different ports."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cursors: Any = None

    def start(self, group: Any, indices: list[int]) -> list[Any]:
        """Create the actors with these indices in the group, and return their `init` calls."""
        with self._lock:
            if is_package():
                calls, self._cursors = group.start_engines(self._cursors)
            else:
                from miles.ray.rollout.addr_allocator import PortCursors

                self._cursors = self._cursors or PortCursors.empty()
                calls, _ = group.start_engines(self._cursors, indices)
        return list(calls)


class _Engine:
    """One engine of a server group. It has an actor on each of its nodes."""

    def __init__(self, group: Any, index: int) -> None:
        self.group, self._index = group, index
        self._wrapped = not is_package()  # Miles v0.1.0 keeps each actor handle in a `ServerEngine`.
        self._span = slice(index * group.nodes_per_engine, (index + 1) * group.nodes_per_engine)
        self._lock = threading.RLock()
        self._pings: dict[Any, Any] = {}
        self._url = ""

    @property
    def actors(self) -> list[Any]:
        """The engine's actors with the leader first, or [] if it is not running."""
        found = self._handles(self.group)
        return found if all(found) else []

    def check(self, timeout_s: float) -> None:
        """Stop the engine if one of its actors or its server has died. An engine that is merely slow stays."""
        with self._lock:
            if not (actors := self.actors):
                self._leave_router()  # Miles' health check cannot do this through a dead actor.
                return
            self._pings = {one: self._pings.get(one) or one.__ray_call__.remote(_url_of) for one in actors}
            try:
                self._url = ray.get(list(self._pings.values()), timeout=timeout_s)[0]
                if _refuses(self._url):
                    self.stop("its server has exited")
            except ray.exceptions.GetTimeoutError:
                return
            except ray.exceptions.ActorUnavailableError:
                pass  # The network is interrupted, and Ray has not given up the node.
            except ray.exceptions.RayError as error:
                self.stop(first_line(error))
            self._pings = {}

    def stop(self, cause: str) -> None:
        with self._lock:
            if actors := self.actors:
                logger.warning("The rollout engine at %s is out of service: %s", self._url, cause)
                self._store([None] * len(actors))
                ray.wait([one.shutdown.remote() for one in actors], num_returns=len(actors), timeout=_WATCH_INTERVAL_S)
            _kill(actors)
            self._leave_router()

    def start(self, starter: _Starter, slots: Sequence[Slot], timeout_s: float) -> str:
        """Start the engine on `slots`. Return why that failed, or ""."""
        if not _consecutive(slots, len(slots) // self.group.nodes_per_engine):
            return f"an engine needs consecutive GPUs on each node, but Ray assigned {describe_gpus(slots)}"
        group, deadline, cause = self._group_on(slots), time.monotonic() + timeout_s, ""
        with ThreadPoolExecutor(1) as pool:
            started = pool.submit(self._start_in, group, starter)
            while not wait([started], _WATCH_INTERVAL_S).done:
                if time.monotonic() > deadline:
                    cause = f"it did not start within {timeout_s:g} s (--cell-start-timeout)"
                elif not {slot.node for slot in slots} <= live_nodes().keys():
                    cause = "its node was lost"
                if cause:  # Killing the actors ends Miles' waits.
                    _kill(self._handles(group))
        if error := started.exception():
            cause = cause or first_line(error)
        if cause:
            _kill(self._handles(group))
        else:
            self._store(self._handles(group))
        return cause

    def _group_on(self, slots: Sequence[Slot]) -> Any:
        """Return a copy of the server group in which only this engine is started, and on `slots`."""
        group = self.group
        bundles, gpus = list(group.pg[1]), list(group.pg[2])
        for index, slot in enumerate(slots, group.gpu_offset + self._index * len(slots)):
            bundles[index], gpus[index] = slot.bundle, slot.gpu
        engines: list[Any] = [False] * len(group.all_engines)
        engines[self._span] = [type(one)() if self._wrapped else None for one in group.all_engines[self._span]]
        return dataclasses.replace(group, all_engines=engines, pg=(slots[0].group, bundles, gpus))

    def _start_in(self, group: Any, starter: _Starter) -> None:
        ray.get(starter.start(group, list(range(self._span.start, self._span.stop))))
        if group.needs_offload:  # Match the other engines, which have only their weights on the GPU now.
            leader = self._handles(group)[0]
            ray.get(leader.release_memory_occupation.remote())
            ray.get(leader.resume_memory_occupation.remote(tags=["weights"]))

    def _handles(self, group: Any) -> list[Any]:
        found = list(group.all_engines[self._span])
        return [one.actor_handle if one.is_allocated else None for one in found] if self._wrapped else found

    def _store(self, actors: list[Any]) -> None:
        if not self._wrapped:
            self.group.all_engines[self._span] = actors
            return
        for engine, actor in zip(self.group.all_engines[self._span], actors, strict=True):
            engine.mark_stopped()
            if actor is not None:
                engine.mark_allocated_uninitialized(actor)
                engine.mark_alive()

    def _leave_router(self) -> None:
        url, self._url = self._url, ""
        if url and not self.group.args.use_miles_router:  # Miles' own router only drops workers by its health check.
            _unregister(f"http://{self.group.router_ip}:{self.group.router_port}", url)


def _kill(actors: Sequence[Any]) -> None:
    for actor in filter(None, actors):
        ray.kill(actor)


def _url_of(engine: Any) -> str:
    return f"http://{engine.server_host}:{engine.server_port}"


def with_replaceable_engines(manager: Any) -> Any:
    """Derive the rollout manager class for trainer cells. The driver decides which engines restart, and where."""
    for name in ("offload", "onload", "onload_weights", "onload_kv", "_get_updatable_server"):
        require(manager, name, reason="Miles' rollout manager carries on without dead engines.")

    class CellManager(manager):
        def __init__(self, args: Any, pg: Any) -> None:
            CellProcess().begin_process()  # The router is a child process and must not outlive the manager.
            super().__init__(args, pg)
            groups = [group for server in self.servers.values() for group in server.server_groups]
            self._all_engines = [_Engine(group, index) for group in groups for index in range(len(group.engines))]
            updated = set(map(id, getattr(self._get_updatable_server(), "server_groups", ())))
            self._updated = [engine for engine in self._all_engines if id(engine.group) in updated]
            self._disposed = threading.Event()
            threading.Thread(target=self._watch_engines, name="engine-watch", daemon=True).start()

        def dispose(self) -> None:
            self._disposed.set()
            super().dispose()

        def _watch_engines(self) -> None:
            while not self._disposed.wait(_WATCH_INTERVAL_S):
                try:
                    self._check_engines(_WATCH_INTERVAL_S)
                except Exception:
                    logger.exception("Checking the rollout engines failed and will be retried")

        def _check_engines(self, timeout_s: float) -> None:
            with ThreadPoolExecutor(32) as pool:
                list(pool.map(lambda one: one.check(timeout_s), [] if self.args.rollout_external else self._updated))

        def offload(self, tags: list[str] | None = None) -> None:
            self.health_monitoring_pause()
            self._on_colocated_engines("release_memory_occupation", tags)

        def onload(self, tags: list[str] | None = None) -> None:
            self._on_colocated_engines("resume_memory_occupation", tags)

        def onload_weights(self) -> None:
            self.onload(["weights"])

        def onload_kv(self) -> None:
            self.onload(["kv_cache", "cuda_graph"])

        def _on_colocated_engines(self, method: str, tags: list[str] | None) -> None:
            engines = [engine for engine in self._all_engines if engine.group.needs_offload]
            calls = {one: getattr(actor, method).remote(tags=tags) for one in engines for actor in one.actors[:1]}
            for engine, error in failures(calls, self.args.cell_progress_timeout):
                engine.stop(f"{method} failed: {first_line(error)}")

        def _require_an_engine(self, rollout_id: int) -> None:
            if self._updated and not any(engine.actors for engine in self._updated):
                raise NoLiveEngines(f"all rollout engines died in rollout {rollout_id}")

        def list_engines(self, check: bool = False) -> tuple[list[Any], list[int], list[int]]:
            """Return the handles, GPU counts and GPU offsets of the engines that receive weights. A dead one is None."""
            if check:
                stop_dead_engines(self)
                self._check_engines(self.args.cross_cell_timeout)
            if (server := self._get_updatable_server()) is None:
                return [], [], []
            handles = [next(iter(engine.actors), None) for engine in self._updated]
            return handles, server.engine_gpu_counts, server.engine_gpu_offsets

        def drop_engine(self, number: int, cause: str) -> None:
            self._updated[number].stop(cause)

        def start_engines(self, places: Mapping[int, Sequence[Slot]]) -> dict[int, str]:
            """Start these engines in parallel. Return why each start failed, or "", by engine number."""
            starter, limit_s = _Starter(), self.args.cell_start_timeout
            with ThreadPoolExecutor(len(places)) as pool:
                starts = {
                    number: pool.submit(self._updated[number].start, starter, at, limit_s)
                    for number, at in places.items()
                }
            return {number: start.result() for number, start in starts.items()}

    class SyncManager(CellManager):
        def _get_rollout_data(self, rollout_id: int) -> Any:
            try:
                return manager._get_rollout_data(self, rollout_id)
            except Exception:
                self._require_an_engine(rollout_id)
                raise

    class AsyncManager(CellManager):
        async def _get_rollout_data(self, rollout_id: int) -> Any:
            """Give up once no engine is left. Miles would draw new prompts for its failed requests forever."""
            task = asyncio.ensure_future(manager._get_rollout_data(self, rollout_id))
            while not (await asyncio.wait([task], timeout=_WATCH_INTERVAL_S))[0]:
                self._require_an_engine(rollout_id)
            return task.result()

    return SyncManager if is_package() else AsyncManager
