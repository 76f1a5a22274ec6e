"""Inference controllers that check the servers, also around each weight update. Miles imports them by name."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
from miles.ray import placement_group
from miles.ray.rollout.inference_controller import InferenceController

from trainer_hooks.frameworks.server_losses import NoLiveEngines
from trainer_hooks.frameworks.servers.pinger import Pinger
from trainer_hooks.frameworks.servers.process import check_backend, listens, one_ends, refuses
from trainer_hooks.frameworks.servers.router_fields import check_router
from trainer_hooks.frameworks.servers.states import Silence

logger = logging.getLogger(__name__)

#: What is known about each server, by its ID and incarnation.
type _Watched = dict[tuple[str, str], tuple[Pinger, Silence]]

#: Seconds between two health checks of the servers.
_WATCH_S = 1.0
#: Seconds that Miles itself waits for its servers.
_RESTART_S = 3600.0


class CheckingController(InferenceController):
    """Verifies that the engines are Megatron servers. Miles 0.2.0 and later use only this check."""

    _backend_checked = False

    async def start_update_weights(self, *given: Any, **named: Any) -> Any:
        """Start a weight update. Raise RuntimeError if the engines are not Megatron rollout servers."""
        engines = await super().start_update_weights(*given, **named)
        try:
            for client in () if self._backend_checked else engines.rollout_engines:
                await asyncio.to_thread(check_backend, client.server_url, client.api_key, self.args)
        except Exception:  # Miles needs the update lock to shut down.
            await self._give_up()
            raise
        self._backend_checked = True
        return engines

    async def _give_up(self) -> None:
        await self.abort_update_weights()


class WatchingController(InferenceController):
    """Stops servers that have exited or are unresponsive, and continues without them.

    Miles' own health check is optional.
    """

    _watcher: asyncio.Task[None] | None = None

    async def init(self) -> None:
        await super().init()
        self._watcher = asyncio.create_task(self._watch())

    async def dispose(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
        await super().dispose()

    async def wait_expected_num_cells(self, **options: object) -> None:
        """Wait for the expected number of servers, but only at startup. Later, the run continues with the survivors."""
        if not await self.is_initialized():
            await super().wait_expected_num_cells(**options)

    async def _watch(self) -> None:
        watched: _Watched = {}
        while True:
            await asyncio.sleep(_WATCH_S)
            try:
                await self._stop_unresponsive(watched)
            except Exception:
                logger.exception("A health check of the rollout servers failed and will be repeated")

    async def _stop_unresponsive(self, watched: _Watched) -> None:
        cells = {(cell_id, cell.meta.workers_hash): cell for cell_id, cell in self._cells().items()}
        for key in watched.keys() - cells.keys():
            del watched[key]
        closed = await asyncio.gather(*(asyncio.to_thread(refuses, cell.server_url) for cell in cells.values()))
        dead = {}
        for (key, cell), has_exited in zip(cells.items(), closed, strict=True):
            if key not in watched:
                watched[key] = Pinger(cell.server_url, self.args), Silence()
            pinger, silence = watched[key]
            cause = silence.check(pinger.owes_reply(), time.monotonic(), self.args.rollout_silence_timeout)
            if has_exited or cause:
                logger.warning("The rollout server at %s is out of service: %s", cell.server_url, cause or "it exited")
                dead[key[0]] = cell
        await self._stop(dead)

    def _cells(self) -> dict[str, Any]:
        """Return Miles' cells whose servers have started, by id."""
        return {
            cell_id: cell
            for server in self.servers.values()
            for cell_id, cell in server.server_cells.items()
            if cell.is_pending_weights_or_serving
        }

    async def _stop(self, cells: dict[str, Any]) -> None:
        """Stop these incarnations of Miles' server cells.

        A newer incarnation, which Miles may have started, is left running.
        """
        if not cells:
            return
        incarnations = {cell_id: cell.meta.workers_hash for cell_id, cell in cells.items()}
        await self._engine_provider.stop_cells(cell_ids=list(cells), expected_workers_hashes=incarnations)
        for cell_id in cells:
            await self._reconcile(cell_id, None)


class Controller(CheckingController, WatchingController):
    """A controller that also removes dead servers before each call to all servers, as Miles fails on an unresponsive one."""

    _router_checked = False

    async def start_update_weights(self, model_id: str | None = None) -> Any:
        """Drop dead servers and start a weight update. Raise RuntimeError if none is left or will restart."""
        await self._remove_dead()
        return await super().start_update_weights(model_id)

    async def _give_up(self) -> None:
        await self.abort_update_weights({})

    async def end_update_weights(self, snapshot_cell_id_to_hashes: dict[str, str]) -> None:
        """End a weight update. If a server died during it, make Miles retry, as the others may have incomplete weights."""
        died, _ = await self._dead()
        await super().end_update_weights({} if died else snapshot_cell_id_to_hashes)
        if died:
            raise placement_group._RetryableWeightUpdateError(f"{', '.join(died)} died while the servers got weights")
        if not self._router_checked:  # Servers register with the router after their first update.
            self._router_checked = True
            await asyncio.to_thread(check_router, self.args, next(iter(self.servers.values())))

    async def offload(self, tags: list[str] | None = None) -> None:
        await self._call_survivors(super().offload, tags)

    async def onload_weights(self) -> None:
        await self._call_survivors(super().onload_weights)

    async def onload_kv(self) -> None:
        await self._call_survivors(super().onload_kv)

    async def _call_survivors(self, call: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Make a call to all servers, and repeat it without those that die during it."""
        await self._remove_dead()
        try:
            await call(*arguments)
        except (httpx.HTTPError, TimeoutError):
            if not await one_ends([cell.server_url for cell in self._cells().values()]):
                raise
            await self._call_survivors(call, *arguments)

    async def _dead(self) -> tuple[dict[str, Any], bool]:
        """Return the cells whose servers have exited, and whether any server is still alive."""
        cells = self._cells()
        alive = await asyncio.gather(*(listens(cell.server_url) for cell in cells.values()))
        return {cell_id: cells[cell_id] for cell_id, lives in zip(cells, alive, strict=True) if not lives}, any(alive)

    async def _remove_dead(self) -> None:
        dead, any_alive = await self._dead()
        await self._stop(dead)
        if "rollout" in self.args.ft_components:
            await self._await_any_server()
        elif (dead and not any_alive) or self._has_lost_all():
            raise NoLiveEngines("all rollout servers have died; with --use-fault-tolerance Miles starts new ones")

    def _has_lost_all(self) -> bool:
        return bool(self.servers) and not any(server.server_cells for server in self.servers.values())

    async def _await_any_server(self) -> None:
        """If all servers are dead, wait until Miles has begun to restart one.

        The rest may never return if their node is lost.
        """
        deadline = time.monotonic() + _RESTART_S
        while self._has_lost_all():
            if time.monotonic() > deadline:
                raise NoLiveEngines(f"all rollout servers have died, and none restarted within {_RESTART_S:g} s")
            await asyncio.sleep(1.0)
