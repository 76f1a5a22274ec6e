"""The supervisor learns why a real server has exited, also while the framework keeps that server's Ray actor busy."""

import os
import time
from argparse import ArgumentParser
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import ray
from dist_utils import find_free_port, wait_for
from spare_servers import children

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.threads import Background
from tests.chaos.testbed import server_faults
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.slime.servers.actors import ActorLauncher
from trainer_hooks.frameworks.slime.servers.process import Server, ServerActor, refuses
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

pytestmark = pytest.mark.e2e
SITE = Path(server_faults.__file__).parent / "site"


@pytest.fixture(scope="module")
def cluster():
    start_ray(num_cpus=1, object_store_memory=100 << 20)
    yield
    ray.shutdown()


@pytest.fixture
def busy_server(cluster, tmp_path):
    """Yield the supervisor's handle on a server whose actor answers no call, and the process ID of its rank."""

    class Engine(ServerActor):
        node_rank = 0

        def init(self, command, model, port):
            os.environ["PYTHONPATH"] = str(SITE)
            self.server_host, self.server_port = "127.0.0.1", port
            self.process = Server(command, {"model_path": model, "port": port})
            self.process.wait_until_healthy(f"http://127.0.0.1:{port}", None)
            return self.process.pid

        def flush_cache(self, began):
            """The frameworks' method retries for a minute once the server's port has closed."""
            began.touch()
            time.sleep(600)

    args = add_launcher_arguments(ArgumentParser()).parse_args(["--rollout-kv-cache-gb", "0.05"])
    model = str(make_checkpoint(tmp_path / "model", characters="abcdefghij"))
    actor = ray.remote(Engine).remote()
    (rank,) = children(ray.get(actor.init.remote(server_command(args), model, find_free_port()), timeout=240))
    group = SimpleNamespace(args=args, all_engines=[actor], nodes_per_engine=1, worker_type="regular")
    launcher = ActorLauncher(SimpleNamespace(server_groups=[group]), Background(lambda: None))
    actor.flush_cache.remote(tmp_path / "busy")
    wait_for((tmp_path / "busy").exists)
    yield launcher.find(0), rank
    ray.kill(actor)


def test_a_probe_and_a_failed_call_both_find_that_the_server_computed_nan(busy_server):
    server, rank = busy_server
    os.kill(rank, server_faults.SIGNALS["nan"])
    request = {"input_ids": [4, 5], "sampling_params": {"max_new_tokens": 2}}
    wait_for(lambda: httpx.post(f"{server.url}/generate", json=request, timeout=60, trust_env=False).status_code == 503)
    wait_for(lambda: refuses(server.url))
    probe = server.probe(with_version=False).result(60)
    assert probe.non_finite and "not finite" in probe.failure
    assert server.examine("flush_cache failed") == probe


def test_a_live_server_that_failed_a_call_keeps_that_cause_and_shows_its_stacks(busy_server):
    server, _ = busy_server
    probe = server.examine("flush_cache failed")
    assert probe.failure == "flush_cache failed" and not probe.non_finite
    assert "step_loop.py" in probe.stacks
