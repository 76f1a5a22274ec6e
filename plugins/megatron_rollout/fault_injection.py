"""Fault injection points, at which tests make a process fail."""

from __future__ import annotations

import os
import signal
import time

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
