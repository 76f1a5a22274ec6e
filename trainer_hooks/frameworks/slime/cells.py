"""The driver side of trainer cells in slime: starting its actors and building micro-batches. `sender.py` sends weights."""

from __future__ import annotations

import copy
from argparse import Namespace
from collections.abc import Callable
from typing import Any

from ray.actor import ActorHandle
from slime.ray import actor_group, placement_group, rollout

from megatron_rollout.patches import patch
from trainer_hooks.frameworks.actor_start import RayWithThreads, require_rendezvous_port
from trainer_hooks.frameworks.driver.updates import UpdatingCells
from trainer_hooks.frameworks.driver.weight_update import Sender
from trainer_hooks.frameworks.launcher.launch import derive_actor, tie_to_driver
from trainer_hooks.frameworks.rank.train_actor import cell_actor
from trainer_hooks.frameworks.slime import manager as slime_manager
from trainer_hooks.frameworks.slime.actor import SlimeRank
from trainer_hooks.frameworks.slime.batches import Splitter
from trainer_hooks.frameworks.slime.sender import DiskUpdate, SlimeSender
from trainer_hooks.frameworks.trainer_protocols import Batch, BuildDpSchedule, Placement


class SlimeCells(UpdatingCells):
    """Replaces slime's `RayTrainGroup`."""

    _rank_class = SlimeRank

    def __init__(self, args: Namespace, *arguments: Any, actor_cls: type | None = None, **options: Any) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        super().__init__(copy.copy(args), *arguments, **options)
        self.actor_class = cell_actor(self._rank_class, actor_cls or MegatronTrainRayActor)
        self.groups: dict[int, actor_group.RayTrainGroup] = {}
        if args.update_weight_transport == "disk":
            self._update_class = DiskUpdate

    @property
    def _splitter(self) -> Splitter:
        return slime_manager.splitter()

    def _sender(self) -> Sender:
        return SlimeSender(self, self.groups)

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        group = actor_group.RayTrainGroup(args, 1, self.size, places, **self._options, actor_cls=self.actor_class)
        self.groups[index] = group
        starts: list[int] = group.create()  # Given the manager, slime would wait for the current generation.
        made[:] = group._actor_handlers
        group.set_rollout_manager(self._manager)
        return starts

    def store(self, batch: Batch) -> Batch:
        return self._splitter.store(self.args, batch)

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        return self._splitter.module.build_dp_schedule, "global_batch_sizes"


def install_cells(cells: type[SlimeCells], derive_manager: Callable[[type], type]) -> None:
    require_rendezvous_port("slime")
    derive_actor("slime.ray.rollout", "RolloutManager", derive_manager)
    patch(actor_group, "ray", RayWithThreads(), reason="Train actors need threads for heartbeats and votes.")
    patch(placement_group, "RayTrainGroup", cells, reason="slime's scripts train in cells.")
    tie_to_driver(rollout.RolloutManager)


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    install_cells(SlimeCells, slime_manager.keep_batches_whole)
