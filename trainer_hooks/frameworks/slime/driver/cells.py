"""The driver side of trainer cells in slime: starting its actors, building micro-batches and sending weights."""

from __future__ import annotations

import copy
import functools
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray import actor_group

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.frameworks.rank.train_actor import cell_actor
from trainer_hooks.frameworks.rollouts.prompt_data import log_prompt_data
from trainer_hooks.frameworks.seam.protocols import Batch, BuildDpSchedule, Placement
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.driver.weight_update import Assignment, Sent, WeightUpdate
from trainer_hooks.frameworks.slime.rank.actor import SlimeRank
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineHandles
from trainer_hooks.frameworks.slime.rollouts import batches
from trainer_hooks.frameworks.slime.servers.control import RolloutServer
from trainer_hooks.frameworks.slime.targets import SlimeTargets


class SlimeCells(UpdatingCells):
    """Replaces slime's `RayTrainGroup`."""

    def __init__(self, args: Namespace, *arguments: Any, actor_cls: type | None = None, **options: Any) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        super().__init__(copy.copy(args), *arguments, **options)
        self.actor_class = cell_actor(SlimeRank, actor_cls or MegatronTrainRayActor)
        self.groups: dict[int, actor_group.RayTrainGroup] = {}
        if args.update_weight_transport == "disk":
            self._create_update = functools.partial(DiskUpdate, self.groups)

    def create(self, rollout_manager: ActorHandle | None = None) -> list[int]:
        starts = super().create(rollout_manager)
        if self.role == "actor" and Settings(self.args).prompt_data:
            report = ray.get(self._manager.report_data.remote(), timeout=self.args.cell_start_timeout)
            log_prompt_data(self.args, self.run.log, report)
        return starts

    def _send(self, version: int, assigned: Assignment) -> Sent:
        if self.args.colocate:  # slime pauses only the servers on the sender's own GPUs.
            adopted = [server for servers in assigned.values() for server in servers if server.gpu_offset == self.size]
            if error := self._pool.command(adopted, "pause_generation") or self._pool.command(adopted, "flush_cache"):
                return {}, {cell.index: error for cell in assigned}

        def push(cell: Cell, actor: ActorHandle) -> ray.ObjectRef:
            return actor.push.remote(version, *_columns(assigned[cell]))

        return self.cells.by_cell(list(assigned), push, self.timeouts.checkpoint_s)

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


class DiskUpdate(WeightUpdate):
    """A weight update through the disk: one cell writes the weights for all servers, with slime's own train group."""

    def __init__(self, groups: Mapping[int, actor_group.RayTrainGroup], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._groups = groups

    def _send_to(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        group = self._groups[cells[0].index]
        group._disk_weight_version = self.version
        # slime would ask the rollout manager, which lists dead servers too and does not answer during a rollout.
        handles, *columns = _columns([server for server in servers if server.handle is not None])
        try:
            group.set_rollout_manager(EngineHandles((handles, None, len(handles), *columns)))
            ray.get([actor.set_weight_version.remote(self.version) for actor in cells[0].actors])
            group.update_weights()
        except (ray.exceptions.RayActorError, ray.exceptions.RayTaskError) as error:
            self._cells.died(cells[0])
            return error
        except ray.exceptions.GetTimeoutError as error:  # A server that hangs in the update answers no other call.
            self._pool.call(self._pool.engines(), lambda server: server.get_url.remote(), self._args.cross_cell_timeout)
            return error
        return None


def _columns(servers: Sequence[RolloutServer]) -> list[list[Any]]:
    names = "handle", "gpu_count", "gpu_offset", "parallel_config"
    return [[getattr(server, name) for server in servers] for name in names]
