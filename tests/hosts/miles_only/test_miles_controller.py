"""The inference controller for Miles 0.2.0 verifies the engines' backend."""

import asyncio
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from megatron_rollout import __version__

pytestmark = pytest.mark.only("miles-v0.2.1")


@pytest.fixture
def server() -> Iterator[Any]:
    """Provide a fake server that reports `backend` as its backend."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"backend": made.backend, "plugin_version": __version__}).encode())

    made: Any = HTTPServer(("127.0.0.1", 0), Handler)
    made.backend = "megatron"
    threading.Thread(target=made.serve_forever, daemon=True).start()
    yield made
    made.shutdown()
    made.server_close()


def test_an_engine_that_is_not_a_megatron_server_ends_the_run(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from trainer_hooks.frameworks.miles.v0_2_controller import CheckingController, InferenceController

    client = SimpleNamespace(server_url=f"http://127.0.0.1:{server.server_port}", api_key=None)
    engines = SimpleNamespace(rollout_engines=[client])
    monkeypatch.setattr(InferenceController, "start_update_weights", AsyncMock(return_value=engines))
    monkeypatch.setattr(InferenceController, "abort_update_weights", abort := AsyncMock())

    def start() -> Any:
        controller = CheckingController(SimpleNamespace(ft_components=()), engine_provider=None, router_providers=[])
        return asyncio.run(controller.start_update_weights())

    assert start() is engines and not abort.called
    server.backend = "sglang"
    with pytest.raises(RuntimeError, match="is sglang: this framework version is not supported"):
        start()
    abort.assert_awaited_once_with()
