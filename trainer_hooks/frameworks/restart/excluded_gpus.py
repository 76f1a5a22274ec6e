"""Keep a resumed or restarted run off the GPUs that it has excluded.

A placement group cannot name GPUs, and the frameworks start their servers wherever theirs lands. So the driver first
reserves what the run must not use, and keeps it for the whole launch, so that Ray cannot offer it as a spare either.
"""

from __future__ import annotations

from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterable

from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import Slot, describe_gpus, find_gpu, live_nodes
from trainer_hooks.events.ledger import Gpu
from trainer_hooks.frameworks.restart.failed_nodes import await_placement, free_gpus, gpus_by_node, reserve_on
from trainer_hooks.frameworks.seam.option_view import view


class ExcludedGpus:
    """The `gpus` that have a confirmed fault, and the room that they leave for the run of `args`.

    The frameworks expect whole nodes, so a run leaves out each node that has one. Only a run that then lies on a single
    node can use that node's other GPUs.
    """

    def __init__(self, args: Namespace, gpus: Iterable[Gpu]) -> None:
        self._args = args
        self._by_node: dict[str, set[int]] = defaultdict(set)
        for node, gpu in gpus:
            self._by_node[node].add(int(gpu))

    def __bool__(self) -> bool:
        return bool(self._by_node)

    def _block_size(self) -> int:
        """A server needs consecutive GPUs, so a node's are left out in such blocks. With 0, no block would line up."""
        options = view(self._args)
        cell_gpus = options.actor_num_nodes * options.actor_num_gpus_per_node // options.num_trainer_cells
        server_gpus = options.rollout_num_gpus_per_engine or 1
        return 0 if cell_gpus % server_gpus or options.sglang_config else server_gpus

    def _unusable(self) -> dict[str, set[int]]:
        """Return the GPUs to avoid on each live node with a fault."""
        unusable = {}
        for node, count in gpus_by_node().items():
            if node in self._by_node:
                size = self._block_size() or count
                blocks = {gpu // size for gpu in self._by_node[node]}
                unusable[node] = {gpu for gpu in range(count) if gpu // size in blocks or gpu >= count // size * size}
        return unusable

    def node_gpus(self) -> int:
        """Return how many GPUs the nodes with a fault have in all."""
        return sum(count for node, count in gpus_by_node().items() if node in self._by_node)

    def room(self) -> dict[str, int]:
        """Return the free GPUs that a run could use: under "" on all sound nodes, and then on each node with a fault."""
        free, unusable = free_gpus(), self._unusable()
        sound = sum(count for node, count in free.items() if node not in unusable)
        return {"": sound} | {node: free.get(node, 0) - len(gpus) for node, gpus in unusable.items()}

    def describe(self) -> str:
        """Name the excluded GPUs of the live nodes, or return ""."""
        addresses = live_nodes()
        gpus = [(node, gpu) for node in addresses for gpu in sorted(self._by_node.get(node, ()))]
        return describe_gpus(Slot(None, 0, node, addresses[node], gpu) for node, gpu in gpus)

    def reserve(self, needed: int, timeout_s: float) -> None:
        """Reserve the GPUs on which a placement group of `needed` GPUs must not land."""
        counts = gpus_by_node()
        used_node = next((node for node, count in self.room().items() if count >= needed), "")
        for node, unusable in self._unusable().items():
            groups = [reserve_on(node, 1) for _ in range(counts[node])]
            await_placement(groups)  # Another job may have some of them.
            for group in groups if node == used_node else ():
                is_placed = ray.util.placement_group_table(group)["state"] == "CREATED"
                if not is_placed or ray.get(find_gpu(Slot(group, 0)), timeout=timeout_s) not in unusable:
                    ray.util.remove_placement_group(group)
