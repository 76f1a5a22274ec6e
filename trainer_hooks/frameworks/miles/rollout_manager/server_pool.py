"""The driver's view of the engines of Miles v0.1.0 and miles-rl: it reports deaths and restarts engines."""

from __future__ import annotations

import logging
import time
from collections import Counter, defaultdict
from typing import Any, NamedTuple

import ray

from trainer_hooks.cells.fleet import RestartPolicy
from trainer_hooks.cells.hardware import Slot, describe_gpus
from trainer_hooks.frameworks.restart import NoLiveEngines
from trainer_hooks.frameworks.run import Run

logger = logging.getLogger(__name__)

#: Seconds within which a server exits after one of its ranks has died.
_EXIT_S = 10.0


class Engine(NamedTuple):
    """A rollout engine. `handle` is None if it is dead, and `gpu_offset` counts from the first rollout GPU."""

    number: int
    handle: Any
    gpu_count: int
    gpu_offset: int


class MilesEnginePool:
    """The engines that receive the policy's weights. `manager` is the actor of `with_replaceable_engines`."""

    def __init__(self, args: Any, manager: Any, run: Run) -> None:
        self._args, self._manager, self._run = args, manager, run
        self._first_slot = 0 if args.colocate else args.actor_num_nodes * args.actor_num_gpus_per_node
        self._places: dict[int, list[Slot] | None] = {}
        self._dead: set[int] = set()
        self._given_up: set[int] = set()
        self._incarnations: Counter[int] = Counter()
        self._restarts: dict[int, list[int]] = defaultdict(list)

    def engines(self, check: bool = False) -> list[Engine]:
        """Return all engines, and log those that have died. With `check`, the manager probes them first."""
        rows = zip(*self._get(self._manager.list_engines.remote(check)), strict=True)
        engines = [Engine(number, *row) for number, row in enumerate(rows)]
        for number in sorted({engine.number for engine in engines if engine.handle is None} - self._dead):
            logger.warning("rollout engine %d is dead", number)
            self._note("cell_dead", number, cause="the rollout manager found it dead")
            self._dead.add(number)
            self._incarnations[number] += 1
        return engines

    def await_death(self) -> bool:
        """After a failed update, wait briefly for an engine to exit, and return whether one did."""
        before, deadline = len(self._dead), time.monotonic() + _EXIT_S
        while len(self._dead) == before and time.monotonic() < deadline:
            time.sleep(1.0)
            self.engines(check=True)
        return len(self._dead) > before

    def repair(self, rollout_id: int) -> list[Engine]:
        """Restart the dead engines that have GPUs and restart budget, and return the live engines.

        Raises:
            NoLiveEngines: No engine is left, or a colocated one has used up its restarts.
        """
        while True:
            self._follow_hardware(self.engines(check=True))
            engines = self.engines()
            placed = {number: at for number in self._dead - self._given_up if (at := self._places.get(number))}
            if not (due := {number: at for number, at in placed.items() if self._may_restart(number, at, rollout_id)}):
                break
            for number, cause in self._get(self._manager.start_engines.remote(due)).items():
                logger.warning(
                    "rollout engine %d %s", number, f"did not restart: {cause}" if cause else "has restarted"
                )
                if not cause:
                    self._dead.remove(number)
                    self._note("cell_restarted", number)
        if engines and len(self._dead) == len(engines):
            raise NoLiveEngines("all rollout engines are dead, and none could be restarted")
        return [engine for engine in engines if engine.handle is not None]

    def _follow_hardware(self, engines: list[Engine]) -> None:
        """Stop the engines whose GPUs were excluded. An engine with new GPUs gets a new restart budget."""
        if (slots := self._run.slots) is None:
            return
        slots.refresh(force=True)
        for number, _, count, offset in engines:
            place = slots.get(self._first_slot + offset, count)
            if self._places.setdefault(number, place) != place:
                self._places[number], self._restarts[number] = place, []
                self._given_up.discard(number)
                self._get(self._manager.drop_engine.remote(number, "its GPUs were lost or excluded"))

    def _may_restart(self, number: int, place: list[Slot], rollout_id: int) -> bool:
        """Spend one of the engine's restarts, or give it up."""
        recent = [at for at in self._restarts[number] if at > rollout_id - RestartPolicy.window_steps]
        if len(recent) < self._args.max_cell_restarts:
            self._restarts[number] = [*recent, rollout_id]
            return True
        gpus, cause = describe_gpus(place), f"it failed after {len(recent)} restarts"
        self._given_up.add(number)
        self._note("cell_given_up", number, cause=cause)
        self._note("gpus_excluded", number, gpus=gpus, cause=cause)
        message = f"rollout engine {number} is given up: {cause}. Check {gpus}"
        if self._args.colocate:  # Miles' colocated updater cannot leave out an engine on the sender's own GPUs.
            raise NoLiveEngines(message)
        logger.warning("%s.", message)
        return False

    def _get(self, call: Any) -> Any:
        return ray.get(call, timeout=2 * self._args.cell_start_timeout)

    def _note(self, kind: str, number: int, **fields: str) -> None:
        self._run.log.append(kind, side="rollout", cell=number, incarnation=self._incarnations[number], **fields)
