"""A server dies or stops behind the real router with slime's settings, and no health check of slime is due.

The servers are mocks in Ray actors. Their owner stands in for `ServingCluster` of slime 0.4.0, with our watch in front.
"""

import asyncio
import multiprocessing
import random
import signal
import socket
import subprocess
import sys
import time
from argparse import Namespace
from types import SimpleNamespace

import httpx
import pytest
import ray
from dist_utils import wait_for

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.ray_utils import send_signal
from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.servers import pinger
from trainer_hooks.frameworks.servers.pinger import SILENCE_S
from trainer_hooks.frameworks.slime.servers import manager
from trainer_hooks.frameworks.slime.servers.serving_cluster import WatchingCluster

SERVERS, PROMPTS, ANSWERS = 3, 9, 4
#: slime's attempts for each request, a second apart.
ATTEMPTS = 60
#: The attempts and the silence limit are both shortened by this factor.
FACTOR = 20
MOCK = """
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from megatron_rollout.runtime.process import end_with_parent

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(1.0 if self.path == "/generate" else 0.0)
        body = b'{"text": "", "meta_info": {}, "model_path": "m", "is_generation": true}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    do_POST = do_GET

end_with_parent()
ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"""


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as one:
        return one.getsockname()[1]


def router_options():
    args = Namespace(router_retry_max_retries=5, router_retry_max_backoff_ms=30_000)
    extend_retries(args)
    return {name.removeprefix("router_"): value for name, value in vars(args).items()}


def run_router(options):
    from sglang_router.launch_router import RouterArgs, launch_router

    launch_router(RouterArgs(**vars(options)))


def start_engine():
    """Its class is local, so that Ray's workers need not import this module."""
    command = [sys.executable, "-c", MOCK]

    class Engine:
        def __init__(self):
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            self.server_host = "127.0.0.1"
            self.server_port = int(self.process.stdout.readline())

        def facts(self):
            return f"http://{self.server_host}:{self.server_port}", self.process.pid

        def shutdown(self):
            self.process.kill()

    return ray.remote(num_cpus=0)(Engine).remote()


class ServingCluster:
    def __init__(self, args):
        self.args = args
        options = Namespace(host="127.0.0.1", port=free_port(), log_level="error", **router_options())
        vars(options).update(prometheus_host="127.0.0.1", prometheus_port=free_port())
        vars(options).update(disable_circuit_breaker=True, disable_health_check=True)
        vars(options).update(balance_abs_threshold=10, balance_rel_threshold=1.2)
        self.router = multiprocessing.get_context("spawn").Process(target=run_router, args=(options,), daemon=True)
        self.router.start()
        self.url = f"http://127.0.0.1:{options.port}"
        self.group = SimpleNamespace(args=args, all_engines=[start_engine() for _ in range(SERVERS)])
        vars(self.group).update(nodes_per_engine=1, needs_offload=False, worker_type="regular")
        self.pids = dict(ray.get([engine.facts.remote() for engine in self.group.all_engines]))
        model = SimpleNamespace(server_groups=[self.group], router_ip="127.0.0.1", router_port=options.port)
        self.servers = {"default": model}

    def _updatable_server(self):
        return self.servers["default"]

    def dispose(self, timeout=None):
        self.router.kill()
        self.router.join()


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(manager.CellProcess, "begin_process", lambda self: None)
    monkeypatch.setattr("trainer_hooks.frameworks.slime.servers.service.hold_requests", lambda *_: None)
    monkeypatch.setattr(pinger, "PING_S", pinger.PING_S / FACTOR)
    start_ray(num_cpus=1, num_gpus=0, object_store_memory=100 << 20)
    try:
        # With trainer cells, slime 0.4.0 gets none of their options.
        args = Namespace(rollout_external=False, rollout_silence_timeout=SILENCE_S / FACTOR)
        made = manager.with_mixin(WatchingCluster, ServingCluster)(args)
        try:
            wait_for(lambda: made._service.policy.routing.settled)
            yield made
        finally:
            made.dispose(60.0)
    finally:
        ray.shutdown()


async def failures_of_a_rollout(url, harm):
    """Send the requests as slime does, do `harm` while they run, and count those that use up their attempts."""
    async with httpx.AsyncClient(base_url=url, timeout=60, trust_env=False) as client:

        async def fails(prompt):
            for _ in range(ATTEMPTS // FACTOR):
                if (await client.post("/generate", json={"input_ids": prompt})).is_success:
                    return False
                await asyncio.sleep(1.0)
            return True

        rng = random.Random(0)
        prompts = [[rng.randrange(1000, 9999) for _ in range(40)] for _ in range(PROMPTS)]
        asyncio.get_running_loop().call_later(0.5, harm)
        return sum(await asyncio.gather(*(fails(prompt) for prompt in prompts for _ in range(ANSWERS))))


@pytest.mark.e2e
def test_a_killed_and_a_stopped_server_leave_the_router_before_the_retries_run_out(cluster):
    routing = cluster._service.policy.routing
    urls = list(cluster.pids)
    for number, how in enumerate((signal.SIGKILL, signal.SIGSTOP)):
        began = time.monotonic()
        pid = cluster.pids[urls[number]]
        assert asyncio.run(failures_of_a_rollout(cluster.url, lambda pid=pid, how=how: send_signal(pid, how))) == 0
        assert cluster.group.all_engines[number] is None, "slime restarts the engines whose entries are empty"
        wait_for(lambda number=number: routing.listed == set(urls[number + 1 :]))
    assert time.monotonic() - began > SILENCE_S / FACTOR, "a stopped server gets its time"


def test_a_server_that_cannot_be_reached_is_found_before_the_clients_give_up():
    """Its requests fail at once, so each attempt lasts only as long as the router's retries."""
    from sglang_router.router_args import RouterArgs

    router = RouterArgs(**router_options())
    backoffs_ms = [router.retry_initial_backoff_ms * router.retry_backoff_multiplier**n for n in range(64)]
    retries_s = sum(min(ms, router.retry_max_backoff_ms) for ms in backoffs_ms[: router.retry_max_retries - 1]) / 1000
    shortest_attempt_s = 1.0 + retries_s * (1 - router.retry_jitter_factor)
    assert ATTEMPTS * shortest_attempt_s > 2 * (SILENCE_S + pinger.PING_S)
