"""Start Ray and reserve placement groups that keep each cell on one node. Ray is imported lazily."""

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
from typing import Any

import psutil

from megatron_rollout.patches import patched, require
from megatron_rollout.runtime.ray_utils import ray

logger = logging.getLogger(__name__)

# Ray allows a local node only 30 s to start, which a busy machine can exceed.
_ATTEMPTS = 4


def without_api_server() -> contextlib.AbstractContextManager[object]:
    """Return a context manager that keeps Ray from starting its API server. Every Ray node must be started within it.

    That server would query cloud metadata addresses.
    """
    reason = "Ray's API server queries cloud metadata addresses, even without a dashboard."
    return patched("ray._private.node.Node", "start_api_server", lambda node, **_: None, reason=reason)


def start_ray(**options: Any) -> None:
    """Call `ray.init(**options)`, and retry if the node times out during startup.

    Without `address`, the new node listens only on the loopback interface. It gets the GPU count from torch, because
    Ray's own detection fails on some virtual machines.
    """
    if os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0") == "0":  # Otherwise every worker runs uv again.
        ray._private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = False  # Ray reads the variable at its import.
    os.environ.setdefault("RAY_worker_niceness", "0")  # At the default of 15, other processes would starve the cells.
    os.environ.setdefault("RAY_prestart_worker_first_driver", "0")  # `ray.init` would wait forever for one that dies.
    from megatron_rollout.runtime.device import gpu_count  # Imported late, because it loads torch.

    if local := "address" not in options:
        options["address"] = "local"  # Otherwise Ray joins any cluster that is running on this machine.
        options.setdefault("num_gpus", gpu_count())
    handler = signal.getsignal(signal.SIGTERM)
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            reason = "Make a local Ray node listen on loopback only."  # By default, it accepts work on every interface.
            loopback_only = patched("ray._private.ray_constants", "ENABLE_RAY_CLUSTER", False, reason=reason)
            with without_api_server(), loopback_only if local else contextlib.nullcontext():
                ray.init(log_to_driver=False, logging_level="ERROR", include_dashboard=False, **options)
            if callable(handler) and threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, handler)  # Restore the caller's handler, which Ray replaced.
            return
        except Exception as error:  # Ray raises a bare Exception here. Only a slow start is retried.
            ray.shutdown()
            _kill_ray_children()
            if "timed out during startup" not in str(error) or attempt == _ATTEMPTS:
                raise
            logger.warning("Ray's node did not start in time (%d of %d attempts)", attempt, _ATTEMPTS)


@contextlib.contextmanager
def connected_ray() -> Iterator[None]:
    """Connect to Ray for the duration of a block: to the cluster that `ray.init()` would find, or else to a new node."""
    if ray.is_initialized():
        yield
        return
    reason = "Find out whether `ray.init()` would join a cluster or start a node."
    find = require(
        "ray._private.services", "get_ray_address_from_environment", reason=reason, params=["addr", "temp_dir"]
    )
    address = find(None, None)
    start_ray(**{} if address in (None, "local") else {"address": address})
    try:
        yield
    finally:
        ray.shutdown()


def _kill_ray_children() -> None:
    """Kill the processes that Ray leaves behind after a failed start."""
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):  # The process may have exited already.
            if any("/ray/" in word for word in child.cmdline()):
                child.kill()


@dataclass(frozen=True)
class Cells:
    """`count` cells of `ranks` ranks each. `span` (TP x CP) consecutive ranks should share a node."""

    count: int
    ranks: int
    span: int = 1

    def pieces(self, node_ranks: int) -> list[int]:
        """Split a cell's ranks among nodes that fit `node_ranks` each, keeping TP x CP groups whole. Return the counts."""
        if self.ranks <= node_ranks:
            return [self.ranks]
        size = node_ranks // self.span * self.span or node_ranks
        return [min(size, self.ranks - start) for start in range(0, self.ranks, size)]


