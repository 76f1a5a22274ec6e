"""A Ray cluster of several nodes with simulated GPUs, on this machine's loopback interface."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import tempfile
from collections.abc import Iterator
from typing import Any

import psutil
from ray.cluster_utils import Cluster

from megatron_rollout.runtime.ray_utils import process_stat, send_signal
from tests.chaos.testbed.ray_node import add_node


class Nodes:
    """Starts and kills nodes with `gpus` GPUs each. The first one is the head."""

    def __init__(self, gpus: int, directory: str) -> None:
        self.cluster = Cluster()
        self._gpus, self._directory = gpus, directory
        self._order = itertools.count()

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which a driver connects to this cluster. With an address, Ray never starts a node."""
        return os.environ | {"RAY_ADDRESS": self.cluster.address, "RAY_ENABLE_AUTO_CONNECT": "1"}

    def add(self) -> Any:
        resources = {"num_cpus": self._gpus + 5, "num_gpus": self._gpus}
        labels = {"testbed-order": str(next(self._order))}
        return add_node(self.cluster, "127.0.0.1", temp_dir=self._directory, labels=labels, **resources)

    def kill(self, node: Any) -> None:
        """Kill a node and every process on it without notice."""
        raylet = psutil.Process(node.all_processes["raylet"][0].process.pid)
        for process in [raylet, *raylet.children(recursive=True)]:
            send_signal(process.pid, signal.SIGKILL)
        self.cluster.remove_node(node, allow_graceful=False)

    def job_processes(self) -> list[psutil.Process]:
        """Return the processes of all actors, with their descendants."""
        processes = []
        for process, words in session_commands().items():
            with contextlib.suppress(psutil.NoSuchProcess):
                title = " ".join(words)
                if title.startswith("ray::") and "IDLE" not in title and "Agent" not in title:
                    processes += [process, *process.children(recursive=True)]
        return processes


def session_commands() -> dict[psutil.Process, list[str]]:
    """Return the command line of each process in this Unix session. Forked Ray workers are not children of a raylet."""
    commands = {}
    for pid in psutil.pids():
        with contextlib.suppress(psutil.NoSuchProcess):
            if (stat := process_stat(pid)) and stat[2] == os.getsid(0):
                commands[psutil.Process(pid)] = psutil.Process(pid).cmdline()
    return commands


def listener(port: int | None) -> psutil.Process:
    """Return the process of this session that listens on `port`. Raises LookupError if there is none."""
    for process in session_commands():
        with contextlib.suppress(psutil.NoSuchProcess):
            if any(
                connection.laddr.port == port and not connection.raddr for connection in process.net_connections("tcp")
            ):
                return process
    raise LookupError(f"no process of this run listens on port {port}")


@contextlib.contextmanager
def local_nodes(gpus: int) -> Iterator[Nodes]:
    """Yield a cluster with only a head node, and shut it down afterward."""
    before = dict(os.environ)
    # The path must be short, because Ray creates Unix sockets in it.
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp", ignore_cleanup_errors=True) as directory:
        os.environ["RAY_TMPDIR"] = directory  # Otherwise, `ray.init()` in other programs would find this cluster.
        os.environ.update(RAY_worker_niceness="0", RAY_USAGE_STATS_ENABLED="0", TESTBED_GC_THRESHOLD="100000")
        # A driver would wait forever for a prestarted worker that dies.
        os.environ.update(RAY_enable_worker_prestart="0", RAY_prestart_worker_first_driver="0")
        nodes = Nodes(gpus, f"{directory}/ray")
        try:
            nodes.add()
            yield nodes
        finally:
            nodes.cluster.shutdown()
            os.environ.clear()
            os.environ.update(before)
