"""Confirm that killed ranks, also those on other nodes, have exited, so that a replacement finds their GPU memory free."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from megatron_rollout.runtime import ray_utils
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.health import Identity
from trainer_hooks.cells.supervision.nodes import run_on_node
from trainer_hooks.cells.supervision.stacks import stacks_of

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

#: How long one task waits for its processes. Another one follows if they are still there.
_TASK_S = 10.0
#: How long the ranks of a failed start may take to say which processes they are.
_IDENTITY_S = 2.0


class RemoteExits:
    """Kills a cell's processes on machines other than the driver's, and waits for their exit, with one task per node.

    Args:
        identities: The host name and process ID of each rank.
        nodes: The Ray node of each rank, or nothing if the nodes are unknown.
    """

    def __init__(self, identities: Sequence[Identity] = (), nodes: Sequence[str] = ()) -> None:
        self._pids: dict[str, list[int]] = defaultdict(list)
        for (host, pid), node in zip(identities, nodes, strict=False):
            if node and not ray_utils.local_pids([(host, pid)]):
                self._pids[node].append(pid)
        self._tasks: dict[str, ObjectRef] = {}

    def wait(self, timeout_s: float) -> None:
        """Raise TimeoutError unless all processes are gone within `timeout_s` seconds. It can be called again."""
        if not self._pids or not ray.is_initialized():
            return
        for node, pids in self._pids.items():
            if node not in self._tasks:
                self._tasks[node] = run_on_node(node, _kill_here, pids)
        done, _ = ray.wait(list(self._tasks.values()), num_returns=len(self._tasks), timeout=timeout_s)
        for node in [node for node, task in self._tasks.items() if task in done]:
            try:
                gone = ray.get(self._tasks.pop(node))
            except ray.exceptions.RayError:  # The node is lost or cannot run the task, so rely on Ray's own kill.
                gone = True
            if gone:
                del self._pids[node]
        if self._pids:
            raise TimeoutError(f"these processes on other nodes have not exited yet: {dict(self._pids)}")


class StartingRanks:
    """The actors of a cell that is starting, so that their processes can be inspected and killed if the start fails.

    Each actor is asked for its process ID early, because a dead actor cannot answer.
    """

    def __init__(self) -> None:
        self.actors: list[ActorHandle] = []
        self._identities: list[ObjectRef] = []

    def identify(self) -> None:
        """Request the host name and process ID of each actor that was added since the last call."""
        self._identities += [actor.identity.remote() for actor in self.actors[len(self._identities) :]]

    def stacks(self, nodes: Sequence[str]) -> str:
        """Return the Python stacks of the ranks whose processes are known. `nodes` holds the Ray node of each rank."""
        known = self._known()
        ranks = range(len(self.actors))
        nodes = [nodes[rank] if nodes and rank in known else "" for rank in ranks]
        return stacks_of([known.get(rank, ("", 0)) for rank in ranks], nodes)

    def _known(self) -> dict[int, Identity]:
        known: dict[int, Identity] = {}
        if self.actors and ray.is_initialized():
            self.identify()
            ray.wait(self._identities, num_returns=len(self._identities), timeout=_IDENTITY_S)
            for rank, call in enumerate(self._identities):
                with contextlib.suppress(ray.exceptions.RayError):
                    known[rank] = ray.get(call, timeout=0)
        return known

    def kill(self, nodes: Sequence[str], timeout_s: float) -> None:
        """Kill the actors, and wait up to `timeout_s` seconds for their known processes to exit.

        `nodes` holds the Ray node of each rank.
        """
        known = self._known()
        identities = list(known.values())
        remote = RemoteExits(identities, [nodes[rank] for rank in known] if nodes else [])
        deadline = time.monotonic() + timeout_s
        with contextlib.suppress(TimeoutError):
            ray_utils.kill_actors(self.actors, ray_utils.local_pids(identities), timeout_s)
        while (left_s := deadline - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                return remote.wait(left_s)


def _kill_here(pids: Sequence[int]) -> bool:
    try:
        ray_utils.kill_actors([], pids, _TASK_S)
    except TimeoutError:
        return False
    return True
