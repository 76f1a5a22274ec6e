"""Keep a restarted run off the nodes on which it has failed, as far as other nodes are free.

The frameworks reserve all GPUs in one placement group, and start their servers there before any cell exists. So the
nodes are chosen in that call. The failed nodes' GPUs are reserved until Ray has placed the group. A label selector on the
group itself would also apply when Ray replaces a lost node, and could then leave the run without GPUs that work.
"""

from __future__ import annotations

import logging
import math
import time
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from megatron_rollout.patches import require
from megatron_rollout.runtime.ray_utils import ray
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.hardware import Slot, describe_gpus, live_nodes
from trainer_hooks.events.ledger import MEMORY_S, Ledger
from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints.log_replay import earlier_logs, readable_events

logger = logging.getLogger(__name__)

#: Ray frees the GPUs of the previous driver node by node. That is over once its count has not changed for `_SETTLE_S`.
_SETTLE_S = 2.0
_SETTLE_ROUNDS = 15
#: Seconds after which a placement group that should fit counts as pending.
_PLACEMENT_S = 15.0


def failed_nodes(events: Iterable[Event], now: float, ledger: Ledger | None = None) -> list[str]:
    """Return the IDs of the nodes that a restart should avoid, the worst first.

    Nodes with a confirmed GPU fault come first. The others are ranked by the number of launches of the last day in which
    they have failed, then by the latest such launch, and then by their failures. A failure on N nodes counts 1/N for each.
    Counting launches keeps the many retries of one outage from outweighing a node that ends every launch. A node's failures
    are forgotten once a later launch has committed a step on it, but a confirmed fault is not. `ledger` sees the events.
    """
    ledger = ledger or Ledger()
    launch = 0
    suspicions: list[tuple[int, str, float]] = []  # The launch, the node, and its fraction of the failure.
    serving: dict[int, set[str]] = defaultdict(set)  # By launch.
    trained_in: dict[str, int] = {}  # The last launch that has committed a step on each node.
    for event in events:
        ledger.see(event)
        launch += event.kind == "run_started"
        if event.kind == "committed":
            trained_in |= dict.fromkeys(serving.pop(launch, ()), launch)
        elif event.get("outcome") == "serving":
            serving[launch].update(node for node, _ in event["places"])
        elif event.time > now - MEMORY_S:
            nodes = _suspects_in(event)
            serving[launch].difference_update(nodes)
            suspicions += [(launch, node, 1 / len(nodes)) for node in nodes]
    by_launch: dict[str, dict[int, float]] = defaultdict(dict)
    failures: dict[str, float] = defaultdict(float)
    for launch, node, fraction in suspicions:
        if launch >= trained_in.get(node, 0):
            by_launch[node][launch] = max(by_launch[node].get(launch, 0.0), fraction)
            failures[node] += fraction
    rank = {node: (sum(shares.values()), max(shares), failures[node]) for node, shares in by_launch.items()}
    rank |= {node: (math.inf, 0, count) for node, count in Counter(node for node, _ in ledger.excluded_gpus).items()}
    return sorted(rank, key=rank.__getitem__, reverse=True)


def _suspects_in(event: Event) -> list[str]:
    if event.kind == "place" and event["outcome"] in ("failed", "cut_off", "unreachable"):
        return list(dict.fromkeys(node for node, _ in event["places"]))
    return list(event["nodes"]) if event.kind == "nodes_suspected" else []


def nodes_to_avoid(suspects: Sequence[str], gpus: Mapping[str, int], free: Mapping[str, int], needed: int) -> list[str]:
    """Return as many of the `suspects`, in their order, as the run can do without.

    Args:
        gpus: The number of GPUs of each live node, and `free` the number that nothing has reserved.
        needed: The run's GPUs.
    """
    # The frameworks expect whole nodes, so the rest of one that another job uses is no substitute.
    whole = min(needed, max((gpus.get(node, 0) for node in suspects), default=0))
    room = {node: count for node, count in free.items() if count >= whole}
    avoided = []
    for node in suspects:
        if free.get(node) and sum(room.values()) - room.get(node, 0) >= needed:
            avoided.append(node)
            room.pop(node, None)
    return avoided


def place_beside(suspects: Sequence[str], needed: int, create: Callable[[], Any]) -> Any:
    """Return the placement group of `needed` GPUs that `create` requests, on other nodes than `suspects` if it fits."""
    gpus = gpus_by_node()
    if not nodes_to_avoid(suspects, gpus, gpus, needed):
        return create()
    free = _settled_free_gpus(needed)
    avoided = nodes_to_avoid(suspects, gpus, free, needed)
    blockers = [reserve_on(node, free[node]) for node in avoided]
    try:
        await_placement(blockers)
        group = create()
        if avoided and await_placement([group]):
            addresses = live_nodes()
            names = ", ".join(addresses.get(node, node) for node in avoided)
            logger.warning("The run avoids the nodes on which it has failed: %s.", names)
        return group
    finally:
        for blocker in blockers:
            ray.util.remove_placement_group(blocker)


def leave_failing_gpus(places: Iterable[Sequence[Slot]]) -> None:
    """Raise RecoveryTimeout, which saves and restarts the run, if it can do without the nodes of one of these places.

    Otherwise the run goes on, because its restart would have to start on the GPUs that keep failing.
    """
    for slots in places:
        gpus, nodes = gpus_by_node(), list(dict.fromkeys(slot.node for slot in slots))
        in_use = sum(gpus.values()) - int(ray.available_resources().get("GPU", 0))
        if nodes and nodes_to_avoid(nodes, gpus, gpus, in_use) == nodes:
            raise RecoveryTimeout(
                f"the cell or server on {describe_gpus(slots)} keeps failing, and other GPUs are free"
            )


def reserve_on(node: str, gpus: int) -> Any:
    """Request a placement group of one bundle on a node."""
    return ray.util.placement_group([{"GPU": gpus}], bundle_label_selector=[{"ray.io/node-id": node}])


def free_gpus() -> dict[str, int]:
    """Return the GPUs of each node that nothing has reserved."""
    resources = require("ray._private.state", "available_resources_per_node", reason="A restart counts the free nodes.")
    return {node: int(amounts.get("GPU", 0)) for node, amounts in resources().items()}


def gpus_by_node() -> dict[str, int]:
    """Return the number of GPUs of each live node."""
    return {node["NodeID"]: int(node["Resources"].get("GPU", 0)) for node in ray.nodes() if node["Alive"]}


def _settled_free_gpus(needed: int) -> dict[str, int]:
    """Return the free GPUs of each node, after a bounded wait for Ray to release those of the previous driver."""
    free: dict[str, int] = {}
    for _ in range(_SETTLE_ROUNDS):
        previous, free = free, free_gpus()
        if free == previous and sum(free.values()) >= needed:
            break
        time.sleep(_SETTLE_S)
    return free


def await_placement(groups: Sequence[Any]) -> bool:
    """Wait up to `_PLACEMENT_S`, and return whether Ray has placed all these groups."""

    def are_placed() -> bool:
        return all(ray.util.placement_group_table(group)["state"] == "CREATED" for group in groups)

    return wait_until(are_placed, _PLACEMENT_S, 0.1)


def suspects_of(args: Namespace, ledger: Ledger | None = None) -> list[str]:
    """Return `failed_nodes` of the run in --output-dir, including its launches before a start-over."""
    log = Path(args.output_dir, "events.jsonl")
    return failed_nodes(readable_events([*earlier_logs(log), log]), time.time(), ledger)
