"""The router that the chaos testbed started up to 24cfd57. It was more forgiving than the frameworks' own."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator

from megatron_rollout.distributed.ports import answers, bind_socket
from megatron_rollout.threads import wait_until
from trainer_hooks.chaos.testbed.train_host import outside


@contextlib.contextmanager
def router(python: str) -> Iterator[int]:
    """Start a real sglang-router and yield its port."""
    with bind_socket("127.0.0.1") as one, bind_socket("127.0.0.1") as other:
        port, metrics = one.getsockname()[1], other.getsockname()[1]
    options = f"""--host 127.0.0.1 --port {port} --prometheus-port {metrics} --log-level warn --policy round_robin
        --health-check-interval-secs 1 --worker-startup-check-interval 1
        --health-failure-threshold 2 --health-success-threshold 1"""
    process = subprocess.Popen([python, "-m", "sglang_router", "launch", *options.split()], env=outside())
    try:
        wait_until(lambda: process.poll() is not None or answers(("127.0.0.1", port)), 600.0, 0.5)
        if not answers(("127.0.0.1", port)):
            raise RuntimeError(f"the router does not listen, and its exit status is {process.returncode}")
        yield port
    finally:
        process.kill()
        process.wait()
