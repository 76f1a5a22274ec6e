"""`EngineWatch`, with which a5018e4 detected slime's dead engines. Runs now use `ServerSupervisor`."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import ray

from megatron_rollout.process import CellProcess
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.compat.frozen.host_engine.clients import deregister
from trainer_hooks.frameworks.actor_start import use_engine_spares
from trainer_hooks.frameworks.servers.process import refuses
from trainer_hooks.frameworks.slime.watching import _stop_aborting_dead_servers

logger = logging.getLogger(__name__)

#: The bounds of the interval between checks, which grows by `_PER_ACTOR_S` with each engine actor.
_SHORTEST_S, _INTERVAL_S, _PER_ACTOR_S = 0.25, 2.0, 0.02
_REQUEST_S = 5.0
#: Seconds within which a server exits after one of its ranks has died.
_EXIT_S = 10.0


@dataclass
class _Actor:
    """One engine actor. `engine` is the engine's index in its server group, and `ping` a pending `get_url` call."""

    group: Any
    engine: int
    ping: Any
    url: str | None = None


class EngineWatch:
    """Removes dead engines from slime's server groups and from the router.

    An engine is dead if its actor has died or its port refuses connections. A slow or paused engine is not.

    Attributes:
        causes: Why each engine last died, by (id of the server group, index in the group).
        dead_urls: The URLs of the engines that have been removed and not replaced.
        after_check: Called after each periodic check.
        on_dead: Called with the URL of an engine once the router no longer has it.
    """

    def __init__(self, groups: Sequence[Any]) -> None:
        self.groups = groups
        self.causes: dict[tuple[int, int], str] = {}
        self.dead_urls: set[str] = set()
        self.after_check: Callable[[], None] = lambda: None
        self.on_dead: Callable[[str], None] = lambda url: None
        self.stopped = threading.Event()
        self._actors: dict[Any, _Actor] = {}
        self._lock = threading.RLock()
        self.check()
        threading.Thread(target=self._run, name="engine-watch", daemon=True).start()

    def check(self) -> None:
        """Check every engine once."""
        with self._lock:
            for group in self.groups:
                for index, handle in enumerate(group.all_engines):
                    if handle is not None and handle not in self._actors:
                        self._actors[handle] = _Actor(group, index // group.nodes_per_engine, handle.get_url.remote())
            actors = dict(self._actors)
            with ThreadPoolExecutor(32) as pool:
                causes = list(pool.map(self._diagnose, actors, actors.values()))
            for (handle, actor), cause in zip(actors.items(), causes, strict=True):
                if cause and handle in self._actors:
                    self._remove(handle, actor, cause)

    def drop(self, handle: Any, cause: str) -> None:
        """Stop the engine that the actor `handle` belongs to."""
        with self._lock:
            if handle in self._actors:
                self._remove(handle, self._actors[handle], cause)

    def _run(self) -> None:
        while not self.stopped.wait(min(_INTERVAL_S, max(_SHORTEST_S, _PER_ACTOR_S * len(self._actors)))):
            try:
                self.check()
                self.after_check()
            except Exception:
                logger.exception("Checking the rollout engines failed and will be retried")

    def _diagnose(self, handle: Any, actor: _Actor) -> str:
        if handle not in actor.group.all_engines:
            return "it failed slime's health check"
        if ray.wait([actor.ping], timeout=0.2)[0]:
            # Ray would keep 4 KB of task events for each ping.
            ping, actor.ping = actor.ping, handle.get_url.options(enable_task_events=False).remote()
            try:
                actor.url = ray.get(ping)
                self.dead_urls.discard(str(actor.url))
            except (ray.exceptions.RayTaskError, ray.exceptions.ActorUnavailableError):
                return ""  # It has not been initialized yet, or the network is interrupted.
            except ray.exceptions.RayError as error:
                return first_line(error)
        return "its server has exited" if actor.url and refuses(actor.url) else ""

    def _remove(self, handle: Any, actor: _Actor, cause: str) -> None:
        group, size = actor.group, actor.group.nodes_per_engine
        span = slice(actor.engine * size, (actor.engine + 1) * size)
        handles = [handle]
        if handle in group.all_engines:
            handles = [one for one in group.all_engines[span] if one is not None]
            group.all_engines[span] = [None] * size
        self.causes[id(group), actor.engine] = cause
        for url in filter(None, [self._actors.pop(one).url for one in handles if one in self._actors]):
            logger.warning("The rollout engine at %s is out of service: %s", url, cause)
            self.dead_urls.add(url)
            deregister(f"http://{group.router_ip}:{group.router_port}", url, timeout_s=_REQUEST_S)
            self.on_dead(url)
        grace_s = _SHORTEST_S if hasattr(handle, "call_server") else _INTERVAL_S  # Our servers exit with their actor.
        ray.wait([one.shutdown.remote() for one in handles], num_returns=len(handles), timeout=grace_s)
        for one in handles:
            ray.kill(one)


def with_engine_watch(manager: Any) -> Any:
    """Derive a rollout manager class that runs an `EngineWatch`."""
    if hasattr(manager, "engine_watch"):
        return manager

    class Watching(manager):
        engine_watch: Any = None

        def __init__(self, args: Any, *more: Any, **kwargs: Any) -> None:
            CellProcess().begin_process()  # The router is a child process and must not outlive the manager.
            use_engine_spares("slime.ray.rollout", args)
            super().__init__(args, *more, **kwargs)
            self.engine_watch = EngineWatch([group for one in self.servers.values() for group in one.server_groups])
            _stop_aborting_dead_servers(self.engine_watch)

        def recover_updatable_engines(self) -> Any:
            self.engine_watch.check()  # A server may have died since the last periodic check.
            return super().recover_updatable_engines()

        def await_dead_engine(self) -> bool:
            """After a failed weight update, wait briefly and return whether slime has an engine to restart."""
            deadline = time.monotonic() + _EXIT_S
            while all(self._get_updatable_server().engines):
                if time.monotonic() > deadline:
                    return False
                time.sleep(_SHORTEST_S)
            return bool(self.rollout_id != -1)  # slime restarts none before the first rollout.

        def dispose(self) -> None:
            self.engine_watch.stopped.set()
            super().dispose()

    return Watching
