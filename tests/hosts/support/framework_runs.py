"""Run the framework's own training script as a subprocess."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import importlib.util
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import psutil
import torch

from tests.chaos.random_trials import _SERVER_MODULES
from tests.chaos.testbed.fork_servers import ForkServers, fork_servers
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES, on_gpu
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.runs.folders import numbered

LIMIT_S = 900.0
#: The interpreter of the rollout servers, and a wrapper of it that saves their ranks' imports.
PLAIN_PYTHON = os.environ.get("ROLLOUT_PYTHON", str(Path(__file__).parents[3] / ".venv/bin/python"))
PYTHON = str(Path(__file__).with_name("forking_python"))
_PR_SET_CHILD_SUBREAPER = 36
#: The slow imports of the driver and of Ray's workers. They still import the framework and the plugin themselves.
_LIBRARIES = [
    "tests.chaos.testbed.job",
    "ray",
    *["wandb"] * bool(importlib.util.find_spec("wandb")),
    "megatron.core",
    "megatron.training",
    "sglang.srt.layers.quantization.fp8_utils",
    *["megatron.bridge.training.config"] * bool(importlib.util.find_spec("megatron.bridge")),
]
if IS_MILES:  # Each of its six kinds of workers would take seconds to import these.
    _LIBRARIES += ["miles.ray.placement_group", "miles.ray.train.group", "miles.backends.megatron_utils.actor"]
_AT_EXIT = contextlib.ExitStack()
atexit.register(_AT_EXIT.close)


@functools.cache
def forks(*more_libraries: str) -> ForkServers:
    """Return the fork servers of this environment and of the rollout servers', which start on first use."""
    imports = {sys.executable: [*_LIBRARIES, *more_libraries], PYTHON: _SERVER_MODULES}
    return _AT_EXIT.enter_context(fork_servers(imports, {"TESTBED_GC_THRESHOLD": "100000"}))


def job_processes() -> list[psutil.Process]:
    """Return all descendants of pytest. The job's processes descend from the fork servers, not from its driver."""
    return psutil.Process().children(recursive=True)


def with_word(word: str, processes: Iterable[psutil.Process]) -> Iterator[psutil.Process]:
    """Yield the processes whose command line has `word` in it, passing over those that have ended."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if word in process.cmdline():
                yield process


@contextlib.contextmanager
def running(
    job: Path, log: Path, *options: str, program: str = "train_host", module: str = ""
) -> Iterator[subprocess.Popen[str]]:
    """Run the testbed's `program`, or else `module`, on `job`, with its output in `log`.

    Leftover processes are killed on exit, because Miles' router outlives a failed run.
    """
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Adopt orphaned descendants.
    environment = os.environ | ({} if on_gpu() else forks().variables)  # CUDA does not survive a fork.
    this = psutil.Process()
    others = set(this.children(recursive=True))
    checkout = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).parent
    command = [
        sys.executable,
        "-m",
        module or f"tests.chaos.testbed.{program}",
        str(job),
        str(checkout),
        *options,
    ]
    with log.open("w") as output:
        run = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, text=True, env=environment)
    try:
        yield run
    except Exception as error:  # Ray prints its workers' lines late, so the log's end often lacks the cause.
        lines = log.read_text(errors="replace").splitlines()
        error.add_note("The run's own last lines:\n" + "\n".join([line for line in lines if " pid=" not in line][-60:]))
        raise
    finally:
        for process in {*this.children(recursive=True)} - others:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        run.wait()


def versions(sample: dict[str, Any]) -> set[str]:
    """Return the weight versions that generated `sample`."""
    return set(sample["weight_versions"])


def trained_samples(dump: Path) -> list[dict[str, Any]]:
    """Return the samples in a file of --save-debug-train-data. The frameworks' releases save columns instead."""
    saved = torch.load(dump, weights_only=False)
    if "samples" in saved:
        return saved["samples"]
    columns = {"log_probs": "log_probs", "rollout_log_probs": "rollout_log_probs", "sample_index": "sample_indices"}
    rows = zip(*(saved["rollout_data"][column] for column in columns.values()), strict=True)
    return [dict(zip(columns, row, strict=True)) for row in rows]


def lose_checkpoints(log: Path, save: Path, *rollouts: int) -> None:
    """Delete a run's last checkpoints as a full disk makes it do, so that it resumes from the one before.

    A finished run deletes nothing, so its log then ends before that event.
    """
    if read_events(log)[-1].kind == "run_finished":
        log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:-1]))
    with EventLog(log) as events:
        for folder in (path_of(save, rollout) for rollout in rollouts):
            shutil.rmtree(folder)
            events.append("checkpoint_deleted", role="actor", checkpoint=folder.name, path=str(folder))
    track(str(save), max(numbered(save)))


def breakable(directory: Path) -> Path:
    """Write an interpreter wrapper for the servers, through which `break_in_update` injects a fault."""
    os.mkfifo(directory / "fault")
    python = directory / "python"
    python.write_text(f'#!/bin/sh\nexec {PYTHON} "$@" --faults-from-stdin <>{directory}/fault\n')
    python.chmod(0o755)
    return python


def break_in_update(run: subprocess.Popen[str], log: Path, deadline: float) -> None:
    """Kill a server during the next weight update, and wait until the update reports it."""
    (log.parent / "fault").write_text("refit SIGKILL\n")
    wait_until(lambda: "Sending the weights failed" in log.read_text(), run, log, deadline)


def wait_until(there: Callable[[], bool], run: subprocess.Popen[str], log: Path, deadline: float) -> None:
    while not there():
        assert run.poll() is None and time.monotonic() < deadline, log.read_text()[-4000:]
        time.sleep(0.1)
