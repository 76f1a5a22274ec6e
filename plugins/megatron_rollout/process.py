"""The base class of all cell processes: process lifetime, fault injection and tracing."""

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
    """Ask the kernel to send the signal `how` to this process when its parent exits."""
    _libc.prctl(_PR_SET_PDEATHSIG, how)


class CellProcess:
    """Base class of the Ray actors that run the ranks of a cell."""

    def begin_process(self) -> None:
        """Start an OS process group, so that children can be killed with this process, and exit with the raylet."""
        with contextlib.suppress(OSError):  # The process is already a group leader.
            os.setpgid(0, 0)
        # Ray takes up to a minute to notice a dead node, and an orphan would hold its GPU memory until then.
        with open(f"/proc/{os.getppid()}/comm") as parent:
            if parent.read().strip() == "raylet":
                end_with_parent()

    def identity(self) -> tuple[str, int]:
        """Return (hostname, pid), so that a driver on the same machine can watch the process directly."""
        return socket.gethostname(), os.getpid()

    def arm_fault(self, point: str, how: str) -> None:
        """Arm a fault in this process. See `fault_injection.arm_fault`."""
        arm_fault(point, how)

    def take_timeline(self) -> list[Span]:
        """Return the spans that this process recorded since the last call."""
        return take_spans()
