"""End a Ray driver without `ray.shutdown`, which can abort the process and make a finished run look failed.

That call shuts the driver's gRPC queues down, and a late operation on one then fails with `ASSERTION FAILED:
grpc_cq_begin_op`. A process that ends anyway does not need it, because Ray ends a job when its driver's socket closes.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import sys
import threading
import time
from typing import NoReturn

import psutil

from megatron_rollout.patches import PatchError, require
from megatron_rollout.runtime.ray_utils import ray

#: How long the workers' last lines may take to arrive. Ray waits as long at its own exit.
_LAST_LINES_S = 0.5


def exit_if_driver() -> None:
    """If this process is connected to Ray, end it with status 0 as Python would: after its threads and exit handlers."""
    if not ray.is_initialized():
        return
    atexit.unregister(ray.shutdown)
    threading._shutdown()  # type: ignore[attr-defined]  # `multiprocessing` ends its children with the same two calls.
    atexit._run_exitfuncs()
    time.sleep(_LAST_LINES_S)
    for file in gc.get_objects():  # Python would flush the files that are still open when it frees them.
        if issubclass(type(file), io.TextIOWrapper | io.BufferedWriter):
            with contextlib.suppress(OSError, ValueError):
                file.flush()
    exit_now(0)


def exit_now(status: int) -> NoReturn:
    """End this process, and the Ray node that it has started if any, without waiting for threads or exit handlers."""
    if "ray" in sys.modules and ray.is_initialized():
        with contextlib.suppress(PatchError, OSError):  # Another version of Ray merely leaves some lines and files.
            _disconnect()
        _kill_own_workers()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # The reader may have closed the pipe.
            stream.flush()
    os._exit(status)


def _disconnect() -> None:
    """Print the workers' lines that Ray holds back as repetitions, and delete the objects that an own node has spilled."""
    reason = "A driver ends without `ray.shutdown`, which can abort it."
    require("ray._private.worker", "disconnect", reason=reason)()
    if (node := require("ray._private.worker", "_global_node", reason=reason)) and node.is_head():
        node.destroy_external_storage()


def _kill_own_workers() -> None:
    """Kill what a raylet of this process has started. The raylet dies with us, but its agents would stay for a minute."""
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):  # A process may have exited already.
            for process in child.children(recursive=True) if child.name() == "raylet" else ():
                with contextlib.suppress(psutil.Error):
                    process.kill()
