"""slime writes --save-hf and full weight updates through one rank of each node, also in a trainer cell."""

from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

import pytest

from trainer_hooks.frameworks.driver.cell_group import FrameworkCells

pytestmark = pytest.mark.only("slime")


@pytest.mark.parametrize(
    ("nodes", "cells", "writers"),
    [(8, 1, range(0, 64, 8)), (4, 2, [0, 8]), (2, 2, [0]), (1, 4, [0]), (3, 2, [0])],
)
def test_a_cell_exports_through_each_node_that_it_fills(nodes, cells, writers):
    from slime.backends.megatron_utils.hf_checkpoint_saver import _get_node_save_layout

    size = nodes * 8 // cells
    run = Namespace(actor_num_nodes=nodes, actor_num_gpus_per_node=8, data_parallel_size=cells, num_trainer_cells=cells)
    run.distributed_backend, run.save_debug_train_data = "nccl", None
    cell = FrameworkCells._options_of_cell(SimpleNamespace(args=run, size=size, timeouts=None), 0, False)
    assert cell.actor_num_nodes * cell.actor_num_gpus_per_node == size
    world = dict(is_initialized=lambda: True, get_world_size=lambda: size, get_rank=lambda: 0)
    with mock.patch.multiple("torch.distributed", **world):
        *_, ranks = _get_node_save_layout(cell)
    assert ranks == list(writers)
