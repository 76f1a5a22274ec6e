"""Excluding GPUs and moving cells to spares."""

from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from trainer_hooks.cells import hardware
from trainer_hooks.cells.hardware import SharedHardware, Slot, SlotTable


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


@pytest.mark.slow
def test_an_excluded_cell_returns_when_its_node_is_replaced():
    node = {"num_cpus": 2, "num_gpus": 2}
    with ray_nodes([{"num_cpus": 0}]) as cluster:
        faulty, group = add_node(cluster, **node), ray.util.placement_group([{"CPU": 1, "GPU": 1}] * 2)
        assert group.wait(60)
        table = SlotTable([Slot(group, gpu, gpu=gpu) for gpu in range(2)], 1)
        table.exclude(0)
        cluster.remove_node(faulty, allow_graceful=False)
        wait_for(lambda: table.refresh(force=True) or not table.available(1), 120)
        new = add_node(cluster, **node)
        wait_for(lambda: table.refresh(force=True) or table.get(0, 2), 120)
        assert [(slot.node, slot.gpu) for slot in table.slots] == [(new.node_id, 0), (new.node_id, 1)]


def test_gpus_that_the_critic_excludes_are_excluded_for_the_actor(monkeypatch):
    placed = {"first": {0: "a"}, "spare": {}}
    first, spare = (SimpleNamespace(id=name, bundle_specs=[{"GPU": 1}]) for name in placed)
    monkeypatch.setattr(hardware, "live_nodes", lambda: {"a": "node-a", "b": "node-b"})
    monkeypatch.setattr(SlotTable, "_probe", lambda self, slot: 0)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray.util, "placement_group", lambda *_: spare)
    monkeypatch.setattr(ray.util, "placement_group_table", lambda group: {"bundles_to_node_id": placed[group.id]})
    table = SlotTable([Slot(first, 0, gpu=3)], 1)
    actor, critic = (SharedHardware(table, {0: table.of_cell(0)}) for _ in range(2))
    assert critic.exclude(0) and not actor.available(0)
    placed["spare"][0] = "b"
    table.refresh(force=True)
    # The actor's cell still runs on the old GPU, so its failure says nothing about the spare.
    assert actor.describe(0, []) == "GPU 3 of node-a"
    assert actor.exclude(0) and actor.available(0) and critic.available(0)
    assert table.describe(0, []) == "GPU 0 of node-b"


def test_a_helper_actor_that_dies_with_a_lost_node_is_started_again(monkeypatch):
    monkeypatch.setattr(hardware, "near_driver", lambda: "here")
    monkeypatch.setattr(ray, "get", mock.Mock(side_effect=[ray.exceptions.ActorDiedError(), True]))
    lost, started = (SimpleNamespace(__ray_ready__=mock.Mock()) for _ in range(2))
    kind = mock.Mock(**{"options.return_value.remote.side_effect": [lost, started]})
    assert hardware._start_near_driver(kind, 1.0) is started
