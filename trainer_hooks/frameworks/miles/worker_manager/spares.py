"""Warm spares for the development version of Miles, whose worker manager starts all train actors and servers."""

from __future__ import annotations

import shlex
from argparse import Namespace
from typing import Any

from miles.utils.workers import process_utils, ray_worker_manager
from miles.utils.workers.command_actor import CommandActor

from megatron_rollout.patches import Original, patch, require, wrapper_of
from trainer_hooks.frameworks.actor_start import RayWithSpares
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.servers.port_claims import claim_free_port
from trainer_hooks.frameworks.servers.process import StandbyServer

_REASON = "Dead workers are replaced by warm spares."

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
            lambda start: CommandActor._get_free_port_block(start_port=start, count=count), start_port, count
        )


class ServerCommandActor(ClaimingCommandActor):
    """Runs the command of a Megatron server. The constructor's arguments are those of `StandbyServer`."""

    def __init__(self, args: Namespace, ranks: int) -> None:
        super().__init__()

    @staticmethod
    def stand_by(args: Namespace, ranks: int) -> None:
        standby = StandbyServer(args, ranks, start_new_session=True)  # Miles stops a server by its process group.

        @wrapper_of(process_utils, "launch_bound_subprocess", params=("argv", "envs"))
        def launch_warm(original: Original, argv: list[str], *, envs: dict[str, str]) -> Any:
            """Replace a dead rollout server by a warm spare."""
            return standby.process if not envs and standby.become(shlex.split(argv[-1])) else original(argv, envs=envs)


def install_spares(args: Namespace) -> None:
    """Give warm spares to the cells and servers that the run replaces. Call this in the worker manager."""
    if args.no_warm_spares:
        return
    server = type("CommandActor", (ServerCommandActor, ray_worker_manager.CommandActor), {})
    cell_sizes: dict[type, int] = {server: 1}

    @wrapper_of(ray_worker_manager._BaseActorManager, "_create_actor", params=("actor_class",))
    def create_with_spares(original: Original, worker: Any, actor_class: type, **arguments: object) -> Any:
        """Replace dead workers by warm spares."""
        scheduling = worker.spec.scheduling
        if issubclass(actor_class, CommandActor) and scheduling.pg_name is not None and _replaces_servers(args):
            return original(worker, server, args=args, ranks=scheduling.num_gpu_slots_per_worker)
        if hasattr(actor_class, "train_cell") and _replaces_cells(args):
            cell_sizes[actor_class] = scheduling.num_workers_per_cell
        return original(worker, actor_class, **arguments)

    with_spares = RayWithSpares(lambda cls: cell_sizes.get(cls, 0))
    patch(ray_worker_manager, "ray", with_spares, reason=_REASON)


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
        patch(ray_worker_manager, "RayWorkerManager", SparesWorkerManager, reason=_REASON)
