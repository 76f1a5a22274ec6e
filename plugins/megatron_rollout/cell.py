"""One rollout cell as its owner sees it: a few Ray actors, one of which (the leader) takes the requests."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import Empty, SimpleQueue
from types import TracebackType
from typing import Any

from megatron_rollout.types import CellFailed, GenerationOutput, GenerationRequest, RolloutSpec, TokenDelta

#: What a cell has for its driver.
Item = GenerationOutput | TokenDelta | CellFailed
#: The actors of a cell, by its index; rank 0 is the leader.
MakeActors = Callable[[int], Sequence[Any]]


class CellDead(RuntimeError):
    """The cell's leader is gone or does not answer; the message names the cell and why."""


class RolloutCell:
    """`index`: among the rollout cells. `actors`: one handle a rank, rank 0 the leader.

    A replacement is another object, so that what is said of these processes is never taken for news of its own. version:
    of the run's weights that they hold, None if they lack them, for `reason`. url: where the leader serves HTTP, if it does.
    """

    def __init__(self, index: int, actors: Sequence[Any]) -> None:
        self.index = index
        self.actors = list(actors)
        self.pids: list[int] = []
        self.version: int | None = None
        self.reason = "without weights"
        self.url = ""

    @property
    def leader(self) -> Any:
        return self.actors[0]

    def start(self, spec: RolloutSpec, *, timeout_s: float, seed: int = 1) -> None:
        """Build the cell's world, models and engines. Raises as `start_actors`. seed: of the run."""
        options: dict[str, Any] = dict(cell=self.index, timeout_s=timeout_s, seed=seed + self.index)
        self.pids = start_actors(self.actors, lambda a: a.start_rollout.remote(spec, **options), timeout_s=timeout_s)

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        """Hand samples to the leader; does not wait."""
        self.leader.submit.remote(requests, stream)

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Item]:
        """What came since the last call. Raises CellDead if the leader is gone or silent for `timeout_s`."""
        return self._ask(self.leader.collect.remote(max_wait_s), timeout_s)

    def call(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """Execute a command on every rank; returns the leader's result."""
        return self._ask(self.call_async(command, deadline_s=deadline_s, **arguments), deadline_s + 5)

    def call_async(self, command: str, /, *, deadline_s: float, **arguments: Any) -> Any:
        """As `call`, as a Ray reference: the way to have several cells at it at once."""
        return self.leader.call.remote(command, deadline_s, **arguments)

    def abort(self, request_ids: list[str] | None = None) -> None:
        self.leader.abort.remote(request_ids)

    def captured(self, timeout_s: float) -> list[GenerationOutput]:
        """What was served over HTTP since the last call."""
        return self._ask(self.leader.captured.remote(), timeout_s)

    def _ask(self, reference: Any, timeout_s: float) -> Any:
        import ray

        try:
            return ray.get(reference, timeout=timeout_s)
        except ray.exceptions.GetTimeoutError as error:
            raise CellDead(f"rollout cell {self.index} did not answer within {timeout_s} s") from error
        except ray.exceptions.RayActorError as error:
            cause = str(error).strip().partition("\n")[0] or type(error).__name__
            raise CellDead(f"rollout cell {self.index} died: {cause}") from error

    def kill(self, timeout_s: float = 10.0) -> None:
        """SIGKILL every rank and wait until they are gone (a process that was only stopped is gone too, then)."""
        kill_actors(self.actors, self.pids, timeout_s)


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


def take_all[T](queue: SimpleQueue[T], max_wait_s: float) -> list[T]:
    """Everything that is in a queue, in order; waits up to `max_wait_s` for the first."""
    items: list[T] = []
    with contextlib.suppress(Empty):
        items.append(queue.get(timeout=max_wait_s))
        while True:
            items.append(queue.get_nowait())
    return items


class Threads(ThreadPoolExecutor):
    """A `ThreadPoolExecutor` whose `with` waits for its threads unless the caller is interrupted: what they wait for is
    about to be ended, and may take half an hour otherwise."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        interrupted = error is not None and not isinstance(error, Exception)
        self.shutdown(wait=not interrupted, cancel_futures=interrupted)
