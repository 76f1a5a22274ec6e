"""slime's rollout manager for trainer cells: it stores samples unsplit and carries on without dead engines."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any

from slime.ray import rollout
from slime.utils.misc import Box

from megatron_rollout.patches import require
from trainer_hooks.cells.hardware import Slot
from trainer_hooks.cells.health import first_line
from trainer_hooks.frameworks.args import wants_megatron
from trainer_hooks.frameworks.restart import NoLiveEngines
from trainer_hooks.frameworks.slime._batches import Splitter
from trainer_hooks.frameworks.slime.request_migration import RequestMigration
from trainer_hooks.frameworks.slime.server_restarts import EngineRestarts
from trainer_hooks.frameworks.slime.server_watch import failures, probe_generation, with_engine_watch

#: The module in which slime's split looks up its micro-batch schedule.
splitting = rollout
#: slime's own class. The launcher later replaces it in its module with a subclass that does not split.
_UPSTREAM = next(base for base in rollout.RolloutManager.__ray_actor_class__.__mro__[::-1] if hasattr(base, "generate"))


def _splitter() -> Splitter:
    return Splitter(rollout, _UPSTREAM._split_train_data_by_dp)


def split(args: Namespace, config: dict[str, Any], batch: dict[str, Any]) -> Sequence[Box]:
    """See `Splitter.split`."""
    return _splitter().split(args, config, batch)


def store(args: Namespace, batch: dict[str, Any]) -> dict[str, Any]:
    """See `Splitter.store`."""
    return _splitter().store(args, batch)


def replaces_engines(args: Namespace) -> bool:
    """Return whether dead engines are restarted in a run with trainer cells."""
    return not args.rollout_external


def keep_batches_whole(manager: Any) -> Any:
    """Derive the rollout manager class for trainer cells. The driver splits batches, since it knows the live cells."""
    require(rollout, "build_dp_schedule", reason="Each cell builds its micro-batches with slime's schedule.")
    return _with_own_engines(with_engine_watch(manager))


def _unsplit(args: Namespace, data: Any) -> list[Any]:
    return _splitter().unsplit(args, data)


def _with_own_engines(manager: Any) -> Any:
    for name in ("offload", "onload", "onload_weights", "onload_kv", "recover_updatable_engines", "_get_rollout_data"):
        require(manager, name, reason="The rollout manager carries on without dead engines.")
    require(rollout.ServerGroup, "start_engines", params=("port_cursors",), reason="Engines restart on spare GPUs.")
    require(rollout.SGLangEngine, "_register_to_router", reason="A new engine gets requests only with current weights.")

    class CellManager(manager):
        def __init__(self, args: Namespace, *more: object, **kwargs: object) -> None:
            migration = RequestMigration(args)
            if migrates := wants_megatron(args) and replaces_engines(args):
                migration.install()
            super().__init__(args, *more, **kwargs)
            self._restarts = EngineRestarts(self._updatable(), self.args.cell_start_timeout)
            self._restarts.on_join = migration.rebalance
            if migrates:
                migration.keep_saving(self.engine_watch.stopped)
                self.engine_watch.on_dead = migration.rescue
            self.engine_watch.after_check = self._restarts.start_allowed

        def _split_train_data_by_dp(self, data: Any) -> Any:
            return _unsplit(self.args, data)

        def generate(self, rollout_id: int) -> Any:
            self._restarts.begin_generation()
            return super().generate(rollout_id)

        def _get_rollout_data(self, rollout_id: int) -> Any:
            try:
                return super()._get_rollout_data(rollout_id)
            except Exception as error:
                if self.rollout_engines and not any(self.rollout_engines):
                    raise NoLiveEngines(f"all rollout engines died in rollout {rollout_id}") from error
                raise

        def offload(self) -> None:
            self.health_monitoring_pause()
            self._restarts.offload()
            self._on_colocated_engines("release_memory_occupation")

        def onload(self, tags: list[str] | None = None) -> None:
            self._restarts.onload()
            self._on_colocated_engines("resume_memory_occupation", tags=tags)

        def onload_weights(self) -> None:
            self.onload([rollout.GPU_MEMORY_TYPE_WEIGHTS])

        def onload_kv(self) -> None:
            self.onload([rollout.GPU_MEMORY_TYPE_KV_CACHE, rollout.GPU_MEMORY_TYPE_CUDA_GRAPH])

        def _on_colocated_engines(self, method: str, **kwargs: object) -> None:
            engines = [one for group in self.engine_watch.groups if group.needs_offload for one in group.engines]
            calls = {engine: getattr(engine, method).remote(**kwargs) for engine in filter(None, engines)}
            for engine, error in failures(calls, self.args.cell_progress_timeout):
                self.engine_watch.drop(engine, f"{method} failed: {first_line(error)}")

        def get_updatable_engines_and_lock(self, with_dead: bool = False) -> Any:
            """Hide dead engines, which are None, from slime's own callers."""
            engines, lock, new, *columns = super().get_updatable_engines_and_lock()
            kept = [index for index, engine in enumerate(engines) if with_dead or engine is not None]
            return [engines[i] for i in kept], lock, new, *([column[i] for i in kept] for column in columns)

        def recover_updatable_engines(self) -> None:
            """Do nothing. The driver calls `replace_dead_engines` for those that have hardware."""

        def find_dead_engines(self, paused: bool = False) -> dict[int, str]:
            """Check the engines that receive weights, and return the cause of each death by engine number."""
            self.health_monitoring_pause()
            self._restarts.begin_update()
            self.engine_watch.check()
            if self._health_monitors and not paused:
                probe_generation(self._health_monitors)
                self.engine_watch.check()
            dead = self._restarts.dead()
            return {
                number: self.engine_watch.causes.get((id(group), index), "slime found it dead")
                for number, (group, index) in enumerate(self._updatable())
                if number in dead
            }

        def drop_engine(self, number: int, cause: str) -> None:
            self._restarts.cancel(number, cause)
            self.engine_watch.drop(self._restarts.handle(number), cause)

        def allow_restarts(self, places: Mapping[int, Sequence[Slot]]) -> None:
            self._restarts.allow(places)

        def replace_dead_engines(self, places: Mapping[int, Sequence[Slot]], wait_s: float) -> dict[int, str]:
            """See `EngineRestarts.collect`."""
            missing = self._restarts.collect(places, wait_s)
            self.engine_watch.check()
            return missing

        def end_update(self) -> None:
            self._restarts.end_update()

        def _updatable(self) -> list[tuple[Any, int]]:
            groups = getattr(self._get_updatable_server(), "server_groups", ())
            return [(group, index) for group in groups for index in range(len(group.engines))]

    return CellManager
