"""Miles' weight updates skip dead rollout servers, and are retried when one dies."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import httpx
import pytest

from trainer_hooks.frameworks.server_losses import NoLiveEngines

pytestmark = pytest.mark.only("miles")


@pytest.fixture
def server() -> Iterator[Any]:
    """Provide a fake server that reports `backend` as its backend."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"backend": made.backend}).encode())

    made: Any = HTTPServer(("127.0.0.1", 0), Handler)
    made.backend = "megatron"
    threading.Thread(target=made.serve_forever, daemon=True).start()
    yield made
    made.shutdown()
    made.server_close()


class Servers:
    """Fake Miles servers at `urls`, with their controller. `happened` records what was done to them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, urls: list[str], *ft_components: str) -> None:
        from miles.ray.rollout.inference_controller import InferenceController

        from trainer_hooks.frameworks.miles.worker_manager.controller import Controller

        self.happened: list[str] = []
        self.cells: dict[str, Any] = {
            str(i): SimpleNamespace(
                server_url=url, api_key=None, is_pending_weights_or_serving=True, meta=SimpleNamespace(workers_hash="")
            )
            for i, url in enumerate(urls)
        }

        async def start(_: Any, model_id: str | None) -> Any:
            return SimpleNamespace(rollout_engines=list(self.cells.values()))

        async def end(_: Any, ready: dict[str, str]) -> None:
            self.happened += [f"{cell} ready" for cell in ready]

        async def offload(_: Any, tags: list[str] | None) -> None:
            self.happened += [f"{cell} offloaded" for cell in self.cells]

        async def abort(_: Any, cells: dict[str, str]) -> None:
            self.happened.append("aborted")

        replaced = dict(
            abort_update_weights=abort,
            start_update_weights=start,
            end_update_weights=end,
            offload=offload,
        )
        for name, function in replaced.items():
            monkeypatch.setattr(InferenceController, name, function)
        probe = "trainer_hooks.frameworks.miles.worker_manager.controller.check_router"
        monkeypatch.setattr(probe, lambda args, model: self.happened.append("router probed"))
        args, provider = SimpleNamespace(ft_components=ft_components), SimpleNamespace(stop_cells=self.stop_cells)
        self.controller = Controller(args, engine_provider=provider, router_providers=[])
        self.controller.servers = {"default": SimpleNamespace(server_cells=self.cells, remove_cell=self.remove_cell)}

    async def stop_cells(self, cell_ids: list[str], expected_workers_hashes: dict[str, str]) -> None:
        assert list(expected_workers_hashes) == cell_ids
        self.happened.extend(f"{cell} stopped" for cell in cell_ids)

    async def remove_cell(self, cell: str) -> None:
        del self.cells[cell]

    def start(self) -> list[str]:
        """Start a weight update, and return the URLs of its servers."""
        engines = asyncio.run(self.controller.start_update_weights())
        return [engine.server_url for engine in engines.rollout_engines]


DEAD = "http://127.0.0.1:1"


@pytest.fixture
def lives(server: Any) -> str:
    return f"http://127.0.0.1:{server.server_port}"


def test_an_update_skips_dead_servers(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = Servers(monkeypatch, [DEAD, lives])
    assert (servers.start(), servers.happened) == ([lives], ["0 stopped"])
    for dead in ([DEAD, DEAD], []):  # Miles itself may have removed all servers already.
        replacement = Servers(monkeypatch, [lives]).cells["0"]
        servers = Servers(monkeypatch, dead, "rollout")
        threading.Timer(0.5, servers.cells.update, [{"new": replacement}]).start()
        assert (servers.start(), servers.happened) == ([lives], [f"{i} stopped" for i in range(len(dead))])
    for dead in ([DEAD], []):
        with pytest.raises(NoLiveEngines, match="all rollout servers have died; with --use-fault-tolerance"):
            Servers(monkeypatch, dead).start()


def test_servers_that_have_exited_or_answer_nothing_are_stopped(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def watch(servers: Servers) -> None:
        watched: dict[Any, Any] = {}
        while len(servers.cells) > 1:
            await servers.controller._stop_unresponsive(watched)
            await asyncio.sleep(0.1)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        servers = Servers(monkeypatch, [f"http://127.0.0.1:{silent.getsockname()[1]}", DEAD, lives])
        servers.controller.args.rollout_silence_timeout = 3.0
        asyncio.run(asyncio.wait_for(watch(servers), 60))
    assert servers.happened == ["1 stopped", "0 stopped"]


def test_an_update_is_retried_if_a_server_dies(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from miles.ray.placement_group import _RetryableWeightUpdateError

    servers = Servers(monkeypatch, [lives, DEAD])
    with pytest.raises(_RetryableWeightUpdateError, match="1 died while the servers got weights"):
        asyncio.run(servers.controller.end_update_weights({"0": "", "1": ""}))
    assert (servers.start(), servers.happened) == ([lives], ["1 stopped"])
    asyncio.run(servers.controller.end_update_weights({"0": ""}))
    asyncio.run(servers.controller.end_update_weights({"0": ""}))
    assert servers.happened[1:] == ["0 ready", "router probed", "0 ready"]


def test_a_retried_update_keeps_the_old_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    """With --keep-old-actor Miles copies weights from backup to backup after each update."""
    from trainer_hooks.frameworks.miles.worker_manager.weights import Actor, MegatronTrainRayActor

    copied = []
    update = lambda actor, _: copied.append((actor._last_rollout_id, actor.args.keep_old_actor))  # noqa: E731
    monkeypatch.setattr(MegatronTrainRayActor, "update_weights", update)
    actor = Actor.__new__(Actor)
    actor.args = SimpleNamespace(keep_old_actor=True, debug_rollout_only=False)
    actor._servers = SimpleNamespace(begin=lambda urls: None)
    for actor._last_rollout_id in (None, 0, 0, 1):
        actor.update_weights(SimpleNamespace(rollout_engines=[]))
    assert copied == [(None, True), (0, True), (0, False), (1, True)]
    assert actor.args.keep_old_actor


def test_without_a_model_there_is_nothing_to_send() -> None:
    """With --debug-rollout-only, Miles builds no model but still calls the weight update."""
    from trainer_hooks.frameworks.miles.worker_manager.weights import Actor

    actor = Actor.__new__(Actor)
    actor.args, actor._heartbeat = SimpleNamespace(debug_train_only=False, debug_rollout_only=True), MagicMock()
    assert actor.update_weights(SimpleNamespace(rollout_engines=[])) is None


def test_live_colocated_servers_release_their_memory(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = Servers(monkeypatch, [DEAD, lives])
    asyncio.run(servers.controller.offload())
    assert servers.happened == ["0 stopped", "1 offloaded"]


def test_a_server_that_is_about_to_end_does_not_end_the_run(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After one of its ranks has died, a server briefly keeps listening and returns errors."""
    from miles.ray.rollout.inference_controller import InferenceController

    ending = socket.create_server(("127.0.0.1", 0))
    servers = Servers(monkeypatch, [f"http://127.0.0.1:{ending.getsockname()[1]}", lives])
    offload = InferenceController.offload

    async def fails(controller: Any, tags: list[str] | None) -> None:
        if len(servers.cells) > 1:
            asyncio.get_running_loop().call_later(0.5, ending.close)
            raise httpx.HTTPError("a rank has died")
        await offload(controller, tags)

    monkeypatch.setattr(InferenceController, "offload", fails)
    asyncio.run(servers.controller.offload())
    assert servers.happened == ["0 stopped", "1 offloaded"]


