"""Record the Python stacks of Ray actors that are about to be killed, on whichever nodes they run."""

from __future__ import annotations

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence

import psutil

from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.ray_utils import ray
from megatron_rollout.runtime.stacks import StackFile, take_stacks
from trainer_hooks.cells.supervision.health import Identity
from trainer_hooks.cells.supervision.nodes import run_on_node

#: How long other nodes get to answer. The kill waits for this.
_NODES_S = 8.0
_MOST_CHARACTERS = 16384
#: The target of a descriptor that `offer_stacks` has opened.
_STACK_FILE = "/memfd:stacks"
_THREAD = re.compile(r"^(?:Current thread|Thread) 0x.*\n", re.MULTILINE)


def stacks_of(identities: Sequence[Identity], nodes: Sequence[str] = (), label: str = "rank") -> str:
    """Return the stacks of some actors and their descendants as text, or "" if none can be reached.

    Args:
        nodes: The Ray node of each actor. Without them, only the actors on this machine are included.
        label: What the text calls an actor, before its number.
    """
    here: dict[int, int] = {}
    elsewhere: dict[str, dict[int, int]] = defaultdict(dict)
    for number, (host, pid) in enumerate(identities):
        if ray_utils.local_pids([(host, pid)]):
            here[number] = pid
        elif number < len(nodes) and nodes[number]:
            elsewhere[nodes[number]][number] = pid
    tasks = []
    if elsewhere and ray.is_initialized():
        tasks = [run_on_node(node, _dump_here, pids) for node, pids in elsewhere.items()]
    dumps = _dump_here(here)
    if tasks:
        for task in ray.wait(tasks, num_returns=len(tasks), timeout=_NODES_S)[0]:
            with contextlib.suppress(ray.exceptions.RayError):  # The node is lost.
                dumps |= ray.get(task, timeout=_NODES_S)
    return summarize(dumps, label)


def summarize(dumps: Mapping[int, str], label: str) -> str:
    """Merge stack dumps into one text that lists each distinct stack once, with the actors that have it.

    The deepest stacks come first, because idle threads have shallow ones.
    """
    owners: dict[str, set[int]] = defaultdict(set)
    for number, dump in dumps.items():
        for stack in _THREAD.split(dump):
            if stack.strip() not in ("", "<no Python frame>"):
                owners[stack.strip("\n")].add(number)
    parts = []
    for stack in sorted(owners, key=lambda stack: ("File " in stack, -stack.count("\n"))):
        numbers = ", ".join(map(str, sorted(owners[stack])))
        order = " (most recent call first)" if "File " in stack else ""
        parts.append(f"{label} {numbers}{order}:\n{stack}\n")
    return "\n".join(parts)[:_MOST_CHARACTERS]


def _dump_here(pids: Mapping[int, int]) -> dict[int, str]:
    dumps: dict[int, str] = defaultdict(str)
    files: dict[StackFile, int] = {}
    for number, actor in pids.items():
        for pid in _with_descendants(actor):
            if ray_utils.is_stopped(pid):  # Do not resume it, because the run has continued without it.
                dumps[number] += f"Thread 0x0\n  Process {pid} is stopped by a signal or a debugger.\n"
            elif file := _stack_file(pid):
                files[file] = number
    if files:
        for number, dump in zip(files.values(), take_stacks(list(files)), strict=True):
            dumps[number] += f"Thread 0x0\n{dump}"
    return dict(dumps)


def _with_descendants(pid: int) -> list[int]:
    """Return a process and its descendants, except for forked children, which share their parent's stack file.

    Forked children are recognized by having their parent's command line.
    """
    family = [pid]
    for member in family:
        with contextlib.suppress(psutil.Error):  # The process may have exited.
            parent = psutil.Process(member)
            for child in parent.children():
                with contextlib.suppress(psutil.Error):
                    if child.cmdline() != parent.cmdline():
                        family.append(child.pid)
    return family


def _stack_file(pid: int) -> StackFile | None:
    """Return the file to which a process dumps its stacks on a signal, or None if it has set up no such handler.

    The signal would kill a process without the handler.
    """
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/fd/{descriptor}").startswith(_STACK_FILE):
                    return StackFile(pid, int(descriptor))
    return None
