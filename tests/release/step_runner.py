"""Run one step of `run_gpu.py` within a time limit, and leave no process behind."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
#: Seconds that a step gets after its time limit, to have its stacks taken and to clean up.
ENDING_S = 45.0
_STACKS_S = 20.0
#: A step's Python processes write their stacks on this signal, through the module in this folder.
_STACKS_SIGNAL, _STACKS_MODULE = signal.SIGURG, ROOT / "tests/release/stack_dumps"
_KILLED_S = 30.0
_PR_SET_CHILD_SUBREAPER = 36


def run_step(
    words: Sequence[str], limit_s: float, log: Path, variables: Mapping[str, str], *, stacks: Path | None = None
) -> dict[str, Any]:
    """Run a command in the repository's root, and return its status, seconds and result.

    The status is "passed", "partly skipped", "skipped" (all tests), "failed" or "out of time". The result is the last JSON
    line or pytest's summary. This kills all descendants of the calling process afterwards, so the caller must have no other
    children. If the command runs out of time, the stacks of all its processes are first written to the file `stacks`.
    """
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Adopt orphaned descendants.
    began = time.monotonic()
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", **variables}
    if stacks:
        stacks.unlink(missing_ok=True)
        paths = [*filter(None, [environment.get("PYTHONPATH")]), str(_STACKS_MODULE)]
        environment |= {"PYTHONPATH": os.pathsep.join(paths), "STACKS_FILE": str(stacks)}
    ending_s = ENDING_S
    with open(log, "w") as file:
        process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            cwd=ROOT,
            env=environment,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # A shell's background jobs ignore SIGINT.
        )
        try:
            code: int | None = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            code = None
            if stacks:
                _write_stacks(stacks)
                ending_s -= _STACKS_S
        finally:
            _end(process, ending_s)
    if stacks and code is not None:
        stacks.unlink(missing_ok=True)
    result = _result(log)
    status = {0: "passed", None: "out of time"}.get(code, "failed")
    if status == "passed" and isinstance(result, str) and re.search(r"\b[1-9]\d* skipped", result):
        status = "partly skipped" if "passed" in result else "skipped"
    return {"status": status, "seconds": round(time.monotonic() - began, 1), "result": result}


def write_record(path: Path, entries: Mapping[str, Any]) -> None:
    """Replace a JSON file atomically."""
    partial = path.with_suffix(".tmp")
    partial.write_text(json.dumps(entries, indent=1) + "\n")
    partial.replace(path)


def _write_stacks(path: Path) -> None:
    """Append the Python stacks of all descendants, and then the native ones for as long as `_STACKS_S` allows.

    Only the native stacks show a hang inside NCCL, or after the interpreter has shut down. They need gdb or cuda-gdb.
    """
    until = time.monotonic() + _STACKS_S
    pids = _descendants()
    debugger = shutil.which("gdb") or shutil.which("cuda-gdb")
    with open(path, "a", buffering=1) as file:
        for pid in pids:
            with contextlib.suppress(OSError):  # The process may have exited.
                command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
                print(f"== Python stacks of process {pid}: {command[:300]}", file=file)
                os.kill(pid, _STACKS_SIGNAL)
                time.sleep(min(0.2, _STACKS_S / 4 / len(pids)))
        if debugger is None:
            print("== There are no native stacks, because neither gdb nor cuda-gdb is installed.", file=file)
            return
        for pid in pids:
            print(f"== Native stacks of process {pid}", file=file)
            words = [debugger, "-batch", "-nx", "-readnever", "-p", str(pid), "-ex", "thread apply all backtrace 24"]
            try:
                subprocess.run(
                    words, stdin=subprocess.DEVNULL, stdout=file, stderr=file, timeout=until - time.monotonic()
                )
            except subprocess.TimeoutExpired:
                print("== No time is left for more.", file=file)
                return


def _end(process: subprocess.Popen[Any], ending_s: float) -> None:
    """Interrupt the step so that it cleans up, and kill what remains. Raise TimeoutError if a process survives."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(ending_s)
    until = time.monotonic() + _KILLED_S
    while time.monotonic() < until:
        for pid in _descendants():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        try:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:  # No child is left.
            return
        time.sleep(0.1)
    raise TimeoutError(f"processes {_descendants()} are still there {_KILLED_S:g} s after SIGKILL")


def _descendants() -> list[int]:
    """Return the pids of all descendants of this process, in any session."""
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process may have exited.
            parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
    found = [os.getpid()]
    for pid in found:
        found += [child for child, parent in parents.items() if parent == pid]
    return found[1:]


def _result(log: Path) -> Any:
    lines = [line for line in log.read_text(errors="replace").splitlines() if line.strip()]
    for from_end, line in enumerate(reversed(lines)):
        if re.match(r"=* ?\d+ (passed|failed|skipped|error)", line):  # NCCL and asyncio may print after the summary.
            return line.strip("= ")
        if line.startswith("{") and from_end < 20:
            try:
                return json.loads(line)
            except json.JSONDecodeError:
                continue
    return lines[-1].strip() if lines else ""
