"""Trainer cells in place of the `RayTrainGroup` of Miles v0.1.0 and miles-rl. This is the part that both share."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import Any, NamedTuple

import ray
from miles.ray import placement_group
from ray.actor import ActorHandle

from megatron_rollout.patches import patch
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathKind, first_line
from trainer_hooks.frameworks.actor_start import RayWithThreads, require_rendezvous_port
from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.checkpoints.roles import miles_critic_options
from trainer_hooks.frameworks.driver.updates import UpdatingCells
from trainer_hooks.frameworks.driver.weight_update import Assignment, Sender, Sent
from trainer_hooks.frameworks.launcher.launch import derive_actor, tie_to_driver
from trainer_hooks.frameworks.miles.rollout_manager.manager import with_replaceable_engines
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.server_losses import NoLiveEngines
from trainer_hooks.frameworks.step_plan import whole_trainer
from trainer_hooks.frameworks.trainer_protocols import Placement


class Engines(NamedTuple):
    """The engines of a weight update. Miles v0.1.0 reads these fields by name, and miles-rl by position."""

    rollout_engines: list[ActorHandle]
    rollout_engine_lock: object
    has_new_engines: bool
    engine_gpu_counts: list[int]
    engine_gpu_offsets: list[int]


class RayWithActorClass(RayWithThreads):
    """Replaces `ray` where Miles creates its train actors, so that they are instances of `actor_class`."""

    def __init__(self, actor_class: type) -> None:
        self._actor_class = actor_class

    def remote(self, **options: object) -> Any:
        decorate = super().remote(**options)
        return lambda _: decorate(self._actor_class)


class ManagedCells(UpdatingCells):
    """Trainer cells that get their batches and engines from a `RolloutManager`."""

    def set_rollout_manager(self, rollout_manager: ActorHandle) -> None:
        """Keep the manager in the driver. Ranks receive it with each update, so that replacements need no setup."""
        self._manager = rollout_manager
        config = whole_trainer(self.args, self._config)
        ray.get(rollout_manager.set_train_parallel_config.remote(config), timeout=self.timeouts.start_s)

    def _sender(self) -> Sender:
        return _MilesSender(self)


class _MilesSender(Sender):
    group_name = "miles"
    is_independent = False

    def __init__(self, owner: ManagedCells) -> None:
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

    def __init__(self, cells: ManagedCells, rollout_manager: ActorHandle) -> None:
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


def use_group(cells: type[ManagedCells], group_class: type[AsyncGroup] = AsyncGroup) -> None:
    """Make Miles' `create_training_models` create `cells`, and prepare its rollout manager for them."""

    def allocate(
        args: Namespace,
        num_nodes: int,
        num_gpus_per_node: int,
        pg: Placement,
        rollout_manager: ActorHandle | None = None,
        **options: object,
    ) -> AsyncGroup:
        args = miles_critic_options(args) if options["role"] == "critic" else args
        group = cells(args, num_nodes, num_gpus_per_node, pg, num_gpus_per_actor=0.4, **options)
        return group_class(group, rollout_manager)

    require_rendezvous_port("miles")
    for derive in (with_early_position, with_replaceable_engines):
        derive_actor("miles.ray.placement_group", "RolloutManager", derive)
    tie_to_driver(placement_group.RolloutManager)
    patch(
        placement_group,
        "allocate_train_group",
        allocate,
        reason="Train in independent cells.",
        params=("args", "num_nodes", "num_gpus_per_node", "pg"),
    )
