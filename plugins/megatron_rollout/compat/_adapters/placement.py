"""The options that `Cluster` had in b584427, where it handed out one Ray bundle per rank."""

from __future__ import annotations

from typing import Any

OPTIONS = {"cpus_per_bundle": 1, "strategy": "PACK", "name": "rollout"}


def place_on_bundles(current: Any, cluster: Any, cells: Any, timeout_s: float = 120.0) -> list[list[Any]]:
    """Use the old placement if the program has passed an old option or asked for bundles."""
    if vars(cluster).keys().isdisjoint([*OPTIONS, "sorted_bundles"]):
        return current(cluster, cells, timeout_s)
    from megatron_rollout.compat.frozen.placement import _place

    return _place(current, cluster, cells, timeout_s)
