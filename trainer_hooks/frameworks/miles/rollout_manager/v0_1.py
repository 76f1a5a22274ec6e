"""Trainer cells for Miles v0.1.0."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

import ray
import torch.distributed as dist
from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.ray.train import actor_factory
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from miles.utils.lora import LORA_ADAPTER_NAME, lora_rollout_enabled
from ray.actor import ActorHandle

from megatron_rollout.patches import Original, patch, wrapper_of
from trainer_hooks.frameworks.launcher.launch import derive_actor
from trainer_hooks.frameworks.miles.actor import MilesRank
from trainer_hooks.frameworks.miles.batches import ObjectStoreCells
from trainer_hooks.frameworks.miles.rollout_manager.cells import ManagedCells, RayWithActorClass, use_group
from trainer_hooks.frameworks.miles.store import with_stored_samples
from trainer_hooks.frameworks.trainer_protocols import Placement


class CellActor(MilesRank, MegatronTrainRayActor):
    """The train actor of a trainer cell."""

    def push(self, version: int, info: object, rollout_manager: ActorHandle | None = None) -> int:
        self.rollout_manager = rollout_manager
        with self._guarded(info) as engines:
            if not lora_rollout_enabled(self.args):
                super().push(version, engines)
            elif self.args.colocate:
                super().push(version, engines)
                self._set_version(version + 1, engines.rollout_engines)
            else:
                with self._guarding_adapter(engines.rollout_engines):
                    super().push(version, engines)
        return version + 1

    def _set_version(self, version: int, engines: Sequence[ActorHandle]) -> None:
        """Miles sends a colocated adapter without a version, and a replaced server waits for one before it generates."""
        if dist.get_rank() == 0:
            self._guard.get([engine.update_weight_version.remote(weight_version=str(version)) for engine in engines])

    @contextmanager
    def _guarding_adapter(self, engines: Sequence[ActorHandle]) -> Iterator[None]:
        def replace_adapter(original: Original, matrices: object) -> None:
            """Unload the adapter wherever it is, and stop the next one's broadcast when an engine has died."""
            for call in [engine.unload_lora_adapter.remote(lora_name=LORA_ADAPTER_NAME) for engine in engines]:
                with suppress(ray.exceptions.RayError):  # SGLang rejects this if it has no adapter.
                    self._guard.get_one(call)
            self._guard.broadcast(original, matrices)

        # Miles unloads only if this process has sent an adapter before, but cells and engines are replaced separately.
        self.weight_updater._lora_loaded = False
        with ExitStack() as patches:
            wrapper_of(self.weight_updater, "_update_lora_weight_implementation", until=patches)(replace_adapter)
            yield


class ReleaseCells(ManagedCells, ObjectStoreCells):
    """Replaces Miles' `RayTrainGroup`, the driver's handle on the train actors, with one such group per cell."""

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        args.delay_split_train_data_by_dp = False  # Each rank receives only its own shard.
        args.use_fault_tolerance = False  # Cells have their own heartbeats, and the driver replaces the engines.
        share = self._options["num_gpus_per_actor"]
        made[:] = actor_factory.allocate_gpus_for_actor(args, self.size, places, share, None, self.role, index)
        options = dict(with_ref=self._options["with_ref"], indep_dp_info=IndepDPInfo.create_trivial())
        return actor_factory.ray.get([actor.init.remote(args, self.role, **options) for actor in made])


def use_trainer_cells(args: Namespace) -> None:
    """Make Miles train in cells. Call this in the driver."""
    args.delay_split_train_data_by_dp = True  # Only the driver knows which cells are alive.
    patch(actor_factory, "ray", RayWithActorClass(CellActor), reason="Create the train actors as ranks of cells.")
    derive_actor("miles.ray.placement_group", "RolloutManager", with_stored_samples)
    use_group(ReleaseCells)
