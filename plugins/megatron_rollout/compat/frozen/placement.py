"""The interface that `Cluster` had in b584427, where it handed out one Ray bundle per rank."""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence
from typing import Any

from megatron_rollout.compat._adapters import placement as old
from megatron_rollout.compat.frozen.layout import Bundle, CellGrid, sort_bundles

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")


class _ClusterMembers:
    """These share `Cluster.reservation` with the current interface, so that resources are never reserved twice.

    They keep the bundle of each rank in the attribute `sorted_bundles`.
    """

    @property
    def num_gpus_per_node(self: Any) -> int:
        return max(self.bundles_per_node)

    @property
    def placement_groups(self: Any) -> list[Any]:
        return self.init_placement_groups()

    @property
    def bundles(self: Any) -> list[Bundle]:
        """The bundle of each rank."""
        self.init_placement_groups()
        self.sorted_bundles = vars(self).get("sorted_bundles") or _locate(self, 120.0)
        return list(self.sorted_bundles)

    def init_placement_groups(
        self: Any,
        strategy: str | None = None,
        *,
        unified: bool = False,
        one_node_each: bool = False,
        timeout_s: float = 120.0,
    ) -> list[Any]:
        """Reserve one placement group per node, or a single one with `unified`. Later calls return the same groups."""
        from ray.util import placement_group
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        if not self.reservation:
            resources = {"CPU": self.cpus_per_bundle} | ({"GPU": 1} if self.use_gpus else {})
            strategy = "STRICT_PACK" if one_node_each else strategy or self.strategy
            try:
                for count in [self.world_size] if unified else self.bundles_per_node:
                    group = placement_group([resources] * count, strategy, name=f"{self.name}-{uuid.uuid4().hex[:8]}")
                    self.reservation.append([PlacementGroupSchedulingStrategy(group, index) for index in range(count)])
                self.sorted_bundles = sort_bundles(_locate(self, timeout_s, probe_gpus=self.use_gpus))
            except BaseException:
                self.shutdown()
                raise
        return [places[0].placement_group for places in self.reservation]

    def scheduling(self: Any, bundle: Bundle) -> Any:
        """Return Ray's `scheduling_strategy` for an actor in `bundle`."""
        return next(
            place for place in self.reservation[bundle.group] if place.placement_group_bundle_index == bundle.index
        )

    def relocate(self: Any, timeout_s: float = 120.0) -> list[Bundle]:
        """Return the bundles that Ray has moved away from a lost node."""
        before, now = self.bundles, {(b.group, b.index): b for b in _locate(self, timeout_s)}
        self.sorted_bundles = [
            b if now[b.group, b.index].node_id == b.node_id else now[b.group, b.index] for b in before
        ]
        return [bundle for bundle in self.sorted_bundles if bundle not in before]


def _locate(cluster: Any, timeout_s: float, *, probe_gpus: bool = False) -> list[Bundle]:
    """Wait until all bundles are on live nodes, and describe them. Probing GPU ids needs idle bundles."""
    import ray

    deadline = time.monotonic() + timeout_s
    while True:
        hosts = {node["NodeID"]: node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}
        tables = [ray.util.placement_group_table(places[0].placement_group) for places in cluster.reservation]
        if all(t["state"] == "CREATED" and set(t["bundles_to_node_id"].values()) <= hosts.keys() for t in tables):
            break
        if time.monotonic() > deadline:
            wanted, free = list(cluster.bundles_per_node), ray.available_resources()
            raise TimeoutError(f"{cluster.name}: no place for {wanted} bundles within {timeout_s:g} s; free: {free}")
        time.sleep(0.05)
    ranks = [(group, place) for group, places in enumerate(cluster.reservation) for place in places]
    gpus = [None] * len(ranks)
    if probe_gpus:
        probe = ray.remote(num_cpus=0, num_gpus=1)(lambda: str(ray.get_gpu_ids()[0]))
        gpus = ray.get([probe.options(scheduling_strategy=place).remote() for _, place in ranks], timeout=timeout_s)
    bundles = []
    for (group, place), gpu in zip(ranks, gpus, strict=True):
        node = tables[group]["bundles_to_node_id"][place.placement_group_bundle_index]
        bundles.append(Bundle(group, place.placement_group_bundle_index, node, hosts[node], gpu))
    return bundles


def _place(current: Any, cluster: Any, cells: Any, timeout_s: float) -> list[list[Any]]:
    """Place cells on the bundles of a cluster that was built or reserved with the old interface."""
    if not cluster.reservation:
        cluster.sorted_bundles = []  # They belonged to a reservation that was released.
    if old.OPTIONS.keys() & vars(cluster).keys():
        unified = cells.span > cluster.num_gpus_per_node
        cluster.init_placement_groups(
            unified=unified, one_node_each=cells.span > 1 and not unified, timeout_s=timeout_s
        )
    places = current(cluster, cells, timeout_s)
    ranks = [cluster.scheduling(bundle) for bundle in cluster.sorted_bundles]
    return [ranks[start : start + cells.ranks] for start in range(0, len(ranks), cells.ranks)] or places


def check_room(bundles: Sequence[Bundle], grid: CellGrid) -> None:
    """Raise ValueError unless there is exactly one bundle per rank."""
    if len(bundles) != grid.world_size:
        raise ValueError(
            f"{grid.num_cells} rollout cells of {grid.ranks_per_cell} ranks need {grid.world_size} bundles, "
            f"the cluster has {len(bundles)}"
        )


def rank_placement(bundles: Sequence[Bundle], grid: CellGrid) -> list[tuple[int, int]]:
    """Return the (placement group, bundle) of each rollout rank, given `bundles` in slot order."""
    check_room(bundles, grid)
    places = [bundles[grid.slot_of_rank(rank)] for rank in range(grid.world_size)]
    return [(bundle.group, bundle.index) for bundle in places]


def cell_bundles(bundles: Sequence[Bundle], grid: CellGrid, cell: int) -> list[Bundle]:
    """Return a cell's bundles by local rank, given `bundles` in slot order."""
    check_room(bundles, grid)
    return [bundles[grid.slot(cell, local)] for local in range(grid.ranks_per_cell)]
