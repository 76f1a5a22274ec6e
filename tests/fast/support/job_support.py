"""Run the built-in trainer as a subprocess."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

DEADLINE_S = 900.0
# Allow more missed heartbeats, because the test machine may be busy.
_COMMAND = [sys.executable, "-m", "trainer_hooks.trainer", "--rollout-backend", "megatron", "--heartbeat-misses", "60"]


def run(output: Path, *options: str, modules: Path | None = None) -> list[dict[str, Any]]:
    """Run the trainer and return the rows of metrics.jsonl. `modules` is the directory of user code."""
    text, status = run_to_end(output, *options, modules=modules)
    assert status == 0, text
    return metrics_of(output)


def metrics_of(output: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]


def run_to_end(output: Path, *options: str, modules: Path | None = None) -> tuple[str, int]:
    """Run the trainer, check that it leaves no process behind, and return (output, exit status).

    Each line of the output is also printed at once with its time, so a run that is cut off shows how far it got.
    """
    command = [*_COMMAND, "--output-dir", str(output), *options]
    path = os.pathsep.join(p for p in (str(modules or ""), os.environ.get("PYTHONPATH", "")) if p)
    process = subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        env={**os.environ, "PYTHONPATH": path},
    )
    lines: list[str] = []
    reader = threading.Thread(target=_echo, args=(process, lines), daemon=True)
    reader.start()
    try:
        reader.join(DEADLINE_S)
        if reader.is_alive():
            pytest.fail(f"the run did not end within {DEADLINE_S} s")
    finally:
        _end(process)
    assert not _left_behind(output), "the run left processes behind"
    return "".join(lines), process.returncode


def _echo(process: subprocess.Popen[str], lines: list[str]) -> None:
    """Collect and print the output of a process until it has ended."""
    began = time.monotonic()
    with process:
        for line in process.stdout:
            lines.append(line)
            print(f"{time.monotonic() - began:6.1f} s  {line}", end="", flush=True)


def _end(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(120)


def _left_behind(output: Path) -> list[int]:
    """Return the processes that still have this run's output directory on their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                if str(output).encode() in (entry / "cmdline").read_bytes():
                    found.append(int(entry.name))
            except OSError:  # The process has exited in the meantime.
                continue
    return found


def learned(metrics: list[dict[str, Any]]) -> bool:
    """Check that the held-out reward improved over the run."""
    evaluations = [m["eval/reward"] for m in metrics if "eval/reward" in m]
    before, after = evaluations[0], evaluations[-1]
    return before >= 0.02 and after >= max(0.75, before + 0.25)
