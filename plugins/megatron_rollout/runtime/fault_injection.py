"""Fault injection points, at which tests make a process fail."""

from __future__ import annotations

import os
import signal
import time

#: The kinds of failure that can be injected.
HOWS = ("SIGKILL", "SIGSTOP", "exception")
#: A harmless one-second delay, used in benchmarks.
DELAY = "delay"

_armed: dict[str, str] = {}


class InjectedFault(RuntimeError):
    """Raised by `fault_point` where the armed fault is an exception."""


def arm_fault(point: str, how: str) -> None:
    """Make this process fail once, the next time it reaches `point`. The point "now" fails immediately."""
    if how not in (*HOWS, DELAY):
        raise ValueError(f"the kind of fault must be one of {', '.join((*HOWS, DELAY))}, got {how!r}")
    _armed[point] = how
    if point == "now":
        fault_point(point)


def fault_point(point: str) -> None:
    how = _armed.pop(point, None)  # `pop` is atomic, so only one thread triggers the fault.
    if how == DELAY:
        time.sleep(1.0)
    elif how == "exception":
        raise InjectedFault(f"injected at {point!r}")
    elif how is not None:
        os.kill(os.getpid(), getattr(signal, how))
