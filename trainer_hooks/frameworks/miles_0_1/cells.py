"""Trainer cells in place of the `RayTrainGroup` of Miles."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import Any, NamedTuple

import ray
from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.ray.rollout import train_data_conversion
from miles.ray.train import actor_factory
from miles.utils import object_store
from miles.utils.ft_utils.indep_dp import IndepDPInfo
from ray.actor import ActorHandle

from megatron_rollout.patches import patch
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathKind, first_line
from trainer_hooks.frameworks.actor_start import RayWithThreads
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.driver.updates import UpdatingCells
from trainer_hooks.frameworks.driver.weight_update import Assignment, Sender, Sent
from trainer_hooks.frameworks.launcher.framework_classes import derive_actor, tie_to_driver
from trainer_hooks.frameworks.miles_0_1 import store as miles_store
from trainer_hooks.frameworks.miles_0_1.actor import MilesRank
from trainer_hooks.frameworks.miles_0_1.manager import with_replaceable_engines
from trainer_hooks.frameworks.miles_0_1.targets import ManagerTargets
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.server_losses import NoLiveEngines
from trainer_hooks.frameworks.step_plan import whole_trainer
from trainer_hooks.frameworks.trainer_protocols import Batch, BuildDpSchedule, Placement

#: The fraction of its GPU that Miles reserves for a train actor.
_GPUS_PER_ACTOR = 0.4


class Engines(NamedTuple):
    """The engines of a weight update. Miles reads these fields by name."""

    rollout_engines: list[ActorHandle]
    rollout_engine_lock: object
    has_new_engines: bool
    engine_gpu_counts: list[int]
    engine_gpu_offsets: list[int]


class CellActor(MilesRank, MegatronTrainRayActor):
    """The train actor of a trainer cell."""


class RayWithActorClass(RayWithThreads):
    """Replaces `ray` where Miles creates its train actors, so that they are instances of `actor_class`."""

    def __init__(self, actor_class: type) -> None:
        self._actor_class = actor_class

    def remote(self, **options: object) -> Any:
        decorate = super().remote(**options)
        return lambda _: decorate(self._actor_class)


class MilesCells(UpdatingCells):
    """Replaces Miles' `RayTrainGroup`, the driver's handle on the train actors, with one such group per cell."""

    zeroes_bad_advantages = True

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        args.delay_split_train_data_by_dp = False  # Each rank receives only its own shard.
        args.use_fault_tolerance = False  # Cells have their own heartbeats, and the driver replaces the engines.
        options = self._options | {"indep_dp_info": IndepDPInfo.create_trivial()}
        role = options.pop("role")  # The other options are keywords of the actors' `init`.
        made[:] = actor_factory.allocate_gpus_for_actor(args, self.size, places, _GPUS_PER_ACTOR, None, role, index)
        return actor_factory.ray.get([actor.init.remote(args, role, **options) for actor in made])

    def fetch(self, rollout_data: Any) -> Batch:
        return object_store.get_instance().get(rollout_data["data_ref"]).value

    def store(self, batch: Batch) -> Batch:
        return miles_store.store(self.args, batch)

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        return train_data_conversion.build_dp_schedule, "num_rollouts"

    def set_rollout_manager(self, rollout_manager: ActorHandle) -> None:
        """Keep the manager in the driver. Ranks receive it with each update, so that replacements need no setup."""
        self._manager = rollout_manager
        config = whole_trainer(self.args, self.parallel_sizes)
        ray.get(rollout_manager.set_train_parallel_config.remote(config), timeout=self.timeouts.start_s)

    def _sender(self) -> Sender:
        return _MilesSender(self)


class _MilesSender(Sender):
    group_name = "miles"
    is_independent = False

    def __init__(self, owner: MilesCells) -> None:
        self._owner = owner
        self.can_retry = wants_megatron(owner.args)

    def send(self, version: int, assigned: Assignment, reconnect: bool) -> Sent:
        owner = self._owner

        def push(cell: Cell, actor: ActorHandle) -> ray.ObjectRef:
            servers = [server for server in assigned[cell] if server.handle is not None]
            gpus = [server.gpu_count for server in servers], [server.gpu_offset for server in servers]
            engines = Engines([server.handle for server in servers], None, reconnect, *gpus)
            return actor.push.remote(version, engines, owner._manager)

        return {}, owner.cells.by_cell(list(assigned), push, owner.timeouts.checkpoint_s)[1]

    def check_retry(self, cells: Iterable[Cell], error: Exception) -> None:
        if not wants_megatron(self._owner.args):
            raise NoLiveEngines(f"a weight update failed, and SGLang may hang in it: {first_line(error)}") from error
        # A rank's own error leaves its peers blocked, so every further attempt would cost another cell.
        raised = [cell.cause for cell in cells if cell.cause and cell.cause.kind is DeathKind.EXCEPTION]
        if not all(cause.diagnosis.needs_new_process for cause in raised) and not self._owner._pool.await_death():
            raise error


class AsyncGroup:
    """A train group with the coroutines that Miles' training scripts await. Each blocks the driver until it is done."""

    def __init__(self, cells: MilesCells, rollout_manager: ActorHandle) -> None:
        self.cells = cells
        self.args = cells.args
        self.rollout_manager = rollout_manager

    async def init(self) -> list[Any]:
        return self.cells.create()

    async def set_rollout_manager(self, rollout_manager: ActorHandle | None = None) -> None:
        self.rollout_manager = rollout_manager or self.rollout_manager
        self.cells.set_rollout_manager(self.rollout_manager)

    async def train(self, rollout_id: int, rollout_data: object, external_data: Any = None) -> list[ray.ObjectRef]:
        return self.cells.async_train(rollout_id, rollout_data, external_data)

    async def update_weights(self, rollout_id: int | None = None) -> None:
        self.cells.update_weights()

    async def save_model(self, rollout_id: int, force_sync: bool = False) -> None:
        self.cells.save_model(rollout_id, force_sync=force_sync)

    async def export_hf(self, rollout_id: int, path: str) -> None:
        self.cells.export_hf(rollout_id, path)

    async def onload(self) -> None:
        self.cells.onload()

    async def offload(self) -> None:
        self.cells.offload()

    async def clear_memory(self) -> None:
        self.cells.clear_memory()


def _allocate(
    args: Namespace,
    num_nodes: int,
    num_gpus_per_node: int,
    pg: Placement,
    rollout_manager: ActorHandle | None = None,
    **options: object,
) -> AsyncGroup:
    args = adapter().role_options(args, "critic") if options["role"] == "critic" else args
    return AsyncGroup(MilesCells(args, num_nodes, num_gpus_per_node, pg, **options), rollout_manager)


def use_trainer_cells(args: Namespace) -> None:
    """Make Miles train in cells, and prepare its rollout manager for them. Call this in the driver."""
    args.delay_split_train_data_by_dp = True  # Only the driver knows which cells are alive.
    patch(actor_factory, "ray", RayWithActorClass(CellActor), reason="Create the train actors as ranks of cells.")
    for derive in (miles_store.with_stored_samples, with_early_position, with_replaceable_engines):
        derive_actor(ManagerTargets.manager, derive)
    tie_to_driver(ManagerTargets.manager.get())
    ManagerTargets.allocate_train_group.replace(_allocate, reason="Train in independent cells.")
