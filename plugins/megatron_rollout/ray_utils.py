"""Start, wait for and kill Ray actors, with bounded waits."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any


def get(references: list[Any], timeout_s: float) -> list[Any]:
    """`ray.get` with a deadline and the remote error itself, not Ray's wrapping of it."""
    import ray

    try:
        return ray.get(references, timeout=timeout_s)
    except ray.exceptions.GetTimeoutError as error:
        raise TimeoutError(f"{len(references)} actors did not answer within {timeout_s} s") from error
    except ray.exceptions.RayTaskError as error:
        raise error.as_instanceof_cause() from error


def start_actors(actors: Sequence[Any], *starts: Callable[[Any], Any], timeout_s: float) -> list[int]:
    """Let the actors of one cell meet in a world of their own, whose store rank 0 serves, and make each of the calls
    `starts` on all of them. Returns the process ids of those on this host.

    Raises TimeoutError where one step takes longer than `timeout_s`, else what a rank raised. The processes are gone then.
    """
    pids: list[int] = []
    try:
        pids = local_pids(get([a.identity.remote() for a in actors], timeout_s))
        host, port = get([actors[0].serve_world_store.remote(timeout_s)], timeout_s)[0]
        get([a.join_world.remote(host, port, i, len(actors), timeout_s) for i, a in enumerate(actors)], timeout_s)
        for start in starts:
            get([start(a) for a in actors], timeout_s)
    except BaseException:
        kill_actors(actors, pids)
        raise
    return pids


def local_pids(identities: Sequence[tuple[str, int]]) -> list[int]:
    """The process ids among (host name, process id) that are of this host."""
    here = socket.gethostname()
    return [pid for host, pid in identities if host == here]


#: Seconds in which Ray may end a worker itself; one that goes without it is reported as an unexpected death.
_RAYS_TURN_S = 1.0


def kill_actors(actors: Sequence[Any], pids: Sequence[int], timeout_s: float = 10.0) -> None:
    """End actors for good, with the processes that they started. pids: of those on this host; they are gone before this
    returns. Elsewhere Ray kills them. Raises TimeoutError with what is left after `timeout_s`."""
    import ray

    for actor in actors:
        ray.kill(actor, no_restart=True)
    began = time.monotonic()
    while left := [one for pid in pids for one in _family(pid)]:
        waited = time.monotonic() - began
        for one in left:
            if waited < _RAYS_TURN_S and one in pids and not _is_stopped(one):
                continue
            with contextlib.suppress(ProcessLookupError):
                os.kill(one, signal.SIGKILL)
        if waited > timeout_s:
            raise TimeoutError(f"processes {left} are still there {timeout_s} s after SIGKILL")
        time.sleep(0.02)


def _family(worker: int) -> list[int]:
    """Live processes of the group that a worker leads (see `RolloutWorker`), whether or not it lives itself."""
    leader = process_stat(worker)
    if leader is not None and not _is_worker(worker):
        return []  # the number was given to somebody else since
    members = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return [pid for pid in members if (stat := process_stat(pid)) is not None and (pid == worker or stat[1] == worker)]


def _is_stopped(pid: int) -> bool:
    """Whether it was stopped by a signal: such a process hears nobody."""
    return (process_stat(pid) or ("",))[0] in ("T", "t")


def _is_worker(pid: int) -> bool:
    """Whether the process is a Ray worker. One that is ending has no command line any more."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            command = file.read()
            return not command or command.startswith(b"ray::")
    except OSError:
        return False


def process_stat(pid: int) -> tuple[str, int, int] | None:
    """(state, process group, session) of a process, None if it is gone or a zombie. One whose first thread has ended reads
    like a zombie, but its other threads still hold memory and ports."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rsplit(")", 1)[1].split()
    except OSError:
        return None
    state, group, session, threads = fields[0], int(fields[2]), int(fields[3]), int(fields[17])
    return None if state in ("Z", "X") and threads <= 1 else (state, group, session)
