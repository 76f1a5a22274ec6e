"""Start and stop the fork servers of `forks.py`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import IO, NamedTuple

from megatron_rollout.runtime.process import end_with_parent
from megatron_rollout.runtime.ray_utils import process_stat
from tests.chaos.testbed import forks as fork_client


class ForkServers(NamedTuple):
    """The running fork servers (see `forks.py`). Each leads a Unix session, which contains all of its forks."""

    directory: Path
    pids: Sequence[int]

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that make a process use these servers."""
        return {fork_client.VARIABLE: str(self.directory)}

    def forks(self) -> list[int]:
        """Return the pids of the live forks and their descendants."""
        everybody = (int(name) for name in os.listdir("/proc") if name.isdigit() and int(name) not in self.pids)
        return [pid for pid in everybody if (stat := process_stat(pid)) and stat[2] in self.pids]


@contextlib.contextmanager
def fork_servers(
    imports: Mapping[str, Sequence[str]], variables: Mapping[str, str], start_s: float = 600.0
) -> Iterator[ForkServers]:
    """Run one fork server for each Python interpreter in `imports`, which maps it to the modules to preload.

    Raises:
        RuntimeError: A server has exited, or is not ready after `start_s` seconds.
    """
    deadline = time.monotonic() + start_s
    # The path must be short, because it holds Unix sockets.
    with tempfile.TemporaryDirectory(prefix="forks", dir="/tmp") as directory, contextlib.ExitStack() as stack:
        log = stack.enter_context(open(Path(directory, "log"), "w+"))
        # Ray reads these only once. A worker without a job takes that of its first task, and it ends with its proxy.
        environment = {**os.environ, "RAY_JOB_ID": "ffffffff", "RAY_RAYLET_PID": str(os.getpid()), **variables}
        environment |= {fork_client.VARIABLE: directory, "RAY_ENABLE_AUTO_CONNECT": "0"}
        servers = []
        for python, modules in imports.items():
            server = subprocess.Popen(
                [python, "-m", fork_client.__name__, *modules],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,
                preexec_fn=partial(end_with_parent, signal.SIGKILL),
            )
            stack.enter_context(server)
            stack.callback(server.kill)
            servers.append(server)
        for server in servers:
            assert server.stdout is not None
            if not _says_ready(server.stdout, deadline):
                output = Path(log.name).read_text()[-2000:]
                raise RuntimeError(f"a fork server exited or was not ready within {start_s:g} s:\n{output}")
        yield ForkServers(Path(directory), [server.pid for server in servers])


def _says_ready(pipe: IO[bytes], deadline: float) -> bool:
    received = b"\n"
    while b"\nready\n" not in received:
        readable = wait([pipe.fileno()], max(0.0, deadline - time.monotonic()))  # `select` stops at descriptor 1023.
        if not readable or not (more := os.read(pipe.fileno(), 4096)):
            return False
        received += more
    return True
