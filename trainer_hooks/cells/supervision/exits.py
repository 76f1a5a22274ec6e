"""Say which Ray worker has ended and how. Ray keeps no exit status, but a crash leaves its signal in the worker's log."""

from __future__ import annotations

import contextlib
import glob
import os
import re
from pathlib import Path

from megatron_rollout.patches import require
from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.nodes import run_on_node

#: The description of a process's exit when Ray has only seen its connection close.
VANISHED = "has ended abruptly"
#: How long another node gets to read a log. The cell's kill waits for this.
_NODE_S = 3.0
_TAIL_BYTES = 1 << 16


def how_it_ended(message: str) -> str:
    """Describe how a process exited, given the message of Ray's `ActorDiedError`, as in "has received SIGTERM"."""
    if "receives a SIGTERM" in message:
        return "has received SIGTERM"
    if status := re.search(r"exits with an exit code (\d+)", message):
        return f"has exited with status {status[1]}"
    if reason := re.search(r"The actor is dead because (?!its worker process has died)(.+?)(\. |\.?$)", message, re.M):
        return f"has ended because {reason[1]}"
    return VANISHED


def describe_exit(message: str) -> str:
    """Describe which process exited and how, given the message of Ray's `ActorDiedError`.

    Return "" if it names none.
    """
    named = re.search(r"^\tpid: (\d+)$.*^\tip: (\S+)$", message, re.M | re.S)
    return f"{describe_process(int(named[1]), named[2])} {how_it_ended(message)}" if named else ""


def describe_process(pid: int, node: str) -> str:
    """Name a Ray worker and its log for an operator."""
    log = _log_of(pid)
    return f"process {pid} on {node}" + (f" (log: {log})" if log else "")


def last_signal(identity: tuple[str, int], node_id: str) -> str:
    """Return the name of the signal that crashed a Ray worker, from its log, or "" if the log has none or is unreadable."""
    if not (log := _log_of(identity[1])):
        return ""
    if ray_utils.local_pids([identity]):
        return _signal_in(log)
    if node_id:
        with contextlib.suppress(ray.exceptions.RayError):
            return str(ray.get(run_on_node(node_id, _signal_in, log), timeout=_NODE_S))
    return ""


def _log_of(pid: int) -> str:
    """Return a shell pattern for a worker's stderr. All nodes of a cluster have the same directory of logs."""
    node = require("ray._private.worker", "_global_node", reason="Only Ray's own node knows its directory of logs.")
    return "" if node is None else os.path.join(node.get_logs_dir_path(), f"worker-*-{pid}.err")


def _signal_in(pattern: str) -> str:
    with contextlib.suppress(OSError, ValueError):
        path = Path(max(glob.glob(pattern), key=os.path.getmtime))  # Process IDs are reused.
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - _TAIL_BYTES))
            if crash := re.search(rb"\*\*\* (SIG[A-Z]+) received", file.read()):
                return crash[1].decode()
    return ""
