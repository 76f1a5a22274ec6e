"""Track the nodes and GPUs under cells: lost nodes, faulty GPUs and spares.

When a node dies, Ray moves its placement group bundles to another node as soon as one has room, possibly never. GPUs
that a cell has left stay reserved, so that Ray cannot hand them out as spares.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.events.ledger import Gpu, GpuSet

logger = logging.getLogger(__name__)

#: Minimum seconds between two routine queries of Ray's node table.
_REFRESH_S = 2.0
#: Seconds for which a node counts as new. Ray needs five health checks of up to 13 s to notice that another is lost.
_NEW_S = 70.0


class Hardware:
    """Tells a fleet which nodes and GPUs its cells run on. Without a `table`, the hardware never changes."""

    #: The table in which cells can move to other GPUs, if there is one.
    table: SlotTable | None = None

    def refresh(self) -> None:
        """Update the view of the cluster. Called with every heartbeat, so it must not block."""
        if self.table is not None:
            self.table.refresh()

    def available(self, cell: int) -> bool:
        """Return whether the cell has hardware to start on."""
        return self.table is None or self.table.available(cell)

    def describe(self, cell: int, ranks: Sequence[int]) -> str:
        """Name the GPUs of these ranks (all if empty), or return "" if they are unknown."""
        slots = self.slots_of(cell)
        return describe_gpus(slot for rank, slot in enumerate(slots) if not ranks or rank in ranks)

    def slots_of(self, cell: int) -> Sequence[Slot]:
        """Return the slots (node and GPU) of the cell's ranks, or an empty sequence if they are unknown."""
        return ()

    def known_faulty(self, cell: int) -> bool:
        """Return whether one of the cell's GPUs is confirmed faulty."""
        return self.table is not None and self.table.known_faulty(cell)


class SharedHardware(Hardware):
    """One role's view of GPUs that several roles share. What one role excludes is excluded for all.

    Args:
        table: The run's GPUs.
        started_on: The slots on which the role last started each cell. The caller keeps this up to date.
    """

    def __init__(self, table: SlotTable, started_on: Mapping[int, list[Slot]]) -> None:
        self.table = self._table = table
        self._started_on = started_on

    def slots_of(self, cell: int) -> list[Slot]:
        return self._started_on.get(cell) or self._table.of_cell(cell)


@dataclass(frozen=True)
class Slot:
    """Where one rank runs: its bundle in a Ray placement group, its node and its GPU.

    Attributes:
        node: Ray's node ID, or "" while the bundle has no node.
        address: The node's IP address.
        gpu: The GPU's index on the node. None unless the bundle holds exactly one GPU.
    """

    group: Any
    bundle: int
    node: str = ""
    address: str = ""
    gpu: int | None = None

    @property
    def strategy(self) -> Any:
        """Ray's scheduling strategy for starting an actor or task in this slot."""
        return ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(self.group, self.bundle)


