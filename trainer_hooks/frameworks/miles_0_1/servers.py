"""Megatron rollout servers for Miles, whose `RolloutManager` starts an actor for each engine."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from typing import Any

import httpx
from miles.backends.sglang_utils import sglang_engine
from miles.backends.sglang_utils.sglang_engine import SGLangEngine

from megatron_rollout.patches import Original, patch, wrapper_of
from trainer_hooks.frameworks.actor_start import use_engine_spares
from trainer_hooks.frameworks.admin_token import send_admin_token, with_admin_token
from trainer_hooks.frameworks.auth import authorize_rollout_functions
from trainer_hooks.frameworks.launcher.framework_classes import derive_actor
from trainer_hooks.frameworks.miles_0_1.manager import with_watch
from trainer_hooks.frameworks.miles_0_1.targets import ManagerTargets
from trainer_hooks.frameworks.server_protocols import RolloutManager
from trainer_hooks.frameworks.servers.actors import probe_generation
from trainer_hooks.frameworks.servers.process import (
    Server,
    ServerActor,
    start_server,
    use_our_server,
)
from trainer_hooks.frameworks.servers.router_fields import check_router
from trainer_hooks.frameworks.trainer_protocols import Placement


class MilesServerActor(ServerActor, SGLangEngine):
    """Miles' engine actor, which starts a Megatron server instead of SGLang."""

    def init(self, *given: object, **named: object) -> Any:
        use_our_server(self.args, self._start)
        send_admin_token(self)
        return super().init(*given, **named)

    def _start(self, options: sglang_engine.ServerArgs) -> Server:
        gpus = self.num_gpus_per_engine or self.args.rollout_num_gpus_per_engine
        options.tp_size = gpus // options.pp_size  # Miles sets TP to the GPU count even with several stages.
        return start_server(self.args, options)


def prepare_manager(args: Namespace) -> None:
    """Patch the rollout manager's process before it starts its engines."""
    engine_class = with_admin_token(MilesServerActor)
    ManagerTargets.engine_class.replace(engine_class, reason="Start Megatron servers.")
    _replace_proxies(args)
    use_engine_spares(ManagerTargets.engine_class.module, args)
    authorize_rollout_functions(args)

    @wrapper_of(httpx.AsyncClient, "send")
    async def send(original: Original, client: httpx.AsyncClient, request: httpx.Request, **options: object) -> Any:
        """Let an abort on a dead server succeed, because Miles would end the run."""
        try:
            return await original(client, request, **options)
        except httpx.ConnectError:
            if request.url.path != "/abort_request":
                raise
            return httpx.Response(200, json={}, request=request)


def _replace_proxies(args: Namespace) -> None:
    starter = "miles.ray.rollout.router_manager"
    if args.use_miles_router:
        from trainer_hooks.frameworks.miles_0_1.router import run_router

        patch(starter, "run_miles_router", run_router, reason="Miles' router tries the other servers if one has died.")
    if args.use_session_server:
        from trainer_hooks.frameworks.miles_0_1.sessions import run_session_server

        patch(starter, "run_session_server", run_session_server, reason="Miles' session server repeats a failed turn.")


def stop_dead_engines(manager: RolloutManager) -> None:
    """Run the health checks now, so that a server that died during training is replaced before the weight update."""
    manager.health_monitoring_pause()
    probe_generation(manager._health_monitors)


def _with_megatron_servers(base: type) -> type:
    class Manager(with_admin_token(with_watch(base))):  # type: ignore[misc]
        def __init__(self, args: Namespace, pg: Placement) -> None:
            prepare_manager(args)
            super().__init__(args, pg)
            if self.servers:
                check_router(args, next(iter(self.servers.values())))

        async def recover_updatable_engines(self) -> Any:
            await asyncio.to_thread(stop_dead_engines, self)
            return await super().recover_updatable_engines()

    return Manager


def use_servers() -> None:
    """Make the rollout manager that this driver creates start Megatron servers."""
    derive_actor(ManagerTargets.manager, _with_megatron_servers)
