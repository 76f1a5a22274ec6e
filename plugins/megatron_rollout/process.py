"""What every process of a cell has, whatever it computes: an end with its node, fault points at which tests break it, and a
timeline of what it did."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

_libc = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1


def end_with_parent(how: int = signal.SIGKILL) -> None:
    """The kernel sends this process `how` when the one that started it is gone."""
    _libc.prctl(_PR_SET_PDEATHSIG, how)


class CellProcess:
    """Base of the actors that are ranks of cells."""

    def begin_process(self) -> None:
        """First of all: what this process starts can be ended with it, and it does not outlive its node."""
        with contextlib.suppress(OSError):  # it leads a group already
            os.setpgid(0, 0)
        # Ray's own look-out for a dead node takes up to a minute, for which an orphan would keep its memory.
        with open(f"/proc/{os.getppid()}/comm") as parent:
            if parent.read().strip() == "raylet":
                end_with_parent()

    def identity(self) -> tuple[str, int]:
        """(host name, process id): who shares the host can watch the process itself."""
        return socket.gethostname(), os.getpid()

    def arm_fault(self, point: str, how: str) -> None:
        """See `arm_fault` below; tests only."""
        arm_fault(point, how)

    def take_timeline(self) -> list[Span]:
        """What this process did since the last call."""
        return take_spans()


# -- fault points: where tests break a process, to see what a run survives ---------------------------------------------

#: How a process can be broken.
HOWS = ("SIGKILL", "SIGSTOP", "exception")
#: What `arm_fault` takes besides, for measurements: a pause of a second, which breaks nothing.
DELAY = "delay"

_armed: dict[str, str] = {}


class InjectedFault(RuntimeError):
    """Raised by `fault_point` where the armed fault is an exception."""


def arm_fault(point: str, how: str) -> None:
    """The next time this process comes to `point` it breaks, once ("now": at once). Raises ValueError for another
    `how`."""
    if how not in (*HOWS, DELAY):
        raise ValueError(f"a fault is one of {', '.join((*HOWS, DELAY))}, got {how!r}")
    _armed[point] = how
    if point == "now":
        fault_point(point)


def fault_point(point: str) -> None:
    """Break here if armed for it. Raises InjectedFault."""
    how = _armed.pop(point, None)  # atomic: one thread gets it
    if how == DELAY:
        time.sleep(1.0)
    elif how == "exception":
        raise InjectedFault(f"injected at {point!r}")
    elif how is not None:
        os.kill(os.getpid(), getattr(signal, how))


# -- timeline: light, and always on ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Span:
    """track: what goes on side by side in one process. begin, end: seconds since the epoch, as all processes have it."""

    track: str
    name: str
    begin: float
    end: float
    details: dict[str, Any]


#: Older ones are forgotten.
_spans: deque[Span] = deque(maxlen=4096)


def add_span(track: str, name: str, begin: float, end: float, **details: Any) -> None:
    """Keep a span that is over; times by `time.time()`."""
    _spans.append(Span(track, name, begin, end, details))


@contextlib.contextmanager
def span(track: str, name: str, **details: Any) -> Iterator[None]:
    """What happens inside is one span."""
    begin = time.time()
    try:
        yield
    finally:
        add_span(track, name, begin, time.time(), **details)


def take_spans() -> list[Span]:
    """The spans since the last call, in the order in which they ended."""
    taken = []
    while _spans:
        taken.append(_spans.popleft())
    return taken
