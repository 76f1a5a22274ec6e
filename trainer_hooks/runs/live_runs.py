"""Find the live runs that have a process on this node, which a launch script or an upgrade would harm.

The answer comes from /proc, so a killed run leaves nothing to clean up. `install.py` imports this module before anything is
installed, so it needs only the standard library.
"""

from __future__ import annotations

import ctypes
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from trainer_hooks.events.heartbeat import keeps_beating

_VARIABLE = "MEGATRON_ROLLOUT_RUN"
#: The descriptors of `mark_driver`, which a restart keeps open.
driver_marks: list[int] = []


def mark_driver(directory: str) -> None:
    """Let this process count as the live driver of the run in `directory`, also while that run has no heartbeat."""
    # A Python that was built for an old glibc may lack `os.memfd_create`. A fork inherits the file, but has another ID.
    driver_marks.append(ctypes.CDLL(None).memfd_create(f"{_VARIABLE}-{os.getpid()}".encode(), 0))
    os.write(driver_marks[-1], os.fsencode(os.path.realpath(directory)))


def worker_variables(directory: str) -> dict[str, str]:
    """Return the environment variables by which the ranks and servers of the run in `directory` are recognized."""
    return {_VARIABLE: os.path.realpath(directory)}


def live_runs() -> dict[str, list[int]]:
    """Return the IDs of this node's processes by the directory of their run. What a dead run has left does not count."""
    processes: dict[str, list[int]] = defaultdict(list)
    with_driver = set()
    for pid in {int(name) for name in os.listdir("/proc") if name.isdecimal()} - {os.getpid()}:
        with suppress(OSError):  # The process has ended, or belongs to another user, whose runs we cannot harm.
            for directory, is_driver in _runs_of(pid):
                processes[directory].append(pid)
                if is_driver:
                    with_driver.add(directory)
    return {run: sorted(set(pids)) for run, pids in processes.items() if run in with_driver or keeps_beating(Path(run))}


def describe(directory: str, pids: list[int]) -> str:
    """Return the part of a refusal that names one of the `live_runs`, and how to stop it."""
    where = f"the run in {directory} is live on this node (process {pids[0]})"
    return f"{where}. First end it, with `megatron-rollout stop {directory}` if it has --run-dir"


def _runs_of(pid: int) -> Iterator[tuple[str, bool]]:
    """Yield each directory that a process may work for, and whether the process proves that its run is live."""
    for entry in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
        name, _, value = os.fsdecode(entry).partition("=")
        if name == _VARIABLE:
            yield value, False
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # The file has been closed.
            target = link.readlink()
            if target.name == f"memfd:{_VARIABLE}-{pid} (deleted)":
                yield os.fsdecode(link.read_bytes()), True
            # This finds the built-in trainer and drivers of other releases. A link shows the mode of its descriptor.
            elif target.name == "events.jsonl" and link.lstat().st_mode & 0o200:
                yield str(target.parent), False
