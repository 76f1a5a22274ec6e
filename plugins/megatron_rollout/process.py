"""What every process of a cell has, whatever it computes: an end with its node, fault points at which tests break it, and a
timeline of what it did."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket

from megatron_rollout.fault_injection import arm_fault
from megatron_rollout.tracing import Span, take_spans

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
