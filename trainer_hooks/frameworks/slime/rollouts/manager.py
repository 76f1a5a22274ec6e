"""slime's rollout manager for trainer cells, whose servers are supervised and whose requests survive them."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Sequence
from functools import partial
from typing import Any

from slime.utils.http_utils import get

from megatron_rollout.patches import Original, patch
from trainer_hooks.frameworks.driver.actor_start import use_engine_spares
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.rollouts.prompt_data import DataReport, PromptCheck
from trainer_hooks.frameworks.slime.rollouts.batches import unsplit
from trainer_hooks.frameworks.slime.rollouts.known_experts import drop_known_experts
from trainer_hooks.frameworks.slime.rollouts.request_migration import RequestMigration
from trainer_hooks.frameworks.slime.servers.manager import SupervisingManager
from trainer_hooks.frameworks.slime.servers.service import ServerService
from trainer_hooks.frameworks.slime.targets import SlimeTargets


class CellManager(SupervisingManager):
    """A mixin for slime's rollout manager. It owns the servers, and stores its batches unsplit."""

    batch_builder: object
    data_source: Any

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        migration = RequestMigration(args)
        migrates = wants_megatron(args) and not args.rollout_external
        if migrates:
            drop_known_experts(args)
            migration.install()
        use_engine_spares(SlimeTargets.start_engines.module, args)
        self._prompts = PromptCheck(args)
        with self._prompts.reading():
            super().__init__(args, *more, **named)
        self._prompts.compare(self.data_source)
        _stop_aborting_dead_servers(self._service)
        if migrates:
            migration.keep_saving(self._service.stopped)
            self._service.on_leave = migration.rescue
            self._service.on_join = migration.rebalance
        reason = "The driver splits batches among the live cells."
        patch(self.batch_builder, "split_by_dp", lambda batch: unsplit(self.args, batch), reason=reason)
        SlimeTargets.live_servers.replace(_listed_servers, reason="The supervisor alone edits the router's list.")
        SlimeTargets.asks_for_versions.replace(lambda args: False, reason="A dead server would fail the rollout.")

    def _get_rollout_data(self, rollout_id: int) -> Sequence[Any]:
        if "fully_async" in self.args.rollout_function_path:  # slime's metrics of staleness need this.
            self.weight_version = self._service.version or None
        return super()._get_rollout_data(rollout_id)

    def load(self, rollout_id: int | None = None) -> None:
        self._prompts.load(self.data_source, partial(super().load, rollout_id))  # type: ignore[misc]

    def report_data(self) -> DataReport:
        return self._prompts.identity, self._prompts.change

    def save(self, rollout_id: int) -> None:
        """Do not wait for the running requests, as slime would. The position was saved when the rollout ended."""
        self.data_source.save(rollout_id)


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


async def _listed_servers(router_url: str, *, timeout: float) -> list[dict[str, Any]]:
    """Return the router's servers without slime's probe, which would wait ten minutes for an unreachable one."""
    workers: list[dict[str, Any]] = (await get(f"{router_url}/workers", timeout=timeout))["workers"]
    return workers
