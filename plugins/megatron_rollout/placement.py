"""Where the processes of cells run: Ray, started patiently, and placement groups that keep a cell on one node.

Ray is imported only inside functions.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megatron_rollout.patches import patched

logger = logging.getLogger(__name__)

#: Ray gives its own node 30 s to come up, which a busy machine may miss.
_ATTEMPTS = 4


def start_ray(**options: Any) -> None:
    """`ray.init(**options)`, tried again where the node only was too slow. Raises the last failure.

    A node of its own listens on loopback only, and so do the stores of its cells, which take the node's address. It gets
    the GPUs that this process sees: Ray's look for them finds none on some virtual machines.
    """
    os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")  # else every worker runs uv again
    os.environ.setdefault("RAY_worker_niceness", "0")  # 15 by default: whatever else runs would starve the cells
    import ray

    from megatron_rollout.device import gpu_count  # loads torch

    if local := "address" not in options:
        options["address"] = "local"  # Otherwise Ray joins any cluster that is running on this machine.
        options.setdefault("num_gpus", gpu_count())
    handler = signal.getsignal(signal.SIGTERM)
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            with _alone() if local else contextlib.nullcontext():
                ray.init(log_to_driver=False, logging_level="ERROR", include_dashboard=False, **options)
            if callable(handler) and threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, handler)  # the caller's own, which Ray has replaced
            return
        except Exception as error:  # Ray raises a bare Exception here; anything but slowness is raised on
            ray.shutdown()
            _kill_ray_children()
            if "timed out during startup" not in str(error) or attempt == _ATTEMPTS:
                raise
            logger.warning("Ray's node did not start in time (%d of %d attempts)", attempt, _ATTEMPTS)


@contextlib.contextmanager
def _alone() -> Iterator[None]:
    """Let a node that starts take the loopback address, as Ray does where it supports no clusters. On Linux it would
    listen on every interface, and run what anybody sends it."""
    from ray._private import ray_constants

    with patched(ray_constants, "ENABLE_RAY_CLUSTER", False, reason="Make a local Ray node listen on loopback only."):
        yield


def _kill_ray_children() -> None:
    """End the processes of a node that did not come up: Ray forgets those."""
    for children in Path("/proc/self/task").glob("*/children"):
        for pid in children.read_text().split():
            with contextlib.suppress(OSError):  # it has ended by itself
                if b"/ray/" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(int(pid), signal.SIGKILL)


# -- cells on nodes ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Cells:
    """`count` cells of `ranks` ranks each. span: consecutive ranks that talk inside every layer (TP·CP)."""

    count: int
    ranks: int
    span: int = 1

    def pieces(self, node_ranks: int) -> list[int]:
        """How many ranks of a cell go to one node together, where a node has room for `node_ranks`: all if they fit, else
        as many whole TP·CP groups as do."""
        if self.ranks <= node_ranks:
            return [self.ranks]
        size = node_ranks // self.span * self.span or node_ranks
        return [min(size, self.ranks - start) for start in range(0, self.ranks, size)]


def place_cells(roles: Mapping[str, Cells], *, gpus: float, timeout_s: float = 120.0) -> dict[str, list[list[Any]]]:
    """Room for all cells of a run: Ray's `scheduling_strategy` of each rank of each cell, by role.

    A cell is on one node; only one that is larger than any node is spread. If the node is lost, Ray finds the cell room on
    another. gpus: of one rank, which also has a CPU. Raises TimeoutError if something has no room after `timeout_s` seconds,
    with what is free on which node. Nothing stays reserved then.
    """
    import ray
    from ray.util import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    needs = {"CPU": 1.0} | ({"GPU": gpus} if gpus else {})
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    node_ranks = max((int(min(node.get(kind, 0) / need for kind, need in needs.items())) for node in nodes), default=0)
    places: dict[str, list[list[Any]]] = {role: [] for role in roles}
    ready: dict[Any, list[int]] = {}
    try:
        # Ray takes the emptiest node: after the small cells no node would be whole for a large one.
        for role, cells in sorted(roles.items(), key=lambda item: -item[1].ranks):
            pieces = cells.pieces(node_ranks or cells.ranks)
            for _ in range(cells.count):
                group = placement_group([{kind: need * size for kind, need in needs.items()} for size in pieces])
                places[role].append(
                    [PlacementGroupSchedulingStrategy(group, rank // pieces[0]) for rank in range(cells.ranks)]
                )
                ready[group.ready()] = pieces
        _, waiting = ray.wait(list(ready), num_returns=len(ready), timeout=timeout_s)
        if waiting:
            sizes = [size for one in waiting for size in ready[one]]
            raise TimeoutError(_shortage(sizes, sum(map(len, ready.values())), needs, timeout_s))
    except BaseException:
        give_back(cell[0].placement_group for cells in places.values() for cell in cells)
        raise
    return places


def _shortage(waiting: Sequence[int], total: int, needs: Mapping[str, float], timeout_s: float) -> str:
    import ray
    from ray._private.state import available_resources_per_node

    def amounts(ranks: int) -> str:
        return " and ".join(f"{need * ranks:g} {kind}" for kind, need in needs.items())

    free = available_resources_per_node()
    nodes = [
        f"{node['NodeManagerAddress']} has "
        + " and ".join(
            f"{free.get(node['NodeID'], {}).get(k, 0):g} of {node['Resources'].get(k, 0):g} {k}" for k in needs
        )
        for node in ray.nodes()
        if node["Alive"]
    ]
    wanted = ", ".join(f"{count} x {amounts(ranks)}" for ranks, count in sorted(Counter(waiting).items()))
    return (
        f"{len(waiting)} of {total} groups of ranks found no node with enough room within {timeout_s:g} s: they need "
        f"{wanted}, each on one node; free is: {'; '.join(nodes)}"
    )


def give_back(groups: Iterable[Any], timeout_s: float = 30.0) -> None:
    """Remove placement groups and wait until they are; Ray kills what runs in them. Raises TimeoutError."""
    from ray.util import placement_group_table, remove_placement_group

    groups = list(groups)
    for group in groups:
        remove_placement_group(group)
    deadline = time.monotonic() + timeout_s
    for group in groups:
        while placement_group_table(group).get("state") != "REMOVED":
            if time.monotonic() > deadline:
                raise TimeoutError(f"placement group {group.id.hex()} is not removed after {timeout_s:g} s")
            time.sleep(0.05)


class Cluster:
    """What a trainer leaves to rollout cells: as many ranks as the nodes of `bundles_per_node` have together. A rank has a
    CPU, and a GPU with `use_gpus`."""

    def __init__(self, bundles_per_node: Sequence[int], *, use_gpus: bool) -> None:
        self.world_size = sum(bundles_per_node)
        self.use_gpus = use_gpus
        self._places: list[list[Any]] = []

    def place(self, cells: Cells, timeout_s: float = 120.0) -> list[list[Any]]:
        """As `place_cells`, once. Raises ValueError unless the cells need just these bundles."""
        if (needed := cells.count * cells.ranks) != self.world_size:
            raise ValueError(
                f"{cells.count} rollout cells of {cells.ranks} ranks need {needed} bundles, the cluster has "
                f"{self.world_size}"
            )
        if not self._places:
            self._places = place_cells({"rollout": cells}, gpus=int(self.use_gpus), timeout_s=timeout_s)["rollout"]
        return self._places

    def shutdown(self) -> None:
        """Give the bundles back; Ray kills what runs in them. Idempotent."""
        import ray

        places, self._places = self._places, []
        if ray.is_initialized():  # else Ray has removed them already, and asking would start a new cluster
            give_back(cell[0].placement_group for cell in places)
