"""`megatron-rollout-server` where a host starts `sglang.launch_server`. What a host pickles refers to this module."""

from __future__ import annotations

import asyncio
import logging
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import httpx

from megatron_rollout.distributed.ports import TOKEN_VARIABLE

logger = logging.getLogger(__name__)

_POLL_S = 0.5
_CONNECT_S = 10.0
#: Seconds after which a server has ended of which a rank is dead.
_FOLLOWS_S = 10


def server_command(args: Any) -> list[str]:
    """What stands before SGLang's own words: our server, in its environment, with the settings that only it has."""
    python = getattr(args, "rollout_python", None)
    unset = [TOKEN_VARIABLE]  # hosts send none
    unset += ["PYTHONPATH", "PYTHONHOME"] if python else []  # they lead to the host's packages
    command = ["env", *(word for name in unset for word in ("-u", name))]
    command += [python or sys.executable, "-m", "megatron_rollout.serve", "--end-with-parent"]
    command += [
        "--rollout-kv-mode",
        args.rollout_kv_mode,
        "--rollout-attention-backend",
        args.rollout_attention_backend,
    ]
    for option in ("--rollout-kv-cache-gb", "--rollout-max-requests"):
        if (value := getattr(args, option[2:].replace("-", "_"))) is not None:
            command += [option, str(value)]
    command += ["--rollout-prefix-cache"] * args.rollout_prefix_cache + ["--deterministic"] * args.deterministic
    return command


def replace_sglang(launch_command: Callable[..., str], command: Sequence[str], *given: Any, **named: Any) -> str:
    """The host's shell command for an engine, with `command` instead of everything up to `sglang.launch_server`.

    Raises ValueError if the host starts something else.
    """
    words = shlex.split(launch_command(*given, **named))
    if "sglang.launch_server" not in words:
        raise ValueError(
            f"--rollout-backend megatron: this host starts no sglang.launch_server but {shlex.join(words)}"
        )
    return shlex.join([*command, *words[words.index("sglang.launch_server") + 1 :]])


def check_backend(url: str, api_key: str | None = None) -> None:
    """Raises RuntimeError if the engine at `url` is not ours: a host must never run SGLang in silence."""
    from megatron_rollout.device import nccl_version  # torch is the host's to load first

    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    answer = httpx.get(f"{url}/server_info", headers=headers, timeout=30.0, trust_env=False)
    backend = answer.json().get("backend", "sglang")
    if backend != "megatron":
        raise RuntimeError(
            f"--rollout-backend megatron, but the engine at {url} is {backend}: this host is not supported"
        )
    ours, theirs = nccl_version(), answer.json().get("nccl_version")
    if ours and theirs and ours != theirs:
        hint = "weights cannot be broadcast; install the trainer's in the environment of --rollout-python"
        logger.warning("the trainer has NCCL %d, the server at %s has %d: %s", ours, url, theirs, hint)


async def listens(url: str) -> bool:
    """Whether the server's process lives; one that is busy may take long to say more."""
    address = httpx.URL(url)
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:
        return False
    writer.close()
    return True


async def one_ends(urls: Sequence[str]) -> bool:
    """Whether one of these servers is dead, after a call of them failed: where a rank has died, the others follow."""
    for _ in range(_FOLLOWS_S):
        if not all(await asyncio.gather(*map(listens, urls))):
            return True
        await asyncio.sleep(1.0)
    return False


class Server:
    """A server as a process of this one, with which it ends. Has what hosts ask of a `multiprocessing.Process`."""

    def __init__(self, command: Sequence[str], options: dict[str, Any]) -> None:
        """options: SGLang's, by the names of its `ServerArgs`; only what differs from its defaults."""
        words = [*command, "--faults-from-stdin"]
        for name, value in options.items():
            values = value if isinstance(value, list | tuple) else [] if value is True else [value]
            words += [f"--{name.replace('_', '-')}", *map(str, values)]
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, text=True)
        self.pid = self._process.pid

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_healthy(self, url: str, api_key: str | None) -> None:
        """Raises RuntimeError if it ends before."""
        headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
        with httpx.Client(base_url=url, headers=headers, timeout=30.0, trust_env=False) as client:
            while self.is_alive():
                try:
                    if client.get("/health_generate").status_code == httpx.codes.OK:
                        return
                except httpx.TransportError:
                    pass  # it does not listen yet
                time.sleep(_POLL_S)
        raise RuntimeError(
            f"the rollout server for {url} ended with status {self._process.returncode}; its output says why"
        )

    def arm_fault(self, moment: str, how: str) -> None:
        """Break the cell at `moment`; tests only."""
        assert self._process.stdin is not None
        print(moment, how, file=self._process.stdin, flush=True)
