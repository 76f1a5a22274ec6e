"""Trainer cells for Miles v0.1.0."""

from __future__ import annotations

import functools
from argparse import Namespace
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.ray.train import actor_factory
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from miles.utils.lora import lora_rollout_enabled
from ray.actor import ActorHandle

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.launcher.launch import derive_actor
from trainer_hooks.frameworks.miles.actor import MilesRank
from trainer_hooks.frameworks.miles.batches import ObjectStoreCells
from trainer_hooks.frameworks.miles.rollout_manager.adapter_push import AdapterPush
from trainer_hooks.frameworks.miles.rollout_manager.cells import ManagedCells, RayWithActorClass, use_group
from trainer_hooks.frameworks.miles.store import with_stored_samples
from trainer_hooks.frameworks.trainer_protocols import Placement


class CellActor(MilesRank, MegatronTrainRayActor):
    """The train actor of a trainer cell."""

    def push(self, version: int, info: object, rollout_manager: ActorHandle | None = None) -> int:
        self.rollout_manager = rollout_manager
        with self._guarded(info) as engines:
            with self._with_adapter(engines.rollout_engines, version + 1):
                super().push(version, engines)
        return version + 1

    def _with_adapter(self, engines: Sequence[ActorHandle], version: int) -> AbstractContextManager[None]:
        if not lora_rollout_enabled(self.args):
            return nullcontext()
        if self.args.colocate:
            return self._adapter_push.colocated(engines, version)
        return self._adapter_push.broadcasting(engines)

    @functools.cached_property
    def _adapter_push(self) -> AdapterPush:
        return AdapterPush(self.weight_updater, self._guard)


class ReleaseCells(ManagedCells, ObjectStoreCells):
    """Replaces Miles' `RayTrainGroup`, the driver's handle on the train actors, with one such group per cell."""

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        args.delay_split_train_data_by_dp = False  # Each rank receives only its own shard.
        args.use_fault_tolerance = False  # Cells have their own heartbeats, and the driver replaces the engines.
        options = self._options | {"indep_dp_info": IndepDPInfo.create_trivial()}
        gpus_per_actor, role = (
            options.pop("num_gpus_per_actor"),
            options.pop("role"),
        )  # The rest are for the actors' `init`.
        made[:] = actor_factory.allocate_gpus_for_actor(args, self.size, places, gpus_per_actor, None, role, index)
        return actor_factory.ray.get([actor.init.remote(args, role, **options) for actor in made])


def use_trainer_cells(args: Namespace) -> None:
    """Make Miles train in cells. Call this in the driver."""
    args.delay_split_train_data_by_dp = True  # Only the driver knows which cells are alive.
    patch(actor_factory, "ray", RayWithActorClass(CellActor), reason="Create the train actors as ranks of cells.")
    derive_actor("miles.ray.placement_group", "RolloutManager", with_stored_samples)
    use_group(ReleaseCells)
