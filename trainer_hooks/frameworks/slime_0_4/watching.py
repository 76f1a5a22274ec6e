"""The server supervisor in slime's rollout manager, with or without trainer cells.

slime disables its router's health checks, and its own check is optional and runs only during generation.
"""

from __future__ import annotations

import asyncio
from argparse import Namespace

from megatron_rollout.patches import Original
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.frameworks.actor_start import use_engine_spares
from trainer_hooks.frameworks.servers.manager import WatchingManager, with_mixin
from trainer_hooks.frameworks.servers.service import ServerService
from trainer_hooks.frameworks.servers.states import EXIT_S
from trainer_hooks.frameworks.slime_0_4.targets import SlimeTargets


def with_watch(manager: type) -> type:
    """Derive a class from slime's rollout manager that takes dead servers out of service within seconds."""
    return with_mixin(_SlimeWatchingManager, manager)


class WatchingOwner(WatchingManager):
    """A mixin for the actor that owns slime's servers. Without trainer cells, slime restarts them at a weight update."""

    def recover_updatable_engines(self) -> object:
        self._service.check()  # A server may have died since the last round.
        return super().recover_updatable_engines()  # type: ignore[misc]

    def await_dead_engine(self) -> bool:
        """After a failed weight update, wait briefly and return whether slime has a server to restart."""
        return wait_until(lambda: not all(server.handle for server in self._service.roster()), EXIT_S, 0.25)


class _SlimeWatchingManager(WatchingOwner):
    rollout_id: int

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        use_engine_spares(SlimeTargets.start_engines.module, args)
        super().__init__(args, *more, **named)
        _stop_aborting_dead_servers(self._service)

    def await_dead_engine(self) -> bool:
        return super().await_dead_engine() and self.rollout_id != -1  # It restarts none before the first rollout.


def _stop_aborting_dead_servers(service: ServerService) -> None:
    @SlimeTargets.abort_server.wrapper()
    async def abort_while_alive(original: Original, url: str, *args: object, **kwargs: object) -> None:
        """Stop when the server is dead. slime would retry /abort_request for a minute."""
        task = asyncio.ensure_future(original(url, *args, **kwargs))
        while not task.done():
            await asyncio.wait([task], timeout=1.0)
            if url in service.dead_urls:
                task.cancel()
                return
        task.result()
