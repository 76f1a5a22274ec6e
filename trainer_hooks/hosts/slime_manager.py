"""What trainer cells need of slime's rollout manager: whole batches, its way to cut them, new engines for dead ones."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import ray
from slime.ray import rollout
from slime.utils.misc import Box

from trainer_hooks.slime import keeps_engines

# `splitting` is the module in which `_split` finds slime's schedule
if keeps_engines():
    from slime.data import batch_builder as splitting

    _split = splitting.BatchBuilder.split_by_dp
elif hasattr(rollout, "build_dp_schedule"):
    splitting, _split = rollout, rollout.RolloutManager.__ray_actor_class__._split_train_data_by_dp
else:
    raise ImportError("trainer cells need that commit, or slime 0.4.0")


def split(args: Any, config: dict[str, Any], batch: dict[str, Any]) -> Sequence[Any]:
    """slime's own split of `batch` over the data-parallel ranks of a world with this layout."""
    boxes: Sequence[Any] = _split(SimpleNamespace(args=args, train_parallel_config=config), batch)
    return boxes


def replaces_engines(args: Any) -> bool:
    """Whether slime starts a new engine for a dead one."""
    return not args.rollout_external if keeps_engines() else bool(args.use_fault_tolerance)


def keep_batches_whole(manager: Any) -> Any:
    """The class of slime's rollout manager, which hands over whole batches: only the driver knows who is alive."""

    class Whole(manager):
        def _split_train_data_by_dp(self, data: Any) -> Any:
            return [Box(ray.put(data))]

        def find_dead_engines(self) -> list[int]:
            """Their numbers. Asks each engine, but those that are offloaded: slime itself asks only while it generates."""
            self.health_monitoring_pause()
            self._ask_engines()
            engines, *_ = self.get_updatable_engines_and_lock()
            return [number for number, engine in enumerate(engines) if engine is None]

        def _ask_engines(self) -> None:
            for monitor in self._health_monitors:
                group = monitor._server_group
                for number, engine in enumerate([] if group.needs_offload else group.engines):
                    monitor._check_engine_health(number, engine)

        def replace_dead_engines(self) -> None:
            self._get_updatable_server().recover()

    class Borrowing(Whole):
        """0.4.0: the engines are those of the actor `serving`, and `servers` is only a copy."""

        def __init__(self, *given: Any, **named: Any) -> None:
            super().__init__(*given, **named)
            self.batch_builder.split_by_dp = self._split_train_data_by_dp

        def _ask_engines(self) -> None:
            if not self.args.offload_rollout:  # it asks all, and ends those that do not generate
                self.servers = ray.get(self.serving.finish_rollout.remote())

        def replace_dead_engines(self) -> None:
            self.recover_updatable_engines()

    return Borrowing if keeps_engines() else Whole