def test_an_adapter_is_not_sent_without_a_group(lives: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the group, torch would broadcast the adapter to other trainer ranks, which do not expect it."""
    from trainer_hooks.frameworks.miles.worker_manager import weights

    for module, name in (
        (weights.async_utils, "wait_futures"),
        (weights.broadcast, "init_process_group"),
        (weights.broadcast, "update_weights_from_distributed"),
        (weights.update_weight_from_tensor, "update_weights_from_distributed"),
    ):
        monkeypatch.setattr(module, name, getattr(module, name))  # Restore it after the test.
    sent: list[str] = []
    updater = SimpleNamespace(
        connect_rollout_engines=None, _model_update_groups=None, _update_lora_weight_implementation=sent.append
    )
    servers = weights.Servers(updater, ours=True)
    answer: Future[None] = Future()
    answer.set_exception(httpx.ConnectError("refused"))
    servers.begin([lives, DEAD])
    assert weights.async_utils.wait_futures([answer]) == []
    updater._update_lora_weight_implementation("with one that is dead")
    servers.begin([lives])
    updater._update_lora_weight_implementation("with those that live")
    assert sent == ["with those that live"]


def test_an_engine_that_is_not_a_megatron_server_ends_the_run(
    server: Any, lives: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.backend, servers = "sglang", Servers(monkeypatch, [lives])
    with pytest.raises(RuntimeError, match="is sglang: this framework version is not supported"):
        servers.start()
    assert servers.happened == ["aborted"]
