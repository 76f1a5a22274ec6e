"""The slot table on a real Ray cluster with simulated GPUs."""

import pytest
import ray
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from trainer_hooks.cells.hardware import Slot, SlotTable


@pytest.mark.slow
def test_an_excluded_cell_moves_to_a_spare_and_follows_it_to_a_new_node():
    node = {"num_cpus": 2, "num_gpus": 2}
    with ray_nodes([node]) as cluster:
        group = ray.util.placement_group([{"CPU": 1, "GPU": 1}] * 2)
        assert group.wait(60)
        table = SlotTable([Slot(group, gpu, gpu=gpu) for gpu in range(2)], 2)
        first = table.of_cell(0)

        def available():
            table.refresh(force=True)
            return table.available(0)

        assert table.describe(0, [1]) == f"GPU 1 of {first[0].address}"
        assert table.exclude(0) and not available()
        table.readmit(0)
        assert available() and table.of_cell(0) == first
        table.exclude(0)
        for _ in range(2):
            spare = add_node(cluster, **node)
            wait_for(available, 120)
            assert [(slot.node, slot.gpu) for slot in table.of_cell(0)] == [(spare.node_id, 0), (spare.node_id, 1)]
            cluster.remove_node(spare, allow_graceful=False)
            wait_for(lambda: not available(), 120)
