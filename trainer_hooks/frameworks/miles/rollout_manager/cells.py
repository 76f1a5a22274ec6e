"""Trainer cells in place of the `RayTrainGroup` of Miles v0.1.0 and miles-rl. This is the part that both share."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from typing import Any, NamedTuple

import ray
from miles.ray import placement_group
from miles.ray.utils import Lock
from ray.actor import ActorHandle

from megatron_rollout.patches import patch, require
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.hardware import _start_near_driver
from trainer_hooks.cells.supervision.health import DeathKind, first_line
from trainer_hooks.cells.supervision.restarts import _is_gpu_fault
from trainer_hooks.frameworks.actor_start import RayWithThreads
from trainer_hooks.frameworks.args import wants_megatron
from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.checkpoints.restart import NoLiveEngines
from trainer_hooks.frameworks.checkpoints.resume import miles_critic_options
from trainer_hooks.frameworks.launch import derive_actor, tie_to_driver
from trainer_hooks.frameworks.miles.rollout_manager.manager import with_replaceable_engines
from trainer_hooks.frameworks.servers.control import RolloutServer
from trainer_hooks.frameworks.servers.updates import LEAVE_BROADCAST_S, UpdatingCells
from trainer_hooks.frameworks.trainer_protocols import Placement


class Engines(NamedTuple):
    """The engines of a weight update. Miles v0.1.0 reads these fields by name, and miles-rl by position."""

    rollout_engines: list[ActorHandle]
    rollout_engine_lock: ActorHandle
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

    _lock: ActorHandle | None = None
    #: Which cell incarnation sent to which engines in the last update.
    _connected: object = None

    def set_rollout_manager(self, rollout_manager: ActorHandle) -> None:
        """Keep the manager in the driver. Ranks receive it with each update, so that replacements need no setup."""
        self._manager = rollout_manager
        self._version = max(self._version, self.run.history.version)
        ray.get(rollout_manager.set_train_parallel_config.remote(self._config), timeout=self.timeouts.start_s)
        self.run.engines = lambda: [engine.handle for engine in self._pool.engines()]

    def _repair(self, paused: bool) -> None:
        """Miles' colocated updater cannot leave out a server that is on the sender's own GPUs."""
        colocated = self.args.colocate
        while True:
            self._pool.repair(self.next_rollout, paused, wait_for_all=colocated)
            if colocated and self._pool.given_up:
                raise NoLiveEngines(f"colocated rollout servers have used up their restarts: {self._pool.given_up}")
            self._servers = [server for server in self._pool.engines() if server.handle is not None]
            if not self._pool.has_lost_a_server():
                return

    def _try_update(self, cells: Sequence[Cell]) -> Exception | None:
        """Send the weights from the first live cell or, if colocated, from each cell to the servers on its GPUs."""
        return self._push(cells if self.args.colocate else cells[:1], self._servers) or self._resume(self._servers)

    def _send_alone(self, sender: Cell, server: RolloutServer) -> Exception | None:
        own = [one for one in self._servers if self._offset(sender.index, one.gpu_count, one.gpu_offset) < self.size]
        return self._push([sender], own if server in own else [*own, server])

    def _push(self, cells: Sequence[Cell], engines: Sequence[RolloutServer]) -> Exception | None:
        """Try once to update these live engines, and leave them paused. Return the first error."""
        handles = [engine.handle for engine in engines]
        counts = [engine.gpu_count for engine in engines]
        offsets = [engine.gpu_offset for engine in engines]
        pairs = self._pairs([cell.index for cell in cells], counts, offsets)
        plan = [(cell.index, cell.incarnation, [handles[i] for i in pairs[cell.index]]) for cell in cells]
        if reconnect := plan != self._connected:
            if self._connected is not None:
                self._disconnect([server.handle for server in self._servers])
            self._connected = plan
            # A dead cell may still hold the previous lock.
            self._lock = _start_near_driver(Lock, self.timeouts.start_s)

        def push(cell: Cell, actor: ActorHandle) -> ray.ObjectRef:
            mine = pairs[cell.index]
            places = [self._offset(cell.index, counts[i], offsets[i]) for i in mine]
            part = Engines([handles[i] for i in mine], self._lock, reconnect, [counts[i] for i in mine], places)
            return actor.push.remote(self._version, part, self._manager)

        _, failed = self.cells.by_cell(cells, push, self.timeouts.checkpoint_s)
        self._failing = {cell: [engines[i] for i in pairs[cell.index]] for cell in cells if cell.index in failed}
        if not failed:
            numbers = {cell: [engines[i].number for i in own] for cell, own in pairs.items()}
            self.run.log_refits(self._version + 1, numbers)
            return None
        self._connected = ()
        error = next(iter(failed.values()))
        if not wants_megatron(self.args):
            raise NoLiveEngines(f"a weight update failed, and SGLang may hang in it: {first_line(error)}") from error
        # A rank's own error leaves its peers blocked, so every further try would cost another cell.
        raised = [cell.cause.detail for cell in cells if cell.cause and cell.cause.kind is DeathKind.EXCEPTION]
        if not all(map(_is_gpu_fault, raised)) and not self._pool.await_death():
            raise error
        return error

    def _disconnect(self, engines: Sequence[ActorHandle]) -> None:
        """Destroy the broadcast groups at both ends. Every cell uses the same group names."""
        stages = range(self.args.pipeline_model_parallel_size)
        names = ["miles"] if self.args.colocate else [f"miles-pp_{stage}" for stage in stages]
        calls = [actor.leave_engines.remote() for cell in self.cells.live for actor in cell.actors]
        calls += [engine.destroy_weights_update_group.remote(name) for engine in engines for name in names]
        limit = self.args.cross_cell_timeout + LEAVE_BROADCAST_S
        _, hanging = ray.wait(calls, num_returns=len(calls), timeout=limit)
        if hanging:
            raise NoLiveEngines(
                f"{len(hanging)} ranks or engines did not leave their broadcast group within {limit:g} s"
            )


class AsyncGroup:
    """The coroutines that Miles' training scripts await. Each blocks the driver until its work is done."""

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

    require(
        "miles.ray.train_actor.TrainRayActor",
        "_get_current_node_ip_and_free_port",
        params=("start_port",),
        reason="Each cell reserves its rendezvous port.",
    )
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
