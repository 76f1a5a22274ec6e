"""Start an engine's servers and their router, notice when one dies, and leave no process behind."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE, bind_socket
from megatron_rollout.runtime.ray_utils import process_stat
from megatron_rollout.serve.sglang_plugin import VARIABLE as REPLACES_SGLANG
from trainer_hooks.compare.client import Client, ServerError
from trainer_hooks.compare.engines import Engine
from trainer_hooks.frameworks.servers.port_claims import claim_free_port

_POLL_S = 0.1
#: Seconds for which a failed request waits for the exit that explains it, and for killed processes to free their GPUs.
_EXPLAIN_S = 2.0
_EXIT_S = 120.0
#: A shell in the process group kills it when the standard input closes, as it does even if this process is killed.
_GUARD = 'exec 3<&0; (read _ <&3; kill -KILL 0) >/dev/null 2>&1 & exec "$@" </dev/null 3<&-'
#: Each server gets a block of ports, from slime's first port on. Higher ones may go to any connection before the server
#: binds them, and SGLang 0.5.15 rejects those above 55,535.
_BLOCKS = range(15000, 32000, 32)
#: The defaults of slime's servers.
_VARIABLES = {
    "SGLANG_JIT_DEEPGEMM_PRECOMPILE": "false",
    "SGLANG_JIT_DEEPGEMM_FAST_WARMUP": "true",
    "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "false",
}
_ERROR_LINE = re.compile(r"\berror: |(Error|Exception): |No module named|No such file|not found")


class Process:
    """A program in a session of its own. Its output goes to a file without a name, or with `verbose` to stderr."""

    def __init__(
        self, name: str, command: Sequence[str], *, verbose: bool = False, variables: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "sh", *command],
            stdin=subprocess.PIPE,
            stdout=sys.stderr if verbose else self._output,
            stderr=subprocess.STDOUT,
            env=variables,
            start_new_session=True,
        )

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def check(self) -> None:
        """Raise ServerError if the program has ended."""
        status = self._process.poll()
        if status is None:
            return
        how = f"was killed by signal {-status}" if status < 0 else f"has exited with status {status}"
        self._output.seek(max(0, self._output.seek(0, os.SEEK_END) - 65536))
        lines = [line.strip() for line in self._output.read().decode(errors="replace").splitlines() if line.strip()]
        if errors := [line for line in lines if _ERROR_LINE.search(line)]:
            how += f": {errors[-1][:400]}"
        raise ServerError(f"{self.name} {how}")

    def save_output(self, path: Path) -> bool:
        """Copy what the program has printed so far. Return False if there is nothing to copy."""
        if not os.fstat(self._output.fileno()).st_size:
            return False
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(f"/proc/self/fd/{self._output.fileno()}", path)  # Reading would move the program's position.
        return True

    def members(self) -> list[int]:
        """Return the processes of the session that have not yet exited."""
        return [pid for pid in psutil.pids() if (stat := process_stat(pid)) and stat.session == self._process.pid]

    def kill(self) -> None:
        """Kill all processes of the session, and wait until they are gone."""
        deadline = time.monotonic() + _EXIT_S
        while (members := self.members()) and time.monotonic() < deadline:
            for pid in members:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(_POLL_S / 5)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.communicate(timeout=_EXPLAIN_S)
        self._output.close()


class Servers(contextlib.ExitStack):
    """The server and router processes of one engine in one round. They end with the `with` block.

    An engine that was given by URL has none.

    Attributes:
        urls: The URLs of the servers behind the router, or the URL that the user gave.
    """

    def __init__(self, engine: Engine, verbose: bool) -> None:
        super().__init__()
        self.urls = [engine.url]
        self._engine = engine
        self._verbose = verbose
        self._processes: list[Process] = []

    async def start(self, seed: int) -> str:
        """Start the servers, wait until they are healthy, and return the URL for requests.

        As in slime, several servers are put behind a router.
        """
        engine = self._engine
        if engine.url:
            return engine.url
        router_port, *ports = free_ports(1 + engine.servers)
        self.urls = []
        for number, port in enumerate(ports):
            self._spawn(f"server {number}", engine.server_command(number, port, port + 1, seed))
            self.urls.append(f"http://127.0.0.1:{port}")
        for url in self.urls:
            async with Client(url) as client:
                while not await client.answers("/health"):
                    await asyncio.sleep(_POLL_S)
        if not engine.has_router:
            return self.urls[0]
        self._spawn("the router", engine.router_command(self.urls, router_port, router_port + 1))
        url = f"http://127.0.0.1:{router_port}"
        async with Client(url) as client:
            while await _healthy_workers(client) < engine.servers:
                await asyncio.sleep(_POLL_S)
        return url

    async def watch[Result](self, work: Awaitable[Result]) -> Result:
        """Await `work`, but raise ServerError as soon as a server or the router exits.

        The router would hide a server's exit, and the measured times would be wrong.
        """
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                await asyncio.wait([task], timeout=_POLL_S)
                self._check()
            if self._processes and isinstance(task.exception(), ServerError):
                await asyncio.sleep(_EXPLAIN_S)
                self._check()
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def save_logs(self, stem: Path) -> Iterator[Path]:
        """Save the output of the processes that have ended, or else of all, and yield the paths, which begin with `stem`."""
        ended = [process for process in self._processes if process.has_ended]
        for process in ended or self._processes:
            path = Path(f"{stem}-{process.name.removeprefix('the ').replace(' ', '-')}.log")
            if process.save_output(path):
                yield path

    def _spawn(self, name: str, command: Sequence[str]) -> None:
        inherited = {key: value for key, value in os.environ.items() if key not in (TOKEN_VARIABLE, REPLACES_SGLANG)}
        # Nobody gets this token, because the replay only generates. Other users of the node could read the responses.
        variables = _VARIABLES | inherited | {ADMIN_TOKEN_VARIABLE: secrets.token_urlsafe(32)}
        self._processes.append(Process(name, command, verbose=self._verbose, variables=variables))
        self.callback(self._processes[-1].kill)

    def _check(self) -> None:
        for process in self._processes:
            process.check()


async def describe_server(client: Client) -> dict[str, object]:
    """Return a server's /server_info, or {} if it has none, as with some routers. Raises ServerError if it is unhealthy."""
    await client.call("/health")
    for route in ("/server_info", "/get_server_info"):
        with contextlib.suppress(ServerError, ValueError, TypeError):
            return dict(json.loads(await client.call(route)))
    return {}


async def _healthy_workers(router: Client) -> int:
    try:
        workers = json.loads(await router.call("/workers"))["workers"]
    except ServerError:
        return 0
    # A router that is aware of attention DP lists each rank, as URL@RANK.
    return len({worker["url"].partition("@")[0] for worker in workers if worker.get("is_healthy", True)})


def free_ports(count: int) -> list[int]:
    """Claim `count` free blocks of ports, and return the first port of each. Raises ServerError if too few are free."""
    ports: list[int] = []
    for _ in range(count):
        ports.append(claim_free_port(_first_free_block, ports[-1] + 1 if ports else 0, _BLOCKS.step))
    return ports


def _first_free_block(start: int) -> int:
    for first in _BLOCKS:
        if first >= start:
            with contextlib.suppress(OSError):
                for port in range(first, first + _BLOCKS.step):
                    bind_socket("127.0.0.1", port).close()
                return first
    raise ServerError(
        f"too few ports from {_BLOCKS.start} to {_BLOCKS.stop} are free; stop the programs that have them"
    )
