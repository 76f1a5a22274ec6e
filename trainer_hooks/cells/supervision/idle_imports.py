"""Let a warm spare do its imports with the CPU time that the run leaves idle.

Ray imports an actor's modules before any of the actor's code runs, so the priority has to change when the worker starts.
Ray therefore runs this file in place of the interpreter: `python idle_imports.py SECONDS WORKER_SCRIPT ARGUMENT...`.
It must import only the standard library, because the worker has not received the driver's `sys.path` yet.
"""

from __future__ import annotations

import contextlib
import gc
import os
import runpy
import shlex
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

#: The fields of a runtime environment with which Ray starts a worker with its own interpreter and no wrapper.
_PLAIN_FIELDS = {"env_vars", "working_dir", "py_modules", "excludes", "config", "worker_process_setup_hook"}


def launcher(runtime_env: Mapping[str, object]) -> str | None:
    """Return the command that starts Ray workers like this one at idle CPU priority, or None if that is not possible."""
    if {name for name, value in runtime_env.items() if value} - _PLAIN_FIELDS:
        return None
    with ThreadPoolExecutor(1) as pool:  # This thread may be left with the lower priority.
        return shlex.join([sys.executable, __file__]) if pool.submit(_can_leave_idle_priority).result() else None


def _can_leave_idle_priority() -> bool:
    """Return whether a thread may raise its priority again from idle. That needs CAP_SYS_NICE or a high RLIMIT_NICE."""
    try:
        if os.sched_getscheduler(0) != os.SCHED_OTHER:
            return False
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    except OSError:
        return False
    return True


def leave(*, children: bool = True) -> None:
    """Restore normal CPU priority for all threads of this process and, with `children`, of the processes it started."""
    changed = True
    while changed:  # A thread may start another one in the meantime.
        changed = False
        for thread in _threads(_family() if children else {os.getpid()}):
            with contextlib.suppress(OSError):  # It has ended.
                if os.sched_getscheduler(thread) == os.SCHED_IDLE:
                    os.sched_setscheduler(thread, os.SCHED_OTHER, os.sched_param(0))
                    changed = True


def _family() -> set[int]:
    """Return this process, the members of the process group that it leads, and their descendants."""
    family = {os.getpid()}
    parents = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            _, parent, group, *_ = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            parents[pid] = int(parent)
            if int(group) == os.getpid():
                family.add(pid)
    while more := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= more
    return family


def _threads(pids: set[int]) -> Iterator[int]:
    for pid in pids:
        with contextlib.suppress(OSError):
            yield from map(int, os.listdir(f"/proc/{pid}/task"))


def _run(seconds: str, script: str, *arguments: str) -> None:
    """Run a script at idle CPU priority for at most `seconds`, so that a spare also gets ready on a fully busy node."""
    lowered = threading.Event()

    def limit() -> None:
        lowered.wait()
        time.sleep(float(seconds))
        leave(children=False)  # The search for children is slow while a starved thread can hold the GIL.
        leave()

    threading.Thread(target=limit, name="background-limit", daemon=True).start()  # It keeps the usual priority.
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    lowered.set()
    gc.disable()  # Imports leave little garbage, but trigger many collections. The spare's constructor turns it on.
    sys.argv = [script, *arguments]
    sys.path[0] = os.path.dirname(script)
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    _run(*sys.argv[1:])
