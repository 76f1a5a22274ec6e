"""Start, wait for and kill Ray actors, with bounded waits."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import importlib
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import psutil

from megatron_rollout.patches import patch


class _LazyRay:
    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module("ray"), name)


#: The `ray` module, imported on first use, so that commands which need no Ray can still import our modules.
ray: Any = _LazyRay()


def forbid_automatic_start() -> None:
    """Make Ray calls raise once this process has disconnected. By default, each of them would start a new node.

    Call this wherever threads or destructors may use Ray later. It does nothing before the first connection, because
    the scripts of slime and Miles rely on Ray to connect by itself.
    """
    if ray.is_initialized():
        reason = "A call after Ray's shutdown would start a node that listens on every interface."
        patch("ray._private.auto_init_hook", "enable_auto_connect", False, reason=reason)


def get(references: list[Any], timeout_s: float) -> list[Any]:
    """Call `ray.get`, raising the remote exception's own type, or TimeoutError after `timeout_s` seconds."""
    try:
        return ray.get(references, timeout=timeout_s)
    except ray.exceptions.GetTimeoutError as error:
        raise TimeoutError(f"{len(references)} actors did not answer within {timeout_s} s") from error
    except ray.exceptions.RayTaskError as error:
        raise error.as_instanceof_cause() from error


def start_actors(actors: Sequence[Any], *starts: Callable[[Any], Any], timeout_s: float) -> list[int]:
    """Create the `torch.distributed` world of one cell and initialize its actors. On any error, kill them.

    Args:
        actors: One actor per rank. Rank 0 serves the rendezvous store.
        *starts: Functions that make a remote call on an actor. Each one runs on all actors before the next.
        timeout_s: Timeout of each stage in seconds.

    Returns:
        The pids of the actors on this machine.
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


class HostName(str):
    """A hostname that also records the machine's boot id and PID namespace, as containers and VMs may share a name."""

    namespace: tuple[str, int]


def own_host() -> HostName:
    host = HostName(socket.gethostname())
    with open("/proc/sys/kernel/random/boot_id") as boot:
        host.namespace = boot.read(), os.stat("/proc/self/ns/pid").st_ino
    return host


def local_pids(identities: Sequence[tuple[str, int]]) -> list[int]:
    """Return the pids, among (hostname, pid) pairs, that are in this process's PID namespace on this machine.

    A hostname that is a plain string, and not a `HostName`, is compared by name only.
    """
    here = own_host()
    return [
        pid
        for host, pid in identities
        if (host.namespace == here.namespace if isinstance(host, HostName) else host == here)
    ]


def send_signal(pid: int, number: signal.Signals) -> None:
    """Send a signal, unless the process has ended since it was listed."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


#: Seconds to let Ray stop a worker before sending SIGKILL, which Ray would log as an unexpected death.
_RAY_KILL_GRACE_S = 1.0


def kill_actors(actors: Sequence[Any], pids: Sequence[int], timeout_s: float = 10.0) -> None:
    """Kill actors and their child processes, and wait until the local ones (`pids`) have exited.

    Raises:
        TimeoutError: Some processes still exist after `timeout_s` seconds.
    """
    with contextlib.suppress(ray.exceptions.RaySystemError):  # Ray has shut down, which ends the actors too.
        for actor in actors:
            ray.kill(actor, no_restart=True)
    began = time.monotonic()
    while survivors := [member for pid in pids for member in _family(pid)]:
        waited = time.monotonic() - began
        for member in survivors:
            if waited < _RAY_KILL_GRACE_S and member in pids and not is_stopped(member):
                continue
            send_signal(member, signal.SIGKILL)
        if waited > timeout_s:
            raise TimeoutError(f"processes {survivors} are still there {timeout_s} s after SIGKILL")
        time.sleep(0.02)
    for pid in pids:
        _remove_shared_memory(pid)


def _remove_shared_memory(pid: int) -> None:
    """Remove the /dev/shm files in which a dead process shared tensors. torch's cleanup dies with a Ray worker.

    Another container may use the same pid and /dev/shm, so a file stays while any process has it open or mapped.
    """
    for path in () if process_stat(pid) else glob.glob(f"/dev/shm/torch_{pid}_*"):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # The default, SIGIO, would end this process.
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # This fails if the file is in use.
            os.unlink(path)


def _family(worker: int) -> list[int]:
    """Return the live members of a worker's OS process group, even if the worker itself has exited."""
    leader = process_stat(worker)
    if leader is not None and not _is_worker(worker):
        return []  # The pid has been reused by another process.
    return [pid for pid in psutil.pids() if (stat := process_stat(pid)) and worker in (pid, stat.group)]


def is_stopped(pid: int) -> bool:
    """Return whether a signal or a debugger has stopped the process."""
    stat = process_stat(pid)
    return stat is not None and stat.status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


def _is_worker(pid: int) -> bool:
    """Return whether the process is a Ray worker. An exiting process has an empty command line."""
    try:
        command = psutil.Process(pid).cmdline()
    except psutil.Error as error:
        return isinstance(error, psutil.ZombieProcess)
    return not command or command[0].startswith("ray::")


class ProcessStat(NamedTuple):
    """A live process's status, as psutil names it, and the ids of its OS process group and its session."""

    status: str
    group: int
    session: int


def process_stat(pid: int) -> ProcessStat | None:
    """Describe a process, or return None if it has exited.

    A zombie with remaining threads counts as alive, because those threads still hold memory and ports.
    """
    try:
        process = psutil.Process(pid)
        status = process.status()
        if status in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) and process.num_threads() <= 1:
            return None
        return ProcessStat(status, os.getpgid(pid), os.getsid(pid))
    except (psutil.Error, OSError):
        return None
