"""How a dead cell is found, and why it is dead: every deadline, the causes, one cell's heartbeat."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from megatron_rollout.ray_utils import get, process_stat

#: Seconds in which an answer that is there can be fetched, and a heartbeat's.
_FETCH_S, _BEAT_S = 60.0, 1.0
#: (host name, process id)
Identity = tuple[str, int]


@dataclass(frozen=True)
class CellTimeouts:
    """Deadlines in seconds. None of them is how a dead process is found: that is `heartbeat_s` * `heartbeat_misses`
    (and the kernel, which closes a dead process's connections at once).

    start_s: a new process until it has built what it holds (imports, model construction).
    heartbeat_s, heartbeat_misses: one beat is expected each `heartbeat_s`; so many missed ones in a row are a death.
    progress_s: a cell that says it is working must move its progress counter within this time.
    configure_s: forming a cross-cell group, its members starting at different moments included.
    collective_s: one bucket of a cross-cell all-reduce, waiting for slower cells included.
    attempt_s: from the opening of an attempt until every vote must be in, for the answer to a vote, and for other work
        on a whole batch. Not how a hang is found: that is `progress_s`.
    heal_s: transfer of a cell's whole state. transfer_stall_s: longest silence of the peer within it.
    refit_s: one pair's refit. checkpoint_s: writing one checkpoint.
    kill_s: SIGKILL until the process is reaped.
    """

    start_s: float = 300.0
    heartbeat_s: float = 0.5
    heartbeat_misses: int = 3
    progress_s: float = 120.0
    configure_s: float = 30.0
    collective_s: float = 60.0
    attempt_s: float = 14400.0
    heal_s: float = 600.0
    transfer_stall_s: float = 20.0
    refit_s: float = 120.0
    checkpoint_s: float = 600.0
    kill_s: float = 20.0

    @property
    def detection_s(self) -> float:
        """Longest time until a silent process is declared dead."""
        return self.heartbeat_s * (self.heartbeat_misses + 1)


class DeathKind(Enum):
    EXIT = "exit"
    OUT_OF_MEMORY = "out_of_memory"
    EXCEPTION = "exception"
    NO_HEARTBEAT = "no_heartbeat"
    HANG = "hang"
    NEVER_STARTED = "never_started"
    NODE_LOST = "node_lost"
    FAILED_HEAL = "failed_heal"
    FAILED_COMMIT = "failed_commit"


@dataclass(frozen=True)
class DeathCause:
    kind: DeathKind
    detail: str = ""

    def __str__(self) -> str:
        kind = self.kind.value.replace("_", " ")
        return f"{kind}: {self.detail}" if self.detail else kind


def death_of(error: BaseException) -> DeathCause | None:
    """Why the process is dead, None if `error` is no death: the process raised it and lives. A call that was not
    answered in time counts as a hang."""
    import ray

    text = first_line(error)
    exited = isinstance(error, ray.exceptions.RayActorError)
    why = str(error).lower() if exited else ""
    # its memory monitor's words; others only suggest the possibility
    if isinstance(error, ray.exceptions.OutOfMemoryError) or "running low on memory" in why:
        return DeathCause(DeathKind.OUT_OF_MEMORY, text)
    if isinstance(error, ray.exceptions.NodeDiedError) or ("node where" in why and ("died" in why or "dead" in why)):
        return DeathCause(DeathKind.NODE_LOST, text)
    if exited:
        return DeathCause(DeathKind.EXIT, text)
    return DeathCause(DeathKind.HANG, text) if isinstance(error, TimeoutError) else None


def first_line(error: BaseException) -> str:
    """The error in one line. Of what a remote call raised: the error there, without Ray's traceback around it."""
    error = getattr(error, "cause", None) or error
    lines = str(error).strip().splitlines()
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


def answers_of[K: Hashable](
    calls: Mapping[K, Any],
    deadline: float,
    failed: Callable[[K, str], None],
    *,
    grace_s: float,
    objection: Callable[[Any], str] = lambda answer: "",
) -> dict[K, Any]:
    """Remote calls that wait for each other: {key: what the call returned, or the exception it raised}.

    deadline: on the monotonic clock. objection(answer): why it counts as a failure, too, "" if it does not. At the
    first failure, or at the deadline, `failed(key, cause)` is called, once, to free the others; whoever has not
    answered `grace_s` seconds after it gets a TimeoutError.
    """
    import ray

    answers: dict[K, Any] = {}
    waiting = {reference: key for key, reference in calls.items()}
    until, told = deadline, False
    while waiting:
        done, _ = ray.wait(list(waiting), num_returns=1, timeout=max(0.0, until - time.monotonic()))
        if done:
            key = waiting.pop(done[0])
            answer: Any
            try:
                (answer,) = get(done, _FETCH_S)
            except Exception as error:  # raised there, or a death: judged by the caller
                answer = error
            answers[key] = answer
            cause = first_line(answer) if isinstance(answer, Exception) else objection(answer)
        elif told:
            return answers | {key: TimeoutError("it did not answer") for key in waiting.values()}
        else:
            key, cause = next(iter(waiting.values())), "it had not answered at the deadline"
        if cause and not told:
            told, until = True, time.monotonic() + grace_s
            failed(key, cause)
    return answers


#: What a rank answers: a counter that moves with every piece of work done (micro-batch, bucket, chunk); "idle",
#: "working", or "waiting" for other cells; what it does, for messages and for deadlines of its own.
Beat = tuple[int, str, str]


class Pulse:
    """Judges one cell by its beats. Pure.

    Two things are watched, because neither is enough: *liveness* (a stopped process sends no beat) and *progress* (a
    cell that beats but stands still while it says that it works hangs: one of its ranks may have been stopped, or its
    collective may never end). A cell that waits for others is not blamed for standing still: the one it waits for is.
    """

    def __init__(self, timeouts: CellTimeouts) -> None:
        self._timeouts = timeouts
        refit_s = timeouts.refit_s + timeouts.progress_s  # it has a deadline of its own, which says more
        self._limits = {"start": timeouts.start_s, "checkpoint": timeouts.checkpoint_s, "refit": refit_s}
        self._last: Beat = (0, "idle", "")
        self._misses = 0
        self._still_s = 0.0

    def judge(self, beat: Beat | None, elapsed_s: float) -> DeathCause | None:
        """Why the cell is dead, None if it is not. beat: None if none came since the last call, `elapsed_s` ago. Of a
        longer pause, which is the watcher's own, two beats' time counts."""
        if beat is None:
            self._misses += 1
        else:
            self._misses = 0
            if beat != self._last or beat[1] != "working":
                self._still_s = 0.0
            self._last = beat
        counter, activity, phase = self._last
        if activity == "working":
            self._still_s += min(elapsed_s, 2 * self._timeouts.heartbeat_s)
            limit = self._limits.get(phase, self._timeouts.progress_s)
            if self._still_s > limit:
                return DeathCause(DeathKind.HANG, f"no progress in phase {phase!r} beyond {counter} within {limit:g} s")
        if self._misses >= self._timeouts.heartbeat_misses:
            return DeathCause(DeathKind.NO_HEARTBEAT, f"{self._misses} heartbeats in a row were missed")
        return None


class Heartbeat:
    """Of one cell, whose processes have answered before: from now on silence is silence, not a slow start. Its ranks are
    asked in turn: a beat is a call a cell, however large that is."""

    def __init__(self, actors: Sequence[Any], identities: Sequence[Identity], timeouts: CellTimeouts) -> None:
        self._actors = actors
        self._identities = identities
        self._pulse = Pulse(timeouts)
        self._beats: list[Beat] = [(0, "idle", "")] * len(actors)
        self._turn = 0
        self._asked = actors[0].beat.remote()
        self._checked = time.monotonic()

    def check(self) -> DeathCause | None:
        """Each `heartbeat_s`: take a rank's answer and ask the next. Returns why the cell is dead, None if it is not. A
        process of this host that is gone is seen at once, whatever Ray knows by then."""
        import ray

        here = socket.gethostname()
        gone = [rank for rank, (host, pid) in enumerate(self._identities) if host == here and process_stat(pid) is None]
        if gone:  # Ray may know why: its memory monitor kills, too
            self._asked = self._actors[gone[0]].beat.remote()
        done, _ = ray.wait([self._asked], timeout=0.2 if gone else 0)
        try:
            beat: Beat | None = ray.get(done[0], timeout=_BEAT_S) if done else None
        except ray.exceptions.GetTimeoutError:
            beat = None
        except Exception as error:  # whatever it is, this cell cannot be watched any more
            return death_of(error) or DeathCause(DeathKind.EXCEPTION, first_line(error))
        if gone:
            return DeathCause(DeathKind.EXIT, f"process {self._identities[gone[0]][1]} is gone")
        elapsed_s, self._checked = time.monotonic() - self._checked, time.monotonic()
        if beat is None:
            return self._pulse.judge(None, elapsed_s)
        self._beats[self._turn] = beat
        self._turn = (self._turn + 1) % len(self._actors)
        self._asked = self._actors[self._turn].beat.remote()
        return self._pulse.judge(_of_cell(self._beats), elapsed_s)


def _of_cell(beats: Sequence[Beat]) -> Beat:
    """It works if a rank works, and it has moved if a rank has."""
    activities = {activity for _, activity, _ in beats}
    activity = next((a for a in ("working", "waiting") if a in activities), "idle")
    return sum(counter for counter, _, _ in beats), activity, beats[0][2]
