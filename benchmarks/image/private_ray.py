"""Run a training command on a Ray node of its own, and end everything that it has started.

    python -m benchmarks.image.private_ray node DIRECTORY GPUS train.py [options]
    python -m benchmarks.image.private_ray node DIRECTORY GPUS -m trainer_hooks.slime train.py [options]

The command is a separate process, as under `ray job submit`, so the node outlives a restart of the launcher. What Ray's
workers have printed goes to DIRECTORY/workers.log. SIGTERM and the exit of the parent end the job too.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.process import end_with_parent
from megatron_rollout.runtime.ray_utils import ray

_PR_SET_CHILD_SUBREAPER = 36
_LOOPBACK = "127.0.0.1"


def node(directory: str, gpus: str, *command: str) -> None:
    """Start the node, run the command, and exit with its status."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Orphans then remain descendants of this process.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    end_with_parent(signal.SIGTERM)
    # The path must be short, because it holds Unix sockets.
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp", ignore_cleanup_errors=True) as ray_directory:
        try:
            resources = {"num_cpus": 16 + 2 * int(gpus), "num_gpus": int(gpus), "object_store_memory": 2 << 30}
            start_ray(_node_ip_address=_LOOPBACK, _temp_dir=ray_directory, **resources)
            environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
            status = subprocess.call([sys.executable, "-m", __spec__.name, "driver", *command], env=environment)
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            _kill_descendants()
            _collect_logs(Path(ray_directory, "session_latest/logs"), Path(directory, "workers.log"))
    os._exit(status)  # Ray's exit handler would wait for the node.


def _kill_descendants() -> None:
    descendants = psutil.Process().children(recursive=True)
    for process in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(descendants, timeout=30)  # The next job may need their GPU memory.


def _collect_logs(logs: Path, target: Path) -> None:
    with target.open("w") as output:
        for path in sorted([*logs.glob("worker-*"), *logs.glob("raylet.err")], key=os.path.getmtime):
            output.write(f"\n=== {path.name[-24:]}\n{path.read_text(errors='replace')}")


def driver(*command: str) -> None:
    """Connect to the node, and run a script or `-m MODULE`. The launcher's restart repeats this whole command line."""
    start_ray(address=os.environ["RAY_ADDRESS"], _node_ip_address=_LOOPBACK)
    if command[0] == "-m":
        sys.argv = list(command[1:])
        runpy.run_module(command[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(command)
        runpy.run_path(command[0], run_name="__main__")


if __name__ == "__main__":
    {"node": node, "driver": driver}[sys.argv[1]](*sys.argv[2:])
