"""The driver side of trainer cells in slime: starting its actors and building micro-batches. `sender.py` sends weights."""

from __future__ import annotations

import copy
from argparse import Namespace
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray import actor_group

from trainer_hooks.frameworks.rank.train_actor import cell_actor
from trainer_hooks.frameworks.rollouts.prompt_data import log_prompt_data
from trainer_hooks.frameworks.seam.protocols import Batch, BuildDpSchedule, Placement
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.slime.driver.sender import DiskUpdate, SlimeSender
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.driver.weight_update import Sender
from trainer_hooks.frameworks.slime.rank.actor import SlimeRank
from trainer_hooks.frameworks.slime.rollouts import batches
from trainer_hooks.frameworks.slime.targets import SlimeTargets


class SlimeCells(UpdatingCells):
    """Replaces slime's `RayTrainGroup`."""

    def __init__(self, args: Namespace, *arguments: Any, actor_cls: type | None = None, **options: Any) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        super().__init__(copy.copy(args), *arguments, **options)
        self.actor_class = cell_actor(SlimeRank, actor_cls or MegatronTrainRayActor)
        self.groups: dict[int, actor_group.RayTrainGroup] = {}
        if args.update_weight_transport == "disk":
            self._update_class = DiskUpdate

    def create(self, rollout_manager: ActorHandle | None = None) -> list[int]:
        starts = super().create(rollout_manager)
        if self.role == "actor" and Settings(self.args).prompt_data:
            report = ray.get(self._manager.report_data.remote(), timeout=self.args.cell_start_timeout)
            log_prompt_data(self.args, self.run.log, report)
        return starts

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
        return batches.store(self.args, batch)

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        return SlimeTargets.build_dp_schedule.get(), "global_batch_sizes"
