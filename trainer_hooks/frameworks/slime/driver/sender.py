"""slime's part of a weight update in the driver: each cell sends to its own servers, or one writes to disk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray.actor_group import RayTrainGroup

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.driver.weight_update import Assignment, Sent, WeightUpdate
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineHandles
from trainer_hooks.frameworks.slime.servers.control import RolloutServer


class SlimeSender:
    """The `Sender` that uses slime's own updater. `groups` holds slime's train group for each cell."""

    def __init__(self, owner: UpdatingCells, groups: Mapping[int, RayTrainGroup]) -> None:
        self.owner = owner
        self.groups = groups

    def __call__(self, version: int, assigned: Assignment) -> Sent:
        owner = self.owner
        if owner.args.colocate:  # slime pauses only the servers on the sender's own GPUs.
            adopted = [server for servers in assigned.values() for server in servers if server.gpu_offset == owner.size]
            error = owner._pool.command(adopted, "pause_generation")
            if error := error or owner._pool.command(adopted, "flush_cache"):
                return {}, {cell.index: error for cell in assigned}

        def push(cell: Cell, actor: ActorHandle) -> ray.ObjectRef:
            handles, *columns = _columns(assigned[cell])
            return actor.push.remote(version, handles, *columns)

        return owner.cells.by_cell(list(assigned), push, owner.timeouts.checkpoint_s)


class DiskUpdate(WeightUpdate):
    """A weight update through the disk: one cell writes the weights for all servers, with slime's own train group."""

    _sender: SlimeSender

    def _send_to(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        group = self._sender.groups[cells[0].index]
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
