"""The parts of `EngineRestarts` that start one engine."""

from __future__ import annotations

import dataclasses
import threading
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import httpx
import ray

from trainer_hooks.cells.supervision.hardware import Slot, describe_gpus, live_nodes
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.servers.actors import _consecutive

#: Reported in place of a failure for a replacement that is not ready yet.
STARTING = "it is still starting"
#: Timeouts in seconds for a short command, and for each stage of copying the weights from another server.
_COMMAND_S, _COPY_S = 30.0, 120.0


class Ports:
    """Keeps engines that start at the same time on one node from choosing the same ports."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.cursors: dict[int, int] | None = None


class Replacement:
    """A new engine on `slots` for position `index` of a server group. It gets no requests until `register`.

    Attributes:
        finished: Set when the engine has started or failed.
        failure: Why it failed, or "".
        serving: Whether it has entered service.
        offloaded: Whether it has released its GPU memory.
        copied: Whether `copy_weights` has been tried.
        url: The address of its server, once `copy_weights` has asked for it.
    """

    def __init__(self, group: Any, index: int, slots: Sequence[Slot], timeout_s: float) -> None:
        self.group, self.slots, self._index, self._timeout_s = group, slots, index, timeout_s
        self.began = time.monotonic()
        self.finished = threading.Event()
        self.failure = self.url = ""
        self.serving = self.offloaded = self.copied = False
        size = group.nodes_per_engine
        self._span = slice(index * size, (index + 1) * size)
        # slime starts every engine that is None, so it gets a copy of the group in which only this one is.
        self._actors: list[Any] = [False] * len(group.all_engines)
        self._actors[self._span] = [None] * size

    @property
    def ready(self) -> bool:
        """Whether it has started and waits to enter service."""
        return self.finished.is_set() and not self.failure and not self.serving

    @property
    def _leader(self) -> Any:
        return self._actors[self._span.start]

    def start(self, ports: Ports) -> None:
        """Start the engine, and return when it has started or failed."""
        try:
            with ThreadPoolExecutor(1) as pool:
                started = pool.submit(self._start, ports)
                while not wait([started], 1.0).done:
                    if self.failure or time.monotonic() > self.began + self._timeout_s:
                        self.stop(f"it did not start within {self._timeout_s:g} s (--cell-start-timeout)")
                    elif not {slot.node for slot in self.slots} <= live_nodes().keys():
                        self.stop("its node was lost")
            if error := started.exception():
                self.stop(first_line(error))
            elif self.failure:  # It was stopped before its actors existed.
                self.stop(self.failure)
        finally:
            self.finished.set()

    def stop(self, cause: str) -> None:
        """Kill the engine's actors, which also ends slime's waits for them. The first cause is kept."""
        self.failure = self.failure or cause
        for actor in filter(None, self._actors):
            ray.kill(actor)

    def _start(self, ports: Ports) -> None:
        group, slots = self.group, self.slots
        if not _consecutive(slots, len(slots) // group.nodes_per_engine):
            raise ValueError(f"an engine needs consecutive GPUs on each node, but Ray assigned {describe_gpus(slots)}")
        bundles, gpus = list(group.pg[1]), list(group.pg[2])
        for index, slot in enumerate(slots, group.gpu_offset + self._index * len(slots)):
            bundles[index], gpus[index] = slot.bundle, slot.gpu
        # Without a router address, the engine does not register while it still has the initial weights.
        single = dataclasses.replace(group, all_engines=self._actors, pg=(slots[0].group, bundles, gpus), router_ip="")
        with ports.lock:
            calls, ports.cursors = single.start_engines(ports.cursors)
        ray.get(calls)

    def copy_weights(self, source: Any) -> None:
        """Copy the weights of the Megatron server of the engine actor `source`. Raises RayError."""
        self.copied = True
        urls = ray.get([engine.get_url.remote() for engine in (source, self._leader)], timeout=_COMMAND_S)
        hosts, self.url = [httpx.URL(url).host for url in urls], urls[1]
        plan = {"name": f"copy-{uuid.uuid4().hex}"}
        plan |= ray.get(source.call_server.remote("offer_weights", _COMMAND_S), timeout=2 * _COMMAND_S)
        expected = self._leader.call_server.remote("expect_weights", _COMMAND_S, host=hosts[1], timeout_s=_COPY_S)
        plan |= ray.get(expected, timeout=2 * _COMMAND_S)
        sender, receiver = hosts if self.group.nodes_per_engine == 1 else ("", "")
        sent = source.call_server.remote("send_weights", 3 * _COPY_S, plan=plan, address=sender)
        received = self._leader.call_server.remote("receive_weights", 3 * _COPY_S, plan=plan, address=receiver)
        ray.get([sent, received], timeout=4 * _COPY_S)

    def offload(self) -> None:
        """Release the GPU memory of a ready engine."""
        if self.ready and not self.offloaded:
            self.offloaded = True
            self._complete(self._leader.release_memory_occupation.remote())

    def prepare_for_update(self) -> None:
        """Match the other colocated engines, which have only their weights on the GPU during an update."""
        if self.group.needs_offload:
            self.offload()
            self._complete(self._leader.resume_memory_occupation.remote(tags=["weights"]))

    def register(self) -> None:
        """Let the router send requests to the engine, which must have the current weights."""
        self._complete(self._leader.__ray_call__.remote(_register, self.group.router_ip))

    def enter_service(self) -> None:
        """Put the engine into its server group, where it receives weight updates, unless it has failed."""
        if not self.failure:
            self.group.all_engines[self._span] = self._actors[self._span]
            self.serving = True

    def _complete(self, call: Any) -> None:
        try:
            ray.get(call, timeout=self._timeout_s)
        except ray.exceptions.RayError as error:
            self.stop(first_line(error))


def _register(engine: Any, router_ip: str) -> None:
    from slime.backends.sglang_utils.external import get_server_info

    engine.router_ip = router_ip
    engine._register_to_router(get_server_info(engine.get_url()))