def place_cells(roles: Mapping[str, Cells], *, gpus: float, timeout_s: float = 120.0) -> dict[str, list[list[Any]]]:
    """Reserve one CPU and `gpus` GPUs per rank. Return Ray's scheduling strategies by role, cell and rank.

    A cell spans nodes only if it is larger than every node.

    Raises:
        TimeoutError: Some cell has no room after `timeout_s` seconds. Nothing stays reserved.
    """
    from ray.util import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    needs = {"CPU": 1.0} | ({"GPU": gpus} if gpus else {})
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    node_ranks = max((int(min(node.get(kind, 0) / need for kind, need in needs.items())) for node in nodes), default=0)
    strategies: dict[str, list[list[Any]]] = {role: [] for role in roles}
    ready: dict[Any, list[int]] = {}
    try:
        # Place large cells first. Ray picks the emptiest node, so small cells would leave no node entirely free.
        for role, cells in sorted(roles.items(), key=lambda item: -item[1].ranks):
            pieces = cells.pieces(node_ranks or cells.ranks)
            for _ in range(cells.count):
                group = placement_group([{kind: need * size for kind, need in needs.items()} for size in pieces])
                strategies[role].append(
                    [PlacementGroupSchedulingStrategy(group, rank // pieces[0]) for rank in range(cells.ranks)]
                )
                ready[group.ready()] = pieces
        _, waiting = ray.wait(list(ready), num_returns=len(ready), timeout=timeout_s)
        if waiting:
            sizes = [size for reference in waiting for size in ready[reference]]
            raise TimeoutError(_shortage(sizes, sum(map(len, ready.values())), needs, timeout_s))
    except BaseException:
        give_back(cell[0].placement_group for cells in strategies.values() for cell in cells)
        raise
    return strategies


def _shortage(waiting: Sequence[int], total: int, needs: Mapping[str, float], timeout_s: float) -> str:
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
        f"{wanted}, each on one node; free resources: {'; '.join(nodes)}"
    )


def give_back(groups: Iterable[Any], timeout_s: float = 30.0) -> None:
    """Remove placement groups, which kills their actors. Raise TimeoutError if that exceeds `timeout_s`."""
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
    """The Ray resources that a trainer gives to rollout cells. Nothing is reserved before `place`.

    Args:
        bundles_per_node: The number of bundles on each node, one per rank. Only the total is used.
        use_gpus: Whether a bundle has one GPU in addition to its CPU.
    """

    def __init__(self, bundles_per_node: Sequence[int], *, use_gpus: bool) -> None:
        self.world_size = sum(bundles_per_node)
        self.use_gpus = use_gpus
        #: The scheduling strategies of each placement group that is reserved.
        self.reservation: list[list[Any]] = []

    def place(self, cells: Cells, timeout_s: float = 120.0) -> list[list[Any]]:
        """Reserve placement groups for the cells once, and return Ray's scheduling strategies, nested as [cell][rank].

        Raises:
            ValueError: The cells do not need exactly this cluster's bundles.
            TimeoutError: Some cell found no room within `timeout_s` seconds.
        """
        if (needed := cells.count * cells.ranks) != self.world_size:
            raise ValueError(
                f"{cells.count} servers of {cells.ranks} ranks need {needed} bundles, the cluster has {self.world_size}"
            )
        if not self.reservation:
            self.reservation = place_cells({"rollout": cells}, gpus=int(self.use_gpus), timeout_s=timeout_s)["rollout"]
        return self.reservation

    def shutdown(self, timeout_s: float = 30.0) -> None:
        """Release the placement groups, which kills their actors, and wait for that. The call is idempotent."""
        strategies = self.reservation
        self.reservation = []
        if ray.is_initialized():  # Otherwise the groups are gone, and any Ray call would start a new cluster.
            give_back((cell[0].placement_group for cell in strategies), timeout_s)
