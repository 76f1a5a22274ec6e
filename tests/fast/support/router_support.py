"""A real sglang-router process for tests."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import httpx
from dist_utils import find_free_port

START_S = 90  # The router takes about 10 s to start, and longer on a busy machine.


def metric(url: str, name: str) -> float:
    """Return the first value of a metric of the cell at `url`, or 0 if there is none."""
    lines = httpx.get(url + "/metrics").text.splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(name)), 0.0)


class Router:
    def __init__(self, client: httpx.Client) -> None:
        self.client = client

    def add(self, url: str, **fields: str) -> None:
        answer = self.client.post("/workers", json={"url": url, "worker_type": "regular", **fields})
        assert answer.status_code == 202  # The router probes a worker before it registers it.

    def clear(self) -> None:
        for worker in self.client.get("/workers").json()["workers"]:
            self.client.delete(f"/workers/{worker['id']}")
        self.until(lambda health: not health)

    def health(self) -> dict[str, bool]:
        return {worker["url"]: worker["is_healthy"] for worker in self.client.get("/workers").json()["workers"]}

    def until(self, condition: Callable[[dict[str, bool]], bool], timeout_s: float = 40.0) -> None:
        until = time.monotonic() + timeout_s
        while not condition(self.health()):
            assert time.monotonic() < until, self.health()
            time.sleep(0.1)


@contextlib.contextmanager
def sglang_router() -> Iterator[Router]:
    """Start a router without workers, and stop it when the block ends."""
    port = find_free_port()
    options = {
        "--host": "127.0.0.1", "--port": port, "--prometheus-port": find_free_port(), "--policy": "round_robin",
        "--health-check-interval-secs": 1, "--health-failure-threshold": 2, "--health-success-threshold": 1,
        "--worker-startup-check-interval": 1, "--log-level": "error",
    }  # fmt: skip
    command = [sys.executable, "-m", "sglang_router", "launch", *(str(x) for pair in options.items() for x in pair)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30)
    try:
        until = time.monotonic() + START_S
        while True:
            with contextlib.suppress(httpx.TransportError):
                if client.get("/liveness").status_code == 200:
                    break
            assert process.poll() is None and time.monotonic() < until, "the router did not start"
            time.sleep(0.2)
        yield Router(client)
    finally:
        client.close()
        process.kill()
        process.wait(120)


def healthy(*urls: str) -> Callable[[dict[str, bool]], bool]:
    return lambda health: all(health.get(url) for url in urls)
