"""Resuming a slime or Miles run on fewer GPUs."""

from dataclasses import astuple
from types import SimpleNamespace

import pytest
import ray

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.placement import start_ray
from trainer_hooks.cells.supervision.hardware import Slot, find_gpu
from trainer_hooks.frameworks.restart import resize
from trainer_hooks.frameworks.restart.excluded_gpus import ExcludedGpus
from trainer_hooks.frameworks.seam.settings import Settings

ONE_NODE = dict(num_trainer_cells=2, actor_num_nodes=1, world_size=8, data_parallel_size=4, rollout_num_gpus=8)


def options(**changes):
    """Four cells on a node each, and 32 rollout GPUs."""
    defaults = dict(
        num_trainer_cells=4, actor_num_nodes=4, actor_num_gpus_per_node=8, world_size=32, data_parallel_size=16,
        rollout_num_gpus=32, rollout_num_gpus_per_engine=4, colocate=False, debug_train_only=False,
        rollout_external=False, on_cell_failure="continue", restart_gpu_wait=120, cell_start_timeout=3600,
    )  # fmt: skip
    return SimpleNamespace(**defaults | changes)


@pytest.mark.parametrize(
    ("changes", "free", "expected"),
    [
        ({}, 56, (4, 24, 56)),
        ({}, 32, (2, 16, 32)),
        ({}, 12, (1, 4, 12)),
        ({"colocate": True}, 31, (3, 24, 24)),
        ({"colocate": True}, 8, (1, 8, 8)),
        ({"colocate": True, "rollout_num_gpus": 48}, 40, (4, 40, 40)),
        ({"sglang_config": "engines.yaml"}, 56, (3, 32, 56)),
        ({"eval_num_gpus": 8}, 64, (3, 32, 64)),
        ({"actor_num_nodes": 1, "rollout_num_gpus": 16}, 16, (4, 8, 16)),
        ({"actor_num_nodes": 1, "rollout_num_gpus": 16}, 15, (4, 4, 12)),  # (2, 8) would begin within a node.
        ({"rollout_external": True}, 24, (3, 32, 24)),
        ({"debug_train_only": True, "rollout_num_gpus": None}, 16, (2, 0, 16)),
    ],
)
def test_the_largest_size_that_fits(changes, free, expected):
    assert next(astuple(size) for size in resize.sizes(options(**changes)) if size.gpus <= free) == expected


@pytest.mark.parametrize(
    ("free_at", "cells", "seconds"),
    [
        (lambda now: 32, 4, 1),
        (lambda now: 32 if now >= 100 else 24, 4, 100),
        (lambda now: 24, 3, 120),
        (lambda now: 8 if now >= 500 else 0, 1, 500),
        (lambda now: 0, 4, 3720),
    ],
    ids=["all", "late", "one-node-lost", "none-at-first", "none"],
)
def test_a_resume_waits_for_its_gpus_before_it_shrinks(free_at, cells, seconds, monkeypatch):
    slept, requests = [], []
    monkeypatch.setattr(resize, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: len(slept)))
    monkeypatch.setattr(resize.GpuRequest, "granted", lambda self: free_at(len(slept)) >= len(self.group))
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray._private.state, "available_resources_per_node", lambda: {"a": {"GPU": free_at(len(slept))}})
    monkeypatch.setattr(ray, "nodes", lambda: [])
    monkeypatch.setattr(ray.util, "placement_group", lambda bundles: requests.append(bundles) or bundles)
    monkeypatch.setattr(ray.util, "remove_placement_group", requests.remove)
    args = options(colocate=True)
    resize.fit_to_cluster(args, ExcludedGpus(args, ()))
    assert (args.num_trainer_cells, args.actor_num_nodes, sum(slept), requests) == (cells, cells, seconds, [])
    assert (args.rollout_num_gpus, args.world_size, args.data_parallel_size) == (8 * cells, 8 * cells, 4 * cells)
    assert Settings(args).gpus_to_grow == (8 if cells < 4 else 0)


@pytest.mark.parametrize(
    ("nodes", "changes", "faulty", "expected"),
    [
        (5, {}, [("0", 3)], (4, 1, 0)),
        (4, {}, [("0", 3)], (3, 120, 8)),
        (4, {}, [("rebooted", 3)], (4, 1, 0)),
        (4, {"on_cell_failure": "wait"}, [("0", 3)], "GPU 3 of host-0 .* 32 GPUs, and can use 24"),
        (1, ONE_NODE, [("0", 3)], (1, 120, 8)),  # Four more GPUs elsewhere would not let it grow.
        (1, ONE_NODE, [("0", 3), ("0", 4)], "GPU 3, 4 of host-0 .* 4 GPUs, and can use 0"),  # No server would fit.
    ],
)
def test_a_restart_leaves_out_excluded_gpus_or_names_them(nodes, changes, faulty, expected, monkeypatch):
    slept, free = [], {str(node): {"GPU": 8} for node in range(nodes)}
    listed = [dict(NodeID=node, NodeManagerAddress=f"host-{node}", Alive=True, Resources=free[node]) for node in free]
    monkeypatch.setattr(resize, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: len(slept)))
    monkeypatch.setattr(resize.GpuRequest, "granted", lambda self: 8 * nodes >= len(self.group))
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "nodes", lambda: listed)
    monkeypatch.setattr(ray._private.state, "available_resources_per_node", lambda: free)
    monkeypatch.setattr(ray.util, "placement_group", lambda bundles: bundles)
    monkeypatch.setattr(ray.util, "remove_placement_group", lambda group: None)
    args = options(colocate=True, **changes)
    if isinstance(expected, str):
        with pytest.raises(ConfigError, match=expected):
            resize.fit_to_cluster(args, ExcludedGpus(args, faulty))
        assert sum(slept) == args.restart_gpu_wait
    else:
        resize.fit_to_cluster(args, ExcludedGpus(args, faulty))
        assert (args.num_trainer_cells, sum(slept), Settings(args).gpus_to_grow) == expected


@pytest.mark.e2e
def test_ray_places_nothing_on_an_excluded_gpu_or_on_the_rest_of_its_servers_block():
    start_ray(num_cpus=1, num_gpus=4, object_store_memory=100 * 2**20)
    try:
        args = options(**ONE_NODE, rollout_num_gpus_per_engine=2)
        ExcludedGpus(args, [(ray.nodes()[0]["NodeID"], 1)]).reserve(2, timeout_s=120)
        group = ray.util.placement_group([{"GPU": 1}] * 2)
        assert sorted(ray.get([find_gpu(Slot(group, bundle)) for bundle in range(2)], timeout=120)) == [2, 3]
    finally:
        ray.shutdown()
