"""When an external server counts as dead. tests/hosts/servers/test_sglang_trainer.py has real servers."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import httpx
import pytest

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.driver import external
from megatron_rollout.types import CellFailed, RolloutSpec


def seconds_until_failed(monkeypatch, info, status_at):
    """Collect every 10 s from a server with one endless request. A status of None stands for a timeout."""
    now = 0

    def answer(request):
        if request.url.path == "/get_server_info":
            return httpx.Response(500 if info is None else 200, json=info)
        if (status := status_at(now)) is None:
            raise httpx.ReadTimeout("timed out")
        return httpx.Response(status)

    monkeypatch.setattr(external, "time", SimpleNamespace(monotonic=lambda: now))
    engine = external.ExternalEngine("127.0.0.1:1")
    engine._client = httpx.Client(base_url=engine.url, transport=httpx.MockTransport(answer))
    engine.start_rollout(RolloutSpec("", EngineConfig()), cell=0)
    engine._generating.add("endless")
    for now in range(10, 3600, 10):
        if items := engine.collect(0.0):
            assert isinstance(items[0], CellFailed)
            return now


@pytest.mark.parametrize(
    ("info", "status", "expected_s"),
    [({"watchdog_timeout": 300}, 503, 370), ({"watchdog_timeout": 300}, None, 70), ({}, 503, 70)],
)
def test_a_server_that_answers_gets_as_long_as_its_longest_step(monkeypatch, info, status, expected_s):
    assert seconds_until_failed(monkeypatch, info, lambda now: status if now else 200) == expected_s


def test_a_server_that_does_not_tell_its_limit_is_named(monkeypatch, caplog):
    assert seconds_until_failed(monkeypatch, None, lambda now: 503 if now else 200) == 70
    assert "did not report its --watchdog-timeout" in caplog.text


def test_long_steps_do_not_add_up(monkeypatch):
    assert seconds_until_failed(monkeypatch, {"watchdog_timeout": 300}, lambda now: 503 if now % 300 else 200) is None


def test_a_server_that_closes_its_idle_connections_is_not_dead():
    """This one closes each connection just when its second request arrives."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        has_answered = False

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.close_connection = self.has_answered
            if not self.has_answered:
                self.has_answered = True
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            engine = external.ExternalEngine(f"127.0.0.1:{server.server_port}")
            assert [engine._post("/abort_request", {"rid": "a"}) for _ in range(3)] == [{}] * 3
        finally:
            server.shutdown()
