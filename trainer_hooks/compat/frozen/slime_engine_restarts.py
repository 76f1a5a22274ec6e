"""`EngineRestarts`, with which a5018e4 replaced slime's dead engines. Runs now use `ServerSupervisor`."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ray

from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.compat.frozen.slime_engine_start import STARTING, Ports, Replacement

logger = logging.getLogger(__name__)


class EngineRestarts:
    """The replacements of the engines that receive weights. Thread-safe.

    A Megatron server copies the weights of a running one and serves at once. Any other replacement enters service at
    the next weight update.

    Args:
        engines: The server group and the index in it, by engine number.
        timeout_s: Seconds that an engine may take to start.

    Attributes:
        on_join: Called with the URL of a replacement that has entered service between two weight updates.
    """

    def __init__(self, engines: Sequence[tuple[Any, int]], timeout_s: float) -> None:
        self.engines = engines
        self.on_join: Callable[[str], None] = lambda url: None
        self._timeout_s = timeout_s
        self._allowed: dict[int, Sequence[Slot]] = {}
        self._replacements: dict[int, Replacement] = {}
        self._unregistered: dict[int, Replacement] = {}
        self._ports: dict[str, Ports] = {}
        self._offloaded = self._may_copy = False
        self._lock = threading.RLock()
        self._copying = threading.Lock()

    def dead(self) -> list[int]:
        """Return the engines that have died and whose replacement has not been collected."""
        with self._lock:
            return [n for n in range(len(self.engines)) if self.handle(n) is None or n in self._replacements]

    def handle(self, number: int) -> Any:
        """Return the engine's first actor, or None if the engine is out of service."""
        group, index = self.engines[number]
        return group.all_engines[index * group.nodes_per_engine]

    def allow(self, places: Mapping[int, Sequence[Slot]]) -> None:
        """Let `start_allowed` restart each of these engines once, on the given GPUs."""
        with self._lock:
            self._allowed = dict(places)

    def start_allowed(self) -> None:
        """Start replacing the dead engines, unless a colocated trainer is using their GPUs."""
        with self._lock:
            for number, slots in self._allowed.items():
                if not (self._offloaded and self.engines[number][0].needs_offload):
                    self._start(number, slots)

    def cancel(self, number: int, cause: str) -> None:
        """Stop an engine's pending replacement, and start no other until it is allowed again."""
        with self._lock:
            self._allowed.pop(number, None)
            if (replacement := self._replacements.pop(number, None)) and not replacement.serving:
                replacement.stop(cause)

    def begin_generation(self) -> None:
        """Record that the live engines have the current weights, which replacements may copy."""
        self._may_copy = True
        with self._lock:
            for replacement in self._replacements.values():
                threading.Thread(target=self._copy, args=(replacement,), name="copy-weights", daemon=True).start()

    def begin_update(self) -> None:
        """Let no engine enter service except through `collect`, so that none misses the weight update."""
        self.allow({})
        self._stop_copies()

    def end_update(self) -> None:
        """Add the engines that got their first weights in this update to the router."""
        while self._unregistered:
            number, replacement = self._unregistered.popitem()
            if self.handle(number) is not None:
                replacement.register()

    def offload(self) -> None:
        """Free the GPUs for a colocated trainer. A replacement that is starting on them has to finish first."""
        with self._lock:
            self._offloaded = True
            colocated = [one for one in self._replacements.values() if one.group.needs_offload]
        self._stop_copies()
        for replacement in colocated:
            replacement.finished.wait(self._timeout_s)
            replacement.offload()

    def onload(self) -> None:
        """Record that the colocated trainer has freed the GPUs."""
        self._offloaded = False
        self.start_allowed()

    def collect(self, places: Mapping[int, Sequence[Slot]], wait_s: float) -> dict[int, str]:
        """Start these dead engines if necessary, and put the ready ones into service for a weight update.

        Args:
            wait_s: How long to wait for each replacement, counted from its start.

        Returns:
            Why an engine is not in service, by its number: `STARTING` or the cause of a failure.
        """
        with self._lock:
            for number, slots in places.items():
                self._start(number, slots)
            replacements = {number: one for number, one in self._replacements.items() if number in places}
        missing = {}
        for number, replacement in replacements.items():
            if not replacement.finished.wait(replacement.began + wait_s - time.monotonic()):
                missing[number] = STARTING
                continue
            if replacement.ready:
                replacement.prepare_for_update()
                replacement.enter_service()
                self._unregistered[number] = replacement
            if self.handle(number) is None:
                missing[number] = replacement.failure or "its replacement died too"
            with self._lock:
                del self._replacements[number]
        return missing

    def _start(self, number: int, slots: Sequence[Slot]) -> None:
        if self.handle(number) is not None or number in self._replacements:
            return
        if all(one.finished.is_set() for one in self._replacements.values()):
            self._ports.clear()  # All chosen ports are bound by now.
        ports = self._ports.setdefault(slots[0].address, Ports())
        self._replacements[number] = replacement = Replacement(*self.engines[number], slots, self._timeout_s)

        def run() -> None:
            replacement.start(ports)
            outcome, seconds = replacement.failure or "it is ready", time.monotonic() - replacement.began
            logger.info("The restart of rollout engine %d ended after %.1f s: %s", number, seconds, outcome)
            self._copy(replacement)

        threading.Thread(target=run, name=f"start-engine-{number}", daemon=True).start()

    def _stop_copies(self) -> None:
        self._may_copy = False
        with self._copying:  # Wait for the running copy, which has its own timeout.
            pass

    def _copy(self, replacement: Replacement) -> None:
        with self._copying:
            sources = [engine for engine in replacement.group.engines if hasattr(engine, "call_server")]
            if not (self._may_copy and sources and replacement.ready) or replacement.copied or replacement.offloaded:
                return
            try:
                replacement.copy_weights(sources[0])
            except ray.exceptions.RayError as error:
                logger.warning("A new rollout engine waits for the next weight update: %s", first_line(error))
                return
            replacement.register()
            replacement.enter_service()
        if replacement.serving:
            logger.warning("A new rollout engine is serving after %.1f s", time.monotonic() - replacement.began)
            self.on_join(replacement.url)
