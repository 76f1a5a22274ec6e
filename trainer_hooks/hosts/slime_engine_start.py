"""Start replacements for slime's rollout engines on given GPUs, with a deadline. Runs in the rollout manager."""

from __future__ import annotations

import dataclasses
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import ray

from trainer_hooks.cells.hardware import Slot, describe_gpus, live_nodes
from trainer_hooks.cells.health import first_line


class EngineStarter:
    """Starts engines through slime's `ServerGroup.start_engines`. `start` may be called from several threads."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._ports_lock = threading.Lock()
        self._next_ports: dict[str, dict[int, int]] = {}

    def start(self, group: Any, engine: int, slots: Sequence[Slot]) -> str:
        """Start engine number `engine` of a server group on `slots`. Return why that failed, or ""."""
        size = group.nodes_per_engine
        if not _consecutive(slots, len(slots) // size):
            return f"an engine needs consecutive GPUs on each node, but Ray assigned {describe_gpus(slots)}"
        # slime starts every engine that is None, so it gets a copy of the group in which only this one is.
        span = slice(engine * size, (engine + 1) * size)
        actors: list[Any] = [False] * len(group.all_engines)
        actors[span] = [None] * size
        bundles, gpus = list(group.pg[1]), list(group.pg[2])
        for index, slot in enumerate(slots, group.gpu_offset + engine * len(slots)):
            bundles[index], gpus[index] = slot.bundle, slot.gpu
        single = dataclasses.replace(group, all_engines=actors, pg=(slots[0].group, bundles, gpus))
        deadline, cause = time.monotonic() + self._timeout_s, ""
        with ThreadPoolExecutor(1) as pool:
            started = pool.submit(self._start, single, span, slots[0].address)
            while not wait([started], 2.0).done:
                if time.monotonic() > deadline:
                    cause = f"it did not start within {self._timeout_s:g} s (--cell-start-timeout)"
                elif not {slot.node for slot in slots} <= live_nodes().keys():
                    cause = "its node was lost"
                if cause:  # Killing the actors ends slime's waits.
                    _kill(actors[span])
        if error := started.exception():
            cause = cause or first_line(error)
        if cause:
            _kill(actors[span])
        else:
            group.all_engines[span] = actors[span]
        return cause

    def _start(self, group: Any, span: slice, address: str) -> None:
        with self._ports_lock:
            calls, self._next_ports[address] = group.start_engines(self._next_ports.get(address))
        ray.get(calls)
        if group.needs_offload:  # Match the other engines, which have only their weights on the GPU now.
            leader = group.all_engines[span][0]
            ray.get(leader.release_memory_occupation.remote())
            ray.get(leader.resume_memory_occupation.remote(tags=["weights"]))


def _consecutive(slots: Sequence[Slot], per_node: int) -> bool:
    starts = [(slot.node, (slot.gpu or 0) - index % per_node) for index, slot in enumerate(slots)]
    return all(start == starts[index - index % per_node] for index, start in enumerate(starts))


def _kill(actors: Sequence[Any]) -> None:
    for actor in filter(None, actors):
        ray.kill(actor)
