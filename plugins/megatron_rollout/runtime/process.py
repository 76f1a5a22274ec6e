"""The base class of all cell processes: process lifetime, fault injection and tracing."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import signal
import subprocess

import psutil

from megatron_rollout.runtime.fault_injection import arm_fault
from megatron_rollout.runtime.ray_utils import own_host
from megatron_rollout.runtime.stacks import offer_stacks
from megatron_rollout.runtime.tracing import Span, take_spans

_libc = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1


def end_with_parent(how: int = signal.SIGKILL) -> None:
    """Ask the kernel to send the signal `how` to this process when its parent exits."""
    _libc.prctl(_PR_SET_PDEATHSIG, how)


@functools.cache
def kill_group_on_exit() -> None:
    """Kill this process's descendants, such as checkpoint writers, when it exits, even if by SIGKILL.

    A detached shell waits for a pipe to close and then kills the process group. Only a group leader does this.
    """
    if os.getpgrp() != os.getpid():
        return
    read_end, write_end = os.pipe()
    pipe = os.fdopen(write_end, "wb", buffering=0)
    os.register_at_fork(after_in_child=pipe.close)  # This reference also keeps the pipe open.
    script = "exec 3<&0 >/dev/null 2>&1; (read _ <&3; kill -KILL 0) &"
    subprocess.run(["/bin/sh", "-c", script], stdin=read_end, env={}, check=True)
    os.close(read_end)


class CellProcess:
    """Base class of the Ray actors that run the ranks of a cell."""

    def begin_process(self) -> None:
        """Set up a rank's process: allow stack dumps, and start an OS process group, so that its children die with it.

        If the parent is a raylet, the process also exits when the raylet does.
        """
        offer_stacks()
        with contextlib.suppress(OSError):  # The process is already a group leader.
            os.setpgid(0, 0)
        # Ray takes up to a minute to notice a dead node, and an orphan would hold its GPU memory until then.
        if psutil.Process(os.getppid()).name() == "raylet":
            end_with_parent()
            kill_group_on_exit()

    def identity(self) -> tuple[str, int]:
        """Return (hostname, pid), so that a driver on the same machine can watch the process directly."""
        return own_host(), os.getpid()

    def arm_fault(self, point: str, how: str) -> None:
        arm_fault(point, how)

    def take_timeline(self) -> list[Span]:
        """Return the spans that this process recorded since the last call."""
        return take_spans()
