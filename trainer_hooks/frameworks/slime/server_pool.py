"""The driver's view of slime's rollout engines: it reports deaths and decides which engines to restart, and where."""

from __future__ import annotations

import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import ray

from trainer_hooks.cells.fleet import RestartPolicy
from trainer_hooks.cells.hardware import Slot, SlotTable, describe_gpus
from trainer_hooks.cells.health import first_line
from trainer_hooks.frameworks.restart import NoLiveEngines
from trainer_hooks.frameworks.slime.server_start import STARTING
from trainer_hooks.frameworks.slime.server_watch import failures
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)

#: Seconds within which a server exits after one of its ranks has died.
_EXIT_S = 10.0


@dataclass(frozen=True)
class Engine:
    """A rollout engine. `handle` is None if it is dead, and `gpu_offset` counts from the first rollout GPU."""

    number: int
    handle: Any
    gpu_count: int
    gpu_offset: int
    parallel_config: Any


class EnginePool:
    """The engines that receive the policy's weights.

    Args:
        manager: The handle of slime's rollout manager.
        slots: The run's GPUs, or None if slime decides where engines restart.
    """

    def __init__(self, args: Any, manager: Any, slots: SlotTable | None, log: EventLog) -> None:
        self._args, self._manager, self._slots, self._log = args, manager, slots, log
        self._first_slot = 0 if args.colocate else args.actor_num_nodes * args.actor_num_gpus_per_node
        self._places: dict[int, list[Slot] | None] = {}
        self._dead: set[int] = set()
        self._starting: set[int] = set()
        self._given_up: set[int] = set()
        self._incarnations: Counter[int] = Counter()
        self._restarts: dict[int, list[int]] = defaultdict(list)

    def engines(self) -> list[Engine]:
        """Return all engines, including the dead ones."""
        handles, _, _, *columns = ray.get(self._manager.get_updatable_engines_and_lock.remote(with_dead=True))
        return [Engine(number, *row) for number, row in enumerate(zip(handles, *columns[:3], strict=True))]

    def call(self, engines: Iterable[Engine], start: Callable[[Any], Any], timeout_s: float) -> Exception | None:
        """Run `start(handle)` on the live ones of `engines`. Stop those that fail or hang, and return the first error.

        The failure of an external engine is raised, because it cannot be restarted.
        """
        calls = {engine.number: start(engine.handle) for engine in engines if engine.handle is not None}
        first = None
        for number, error in failures(calls, timeout_s):
            self.drop(number, error)
            first = first or error
        return first

    def drop(self, number: int, error: Exception) -> None:
        """Stop an engine, so that it is restarted. Raises RuntimeError for an external one."""
        if self._args.rollout_external:
            raise RuntimeError(f"external engine {number} failed; restart it: {first_line(error)}") from error
        ray.get(self._manager.drop_engine.remote(number, first_line(error)))

    def await_death(self) -> bool:
        """After a failed update, wait briefly for an engine to exit, and return whether one did."""
        deadline = time.monotonic() + _EXIT_S
        while not (died := self._report_deaths(paused=True)) and time.monotonic() < deadline:
            time.sleep(0.25)
        return died

    def repair(self, rollout_id: int, paused: bool = False) -> None:
        """Put finished replacements into service, and restart the dead engines that have hardware and restart budget.

        Call this before each weight update. It waits for replacements only if no engine is alive or the options ask
        for it. `paused` says that a failed try may have left engines paused.

        Raises:
            NoLiveEngines: No engine is alive, and none came back within --cell-start-timeout.
        """
        deadline = time.monotonic() + self._args.cell_start_timeout
        while not self._args.rollout_external:
            engines = self.engines()
            self._follow_hardware(engines)
            self._report_deaths(paused)
            self._restart(rollout_id)
            if not engines or len(self._dead) < len(engines):
                places = {n: place for n, place in self._places.items() if place and self._has_budget(n, rollout_id)}
                if self._slots is not None:
                    ray.get(self._manager.allow_restarts.remote(places))
                return
            if self._given_up == self._dead or time.monotonic() > deadline:
                raise NoLiveEngines("all rollout engines are dead, and none could be restarted")
            time.sleep(2.0)

    def _follow_hardware(self, engines: Iterable[Engine]) -> None:
        """Stop the engines whose GPUs were excluded. An engine with new GPUs gets a new restart budget."""
        if self._slots is None:
            return
        self._slots.refresh(force=True)
        for engine in engines:
            number, place = engine.number, self._slots.get(self._first_slot + engine.gpu_offset, engine.gpu_count)
            if self._places.setdefault(number, place) == place:
                continue
            self._places[number], self._restarts[number] = place, []
            self._given_up.discard(number)
            self._starting.discard(number)
            ray.get(self._manager.drop_engine.remote(number, "its GPUs were lost or excluded"))

    def _report_deaths(self, paused: bool) -> bool:
        causes = ray.get(self._manager.find_dead_engines.remote(paused))
        new = sorted(causes.keys() - self._dead)
        for number in new:
            logger.warning("rollout engine %d is dead: %s", number, causes[number])
            self._note("cell_dead", number, cause=causes[number])
            self._incarnations[number] += 1
        self._dead = set(causes)
        return bool(new)

    def _has_budget(self, number: int, rollout_id: int) -> bool:
        self._restarts[number] = [at for at in self._restarts[number] if at > rollout_id - RestartPolicy.window_steps]
        return number not in self._given_up and len(self._restarts[number]) < self._args.max_cell_restarts

    def _restart(self, rollout_id: int) -> None:
        places = {}
        for number in sorted(self._dead - self._given_up):
            if (place := self._places.get(number, [])) is None:
                continue
            if number not in self._starting and self._has_budget(number, rollout_id):
                self._restarts[number].append(rollout_id)
                self._starting.add(number)
            if number in self._starting:
                places[number] = place
                continue
            self._given_up.add(number)
            gpus, cause = describe_gpus(place) or "its GPUs", f"it failed after {len(self._restarts[number])} restarts"
            logger.warning("rollout engine %d is given up: %s. Check %s.", number, cause, gpus)
            self._note("cell_given_up", number, cause=cause)
            self._note("gpus_excluded", number, gpus=gpus, cause=cause)
        if not places:
            return
        limit_s = self._args.cell_start_timeout
        waits = self._args.on_cell_failure == "wait" or self._args.inject_fault  # An injected fault needs its target.
        failed = ray.get(
            self._manager.replace_dead_engines.remote(places, limit_s if waits else 0.0), timeout=2 * limit_s
        )
        for number in places:
            if failed.get(number) == STARTING:
                continue
            self._starting.remove(number)
            if number in failed:
                logger.warning("rollout engine %d did not restart: %s", number, failed[number])
            else:
                logger.warning("rollout engine %d has restarted", number)
                self._dead.remove(number)
                self._note("cell_restarted", number)

    def _note(self, kind: str, number: int, **fields: str) -> None:
        self._log.append(kind, side="rollout", cell=number, incarnation=self._incarnations[number], **fields)
