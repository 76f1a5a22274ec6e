"""A run of the framework's own training script, as a process of the test."""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from trainer_hooks.chaos.testbed.no_gpu import HOST

LIMIT_S = 900.0
_PR_SET_CHILD_SUBREAPER = 36


@contextlib.contextmanager
def running(job: Path, log: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Run `train_host.py` on `job`, with its output in `log`.

    Leftover processes are killed on exit, because Miles' router outlives a failed run.
    """
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Adopt orphaned descendants.
    this = psutil.Process()
    others = set(this.children(recursive=True))
    checkout = Path(next(iter(importlib.import_module(HOST).__path__))).parent
    command = [sys.executable, "-m", "trainer_hooks.chaos.testbed.train_host", str(job), str(checkout), *options]
    with log.open("w") as output:
        run = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, text=True)
    try:
        yield run
    finally:
        for process in {*this.children(recursive=True)} - others:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        run.wait()
