"""Warm spares for the development version of Miles, whose worker manager starts all train actors and servers."""

from __future__ import annotations

import shlex
from argparse import Namespace
from typing import Any

from miles.utils.workers import process_utils, ray_worker_manager
from miles.utils.workers.command_actor import CommandActor

from megatron_rollout.patches import patch, require
from trainer_hooks.frameworks.actor_start import RayWithSpares
from trainer_hooks.frameworks.launcher.args import wants_megatron
from trainer_hooks.frameworks.servers.port_claims import claim_free_port
from trainer_hooks.frameworks.servers.process import StandbyServer

require(
    CommandActor,
    "_get_free_port_block",
    params=("start_port", "count"),
    reason="Servers claim their ports, so that no other job on the node chooses them.",
)


class ClaimingCommandActor(CommandActor):
    """Claims the ports that it finds for its command, so that no other job on the node chooses them."""

    @staticmethod
    def _get_free_port_block(*, start_port: int, count: int) -> int:
        return claim_free_port(
            lambda start: CommandActor._get_free_port_block(start_port=start, count=count), start_port
        )


class ServerCommandActor(ClaimingCommandActor):
    """Runs the command of a Megatron server. The constructor's arguments are those of `StandbyServer`."""

    def __init__(self, args: Namespace, ranks: int) -> None:
        super().__init__()

    @staticmethod
    def stand_by(args: Namespace, ranks: int) -> None:
        standby = StandbyServer(args, ranks, start_new_session=True)  # Miles stops a server by its process group.

        def launch_warm(argv: list[str], *, envs: dict[str, str]) -> Any:
            return standby.process if not envs and standby.become(shlex.split(argv[-1])) else launch(argv, envs=envs)

        launch = patch(
            process_utils,
            "launch_bound_subprocess",
            launch_warm,
            params=("argv", "envs"),
            reason="Dead rollout servers are replaced by warm spares.",
        )


def install_spares(args: Namespace) -> None:
    """Give warm spares to the cells and servers that the run replaces. Call this in the worker manager."""
    if args.no_warm_spares:
        return
    server = type("CommandActor", (ServerCommandActor, ray_worker_manager.CommandActor), {})
    cell_sizes: dict[type, int] = {server: 1}

    def create_with_spares(worker: Any, actor_class: type, **arguments: object) -> Any:
        scheduling = worker.spec.scheduling
        if issubclass(actor_class, CommandActor) and scheduling.pg_name is not None and _replaces_servers(args):
            return create(worker, server, args=args, ranks=scheduling.num_gpu_slots_per_worker)
        if hasattr(actor_class, "train_cell") and _replaces_cells(args):
            cell_sizes[actor_class] = scheduling.num_workers_per_cell
        return create(worker, actor_class, **arguments)

    create = patch(
        ray_worker_manager._BaseActorManager,
        "_create_actor",
        create_with_spares,
        params=("actor_class",),
        reason="Dead workers are replaced by warm spares.",
    )
    with_spares = RayWithSpares(lambda cls: cell_sizes.get(cls, 0))
    patch(ray_worker_manager, "ray", with_spares, reason="Dead workers are replaced by warm spares.")


class SparesWorkerManager(ray_worker_manager.RayWorkerManager):
    """The worker manager of a run without trainer cells."""

    async def init(self, args: Namespace, *given: object, **named: object) -> None:
        install_spares(args)
        await super().init(args, *given, **named)


def _replaces_servers(args: Namespace) -> bool:
    return bool(wants_megatron(args) and (args.use_fault_tolerance or args.num_trainer_cells))


def _replaces_cells(args: Namespace) -> bool:
    return bool((args.num_trainer_cells or 0) > 1 and args.max_cell_restarts > 0)


def use_spares(args: Namespace) -> None:
    """Make a run without trainer cells call `install_spares`. Call this in the driver."""
    if not args.num_trainer_cells:
        patch(
            ray_worker_manager,
            "RayWorkerManager",
            SparesWorkerManager,
            reason="Dead workers are replaced by warm spares.",
        )
