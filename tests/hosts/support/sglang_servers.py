"""Start this environment's real SGLang on the CPU, and ask it for tokens."""

import atexit
import contextlib
import functools
import itertools
import os
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import sglang_on_cpu

from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.fork_servers import ForkServers, fork_servers
from tests.chaos.testbed.no_gpu import IS_MILES

START_S = 300.0
#: SGLang's flags for a tiny model on a CPU, and the same for slime, Miles and `compare`.
_FLAGS = """--device cpu --attention-backend torch_native --disable-overlap-schedule --dtype float32
    --max-total-tokens 4096 --mem-fraction-static 0.5 --sleep-on-idle"""
OPTIONS = _FLAGS.replace("--", "--sglang-").split()
if IS_MILES:  # Its release of SGLang takes no weights without this key.
    OPTIONS += ["--sglang-admin-api-key", "key-of-the-tests"]
#: What its fork server imports.
MODULES = ["sglang.srt.entrypoints.http_server", "sglang.srt.managers.tp_worker", "sglang.srt.models.registry"]
#: SGLang 0.5.15.post1 rejects the kernel's higher ports.
_PORTS = itertools.count(20000 + os.getpid() % 100 * 100)
_AT_EXIT = contextlib.ExitStack()
atexit.register(_AT_EXIT.close)


@functools.cache
def forks() -> ForkServers:
    """Return the fork server with SGLang's modules, which starts on first use."""
    variables = sglang_on_cpu.variables() | {"TESTBED_GC_THRESHOLD": "100000"}
    return _AT_EXIT.enter_context(fork_servers({sys.executable: MODULES}, variables))


def job_variables() -> dict[str, str]:
    """Return the environment variables of a framework's job that starts SGLang."""
    return {sglang_on_cpu.FORKS: str(forks().directory)}


def server_variables() -> dict[str, str]:
    """Return the environment variables of `python -m sglang.launch_server`."""
    return sglang_on_cpu.variables() | forks().variables


def is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


def free_port() -> int:
    return next(filter(is_free, _PORTS))


def start(checkpoint: Path, log: Path, port: int, *flags: str) -> subprocess.Popen:
    """Start a server without waiting for it. Killing the result ends all of its processes."""
    command = [sys.executable, "-m", "sglang.launch_server", "--model-path", checkpoint, *_FLAGS.split(), *flags]
    command += ["--host", "127.0.0.1", "--port", str(port), "--skip-server-warmup"]
    command += ["--nccl-port", str(free_port())]  # SGLang would take one that the kernel may give away again.
    with log.open("a") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | server_variables())


def generates(url: str) -> bool:
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(f"{url}/health_generate", trust_env=False, timeout=60).is_success
    return False


@contextlib.contextmanager
def serving(checkpoint: Path, log: Path, *flags: str):
    """Yield the URL of a server that generates."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    process = start(checkpoint, log, port, *flags)
    try:
        assert wait_until(lambda: process.poll() is not None or generates(url), START_S, 0.2), log.read_text()[-4000:]
        assert process.poll() is None, log.read_text()[-4000:]
        yield url
    finally:
        process.kill()
        process.wait()


def greedy(url: str, prompt: list[int], length: int) -> tuple[str, list[int], list[float]]:
    """Return the weight version of a server, and its greedy tokens with their logprobs."""
    sampling = {"temperature": 0, "max_new_tokens": length, "ignore_eos": True}
    body = {"input_ids": prompt, "sampling_params": sampling, "return_logprob": True}
    meta = httpx.post(f"{url}/generate", json=body, trust_env=False, timeout=120).raise_for_status().json()["meta_info"]
    logprobs, tokens, _ = map(list, zip(*meta["output_token_logprobs"], strict=True))
    return meta["weight_version"], tokens, logprobs
