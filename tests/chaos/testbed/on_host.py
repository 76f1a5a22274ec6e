"""The programs that a trial starts on the hosts of `hosts.py`. $RAY_ADDRESS names the head.

python -m tests.chaos.testbed.on_host node CPUS GPUS READY_FILE
python -m tests.chaos.testbed.on_host framework JOB SCRIPT ours|sglang [options]
python -m tests.chaos.testbed.on_host built-in [options]
"""

from __future__ import annotations

import os
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from megatron_rollout.patches import Original, patch, wrapper_of
from tests.chaos.testbed.hosts import ADDRESS_VARIABLE


def _use_own_address() -> str:
    address = os.environ[ADDRESS_VARIABLE]
    reason = "Ray would look for the address of a test host through a public one."
    patch("ray._private.services", "get_node_ip_address", lambda *_: address, reason=reason)
    return address


def node(cpus: str, gpus: str, ready: str) -> None:
    """Run a Ray node until the host is powered off."""
    from ray.cluster_utils import Cluster

    from tests.chaos.testbed.ray_node import add_node

    address, head = _use_own_address(), os.environ["RAY_ADDRESS"]
    head_address, _, port = head.partition(":")
    cluster = Cluster()
    if address != head_address:
        cluster.head_node = SimpleNamespace(gcs_address=head)
    as_head = {"gcs_server_port": int(port)} if address == head_address else {}
    add_node(cluster, address, wait=False, temp_dir="/tmp/ray", num_cpus=int(cpus), num_gpus=int(gpus), **as_head)
    Path(ready).touch()
    threading.Event().wait()


def framework(job: str, script: str, servers: str, *more: str) -> None:
    """Replace this process with the slime or Miles launcher, for a run that `gates.py` pauses before each rollout."""
    from tests.chaos.testbed.job import make_job, options
    from tests.chaos.testbed.no_gpu import FRAMEWORK
    from tests.chaos.testbed.scenarios import GATED
    from tests.chaos.testbed.train_host import live_options

    if not Path(job).exists():
        make_job(Path(job))
    run_options = [*live_options(Path(job)), *GATED]
    if servers == "sglang":
        for flag in ("--rollout-backend", "--rollout-kv-cache-gb", "--rollout-max-requests"):
            del run_options[run_options.index(flag) : run_options.index(flag) + 2]
    command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script]
    os.execv(command[0], [*command, *options(Path(job), *run_options, *more, generates=True)])


def built_in(*options: str) -> None:
    """Run the built-in trainer, and pause it before each rollout as `gates.py` does."""
    from trainer_hooks.trainer import loop
    from trainer_hooks.trainer.__main__ import main

    @wrapper_of(loop, "generate_rollout")
    def generate_rollout(original: Original, job: Any, *arguments: Any) -> Any:
        """The chaos testbed holds the run between rollouts."""
        (gate := Path(job.args.output_dir, "gate")).touch()
        while gate.exists():
            time.sleep(0.1)
        return original(job, *arguments)

    _use_own_address()
    status = main([*options, "--ray-address", os.environ["RAY_ADDRESS"]])
    sys.stdout.flush()
    os._exit(status)  # As the trainer's own command does.


if __name__ == "__main__":
    programs: dict[str, Any] = {"node": node, "framework": framework, "built-in": built_in}
    programs[sys.argv[1]](*sys.argv[2:])
