"""Inspect a process that makes no progress: check whether it is compiling a kernel, and dump its threads' stacks."""

from __future__ import annotations

import ctypes
import faulthandler
import functools
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from megatron_rollout.runtime.ray_utils import send_signal

#: The timeout for one kernel compilation, in seconds. A replacement would take as long, so a false alarm would repeat.
COMPILE_S = 1200.0
#: Parts of the paths of the code that compiles or tunes kernels.
_COMPILERS = (
    "/triton/compiler/",
    "/triton/runtime/autotuner.py",
    "/triton/runtime/build.py",
    "/cutlass/base_dsl/",
    "/tilelang/jit/",
    "/torch/_dynamo/convert_frame.py",
    "/torch/_inductor/compile_fx.py",
    "/torch/utils/cpp_extension.py",
)
_DUMP_SIGNAL = signal.SIGUSR2
_DUMP_S = 1.0
_MFD_CLOEXEC = 1
_MOST_CHARACTERS = 16384


def is_compiling(thread_id: int | None) -> bool:
    """Return whether a thread of this process is inside a kernel compiler."""
    frame = sys._current_frames().get(thread_id or 0)
    while frame is not None:
        if any(part in frame.f_code.co_filename for part in _COMPILERS):
            return True
        frame = frame.f_back
    return False


class StackFile(NamedTuple):
    """Where a process dumps its thread stacks on a signal: its pid, and its descriptor of an in-memory file."""

    pid: int
    descriptor: int


@functools.cache
def offer_stacks() -> StackFile:
    """Install a signal handler through which other processes on this node can get this process's stacks.

    They call `take_stacks` with the result. The handler needs no GIL, so it works in a hung process.
    """
    # A Python that was built for an old glibc, as conda's and uv's are, may lack `os.memfd_create`.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"stacks", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "cannot create a file in memory for the stacks")
    faulthandler.register(_DUMP_SIGNAL, descriptor, all_threads=True)
    return StackFile(os.getpid(), descriptor)


def take_stacks(files: Sequence[StackFile]) -> list[str]:
    """Make processes that are about to be killed dump their thread stacks, and return one text per process.

    Stopped processes are resumed with SIGCONT, so that they can respond.
    """
    for file in files:
        send_signal(file.pid, _DUMP_SIGNAL)
        send_signal(file.pid, signal.SIGCONT)
    time.sleep(_DUMP_S)
    return [
        _read(file) or "The process wrote no stacks. It has exited, or is blocked in the kernel.\n" for file in files
    ]


def _read(file: StackFile) -> str:
    """Return the end of a process's stack dump, which has its oldest threads, or "" if it cannot be read."""
    try:
        return Path(f"/proc/{file.pid}/fd/{file.descriptor}").read_text(errors="replace")[-_MOST_CHARACTERS:]
    except OSError:
        return ""