class SlotTable(Hardware):
    """Maps every rank to its current slot, and follows Ray's changes to the nodes. Thread-safe.

    Args:
        slots: The slots at the start of the run. Cell i owns `cell_size` consecutive slots from `i * cell_size`.
            Further slots may follow, for example those of rollout engines.
        cell_size: Ranks per cell.
        faulty: The GPUs that are confirmed faulty. A set is not copied, so that its owner can keep it up to date.
        block_size: How many consecutive ranks must be in one placement group. By default, all ranks of a cell must.

    Attributes:
        first_slots: The slots at the start of the run, on which the framework starts its own actors.
        idle: The sets of slots that cells have moved away from.
    """

    def __init__(
        self, slots: Sequence[Slot], cell_size: int, faulty: Iterable[Gpu] = (), block_size: int | None = None
    ) -> None:
        self._cell_size = cell_size
        self._block_size = block_size or cell_size
        self.table = self
        self._faulty = faulty if isinstance(faulty, set) else set(faulty)
        self._lock = threading.RLock()
        self._refreshed = time.monotonic()
        nodes = live_nodes()
        self._joined_at = dict.fromkeys(nodes, -math.inf)
        self._slots = _locate(slots, nodes)
        self.first_slots = list(self._slots)
        self.idle: list[list[Slot]] = []
        self._probes: dict[tuple[Any, int, str], Any] = {}

    @property
    def slots(self) -> list[Slot]:
        """A snapshot of all slots."""
        with self._lock:
            return list(self._slots)

    def get(self, first: int, count: int) -> list[Slot] | None:
        """Return `count` consecutive slots, or None if one of them has no hardware or a faulty GPU."""
        slots = self._slots[first : first + count]
        return slots if all(slot.node for slot in slots) and self._faulty.isdisjoint(gpu_set_of(slots)) else None

    def of_cell(self, cell: int) -> list[Slot]:
        """Return the cell's slots by rank, whether or not they have hardware."""
        return self._slots[cell * self._cell_size : (cell + 1) * self._cell_size]

    def available(self, cell: int) -> bool:
        return all(slot.node for slot in self.of_cell(cell))

    def slots_of(self, cell: int) -> list[Slot]:
        return self.of_cell(cell)

    def known_faulty(self, cell: int) -> bool:
        return not self._faulty.isdisjoint(gpu_set_of(self.of_cell(cell)))

    def span(self, cell: int) -> range:
        """Return the indices of the cell's slots."""
        return range(cell * self._cell_size, (cell + 1) * self._cell_size)

    def suspect_part(self, span: range, ranks: Sequence[int]) -> Sequence[int]:
        """Return the indices of the slots in `span` that should move to other GPUs after `ranks` have failed.

        Slots move in blocks of `block_size`. A block moves if it uses the node of a failed rank or a node with a faulty
        GPU. If there is no such node, all of `span` moves.
        """
        slots = dict(enumerate(self._slots[span.start : span.stop]))
        nodes = {slot.node for rank, slot in slots.items() if rank in ranks or gpu_set_of([slot]) & self._faulty}
        blocks = {rank // self._block_size for rank, slot in slots.items() if slot.node in nodes}
        return [span[rank] for rank in slots if rank // self._block_size in blocks] or span

    def reserve(self, like: Sequence[Slot]) -> list[Slot]:
        """Request a placement group with the bundles of `like`. Ray may not have the hardware for it yet."""
        specs = {(slot.group.id, slot.bundle): slot.group.bundle_specs[slot.bundle] for slot in like}
        strategy = "STRICT_PACK" if len({slot.node for slot in like}) == 1 else "PACK"
        spare = ray.util.placement_group(list(specs.values()), strategy)
        return [Slot(spare, list(specs).index((slot.group.id, slot.bundle)), gpu=slot.gpu) for slot in like]

    def has_new_node(self, slots: Sequence[Slot]) -> bool:
        """Return whether Ray has placed one of these slots on a node that joined the cluster very recently.

        Such a node may be the replacement for a lost node whose loss Ray has not noticed yet.
        """
        now = time.monotonic()
        return any(now < self._joined_at.get(slot.node, now) + _NEW_S for slot in _locate(slots, live_nodes()))

    def occupy(self, indices: Iterable[int], slots: Sequence[Slot]) -> None:
        """Assign `slots` to the ranks at `indices` from now on. `refresh` later looks up their nodes."""
        with self._lock:
            for index, slot in zip(indices, slots, strict=True):
                self._slots[index] = slot

    def release(self, slots: list[Slot]) -> None:
        """Stop using a set of slots.

        If the run has used their GPUs, they are kept in `idle`. Otherwise their Ray reservation is cancelled.
        """
        if slots[0].address:
            self.idle.append(slots)
        else:
            ray.util.remove_placement_group(slots[0].group)

    def refresh(self, *, force: bool = False) -> None:
        with self._lock:
            # After Ray has shut down, a query would start a new cluster.
            if not ray.is_initialized() or (not force and time.monotonic() < self._refreshed + _REFRESH_S):
                return
            self._refreshed = time.monotonic()
            nodes = live_nodes()
            self._joined_at = {node: self._joined_at.get(node, self._refreshed) for node in nodes}
            for address in {slot.address for slot in self._slots if slot.node and slot.node not in nodes}:
                logger.warning("Node %s is lost. The run continues without it until Ray has another node.", address)
            vacant = defaultdict(list)
            for index, slot in enumerate(self._slots):
                if slot.node not in nodes:
                    self._slots[index] = replace(slot, node="")
                    vacant[slot.group.id].append(index)
            for indices in vacant.values():
                self._fill(indices, nodes)

    def _fill(self, indices: Sequence[int], nodes: dict[str, str]) -> None:
        """Assign the vacant slots of one placement group once Ray has placed all of their bundles."""
        slots = _locate([self._slots[index] for index in indices], nodes)
        if not all(slot.node for slot in slots):
            return
        if slots[0].gpu is not None:
            slots = [replace(slot, gpu=self._probe(slot)) for slot in slots]
            if any(slot.gpu is None for slot in slots):
                return
            # Ray assigns GPUs in any order, but an engine needs consecutive GPUs of one node.
            slots.sort(key=lambda slot: (slot.node, slot.gpu))
        for index, slot in zip(indices, slots, strict=True):
            self._slots[index] = slot
        logger.warning(
            "The run now uses %s in place of lost or failing hardware.",
            describe_gpus(slots) or f"node {slots[0].address}",
        )

    def _probe(self, slot: Slot) -> int | None:
        """Return the GPU index of a bundle, or None while a task in that bundle is still looking it up."""
        key = slot.group.id, slot.bundle, slot.node
        if key not in self._probes:
            self._probes[key] = find_gpu(slot)
        if not ray.wait([self._probes[key]], timeout=0)[0]:
            return None
        try:
            return int(ray.get(self._probes[key]))
        except ray.exceptions.RayError:
            del self._probes[key]
            return None


def live_nodes() -> dict[str, str]:
    """Return the IP address of each live Ray node, by node ID."""
    return {node["NodeID"]: node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}


def has_lost_node(slots: Sequence[Slot]) -> bool:
    """Return whether one of these slots is on a node that Ray no longer lists as alive."""
    return bool(slots) and ray.is_initialized() and not {slot.node for slot in slots} <= live_nodes().keys()


def is_placed(slots: Sequence[Slot]) -> bool:
    """Return whether Ray has found a node for each of these slots."""
    return all(ray.util.placement_group_table(slot.group)["bundles_to_node_id"].get(slot.bundle) for slot in slots)


def near_driver() -> Any:
    """Return a scheduling strategy that prefers this node, for actors that should not be lost with a worker node."""
    node = ray.get_runtime_context().get_node_id()
    return ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=True, _spill_on_unavailable=True)


def describe_gpus(slots: Iterable[Slot]) -> str:
    """Name GPUs for an operator, for example "GPU 2, 3 of 10.0.0.7". Return "" if their indices are unknown."""
    by_node = defaultdict(list)
    for slot in slots:
        if slot.gpu is not None:
            by_node[slot.address].append(str(slot.gpu))
    return " and ".join(f"GPU {', '.join(gpus)} of {address}" for address, gpus in by_node.items())


def gpu_set_of(slots: Iterable[Slot]) -> GpuSet:
    """Return the set of GPUs behind these slots, as the ledger identifies them. Slots without a node are left out."""
    return frozenset(
        (slot.node, f"{slot.group.id}/{slot.bundle}" if slot.gpu is None else slot.gpu) for slot in slots if slot.node
    )


def _locate(slots: Sequence[Slot], nodes: dict[str, str]) -> list[Slot]:
    """Fill in the live node that holds each slot's bundle."""
    groups = {slot.group.id: slot.group for slot in slots}
    placed = {key: ray.util.placement_group_table(group)["bundles_to_node_id"] for key, group in groups.items()}
    return [
        replace(slot, node=node, address=nodes[node])
        if (node := placed[slot.group.id].get(slot.bundle)) in nodes
        else slot
        for slot in slots
    ]


def find_gpu(slot: Slot) -> Any:
    """Start a task that returns the GPU index of a slot's bundle."""
    return ray.remote(num_cpus=0, num_gpus=0.01, scheduling_strategy=slot.strategy)(_own_gpu).remote()


def _own_gpu() -> int:
    return int(ray.get_gpu_ids()[0])
