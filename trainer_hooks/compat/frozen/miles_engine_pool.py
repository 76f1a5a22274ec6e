"""`MilesEnginePool` of a5018e4, on top of the pool that both frameworks now share."""

from __future__ import annotations

from argparse import Namespace
from typing import NamedTuple

from ray.actor import ActorHandle

from trainer_hooks.frameworks.driver.pool import ServerPool
from trainer_hooks.frameworks.driver.run import Run


class Engine(NamedTuple):
    """A rollout engine. `handle` is None if it is dead, and `gpu_offset` counts from the first rollout GPU."""

    number: int
    handle: ActorHandle | None
    gpu_count: int
    gpu_offset: int


class MilesEnginePool:
    """The engines that receive the policy's weights. `manager` is the actor of `with_replaceable_engines`."""

    def __init__(self, args: Namespace, manager: ActorHandle, run: Run) -> None:
        self._pool = ServerPool(args, manager, run.slots, run.log)

    def engines(self, check: bool = False) -> list[Engine]:
        if check:
            self._pool.control.find_deaths()
        self._pool.log_events()
        return [Engine(one.number, one.handle, one.gpu_count, one.gpu_offset) for one in self._pool.engines()]

    def await_death(self) -> bool:
        return self._pool.await_death()

    def repair(self, rollout_id: int) -> list[Engine]:
        self._pool.repair(rollout_id, wait_for_all=True)
        return [engine for engine in self.engines() if engine.handle is not None]
