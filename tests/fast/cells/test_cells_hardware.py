"""Excluding GPUs and moving cells to spares."""

from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from trainer_hooks.cells.supervision import hardware
from trainer_hooks.cells.supervision.exclusions import Exclusions
from trainer_hooks.cells.supervision.hardware import SharedHardware, Slot, SlotTable
from trainer_hooks.cells.supervision.spares import ActorRequest
from trainer_hooks.frameworks import actor_start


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


@pytest.fixture
def four_nodes(monkeypatch):
    """One cell of eight ranks on the nodes a to d. A spare is placed on node z as soon as it is requested."""
    placed = [dict(enumerate("aabbccdd"))]

    def group_of(bundles, *_):
        placed.append(dict.fromkeys(range(len(bundles)), "z"))
        return SimpleNamespace(id=len(placed) - 1, bundle_specs=bundles)

    monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in "abcdz"})
    monkeypatch.setattr(SlotTable, "_probe", lambda self, slot: slot.bundle)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray.util, "placement_group", group_of)
    monkeypatch.setattr(ray.util, "remove_placement_group", lambda group: None)
    monkeypatch.setattr(ray.util, "placement_group_table", lambda group: {"bundles_to_node_id": placed[group.id]})
    first = SimpleNamespace(id=0, bundle_specs=[{"GPU": 1}] * 8)
    return [Slot(first, rank, gpu=rank % 2) for rank in range(8)]


def nodes_of(table):
    table.refresh(force=True)
    return "".join(slot.node for slot in table.of_cell(0))


@pytest.mark.parametrize(
    ("ranks", "known", "block_size", "nodes"),
    [
        ([3], [], 1, "aazzccdd"),
        ([0, 7], [], 2, "zzbbcczz"),
        ([], [("c", 1)], 1, "aabbzzdd"),
        ([3], [], 4, "zzzzccdd"),
        ([], [], 1, "zzzzzzzz"),
        ([3], [], None, "zzzzzzzz"),
    ],
)
def test_a_cell_leaves_only_the_nodes_that_the_evidence_names(four_nodes, ranks, known, block_size, nodes):
    table = SlotTable(four_nodes, 8, known, block_size)
    exclusions = Exclusions(table)
    exclusions.request_spare(0, ranks)
    assert exclusions.arrivals() == []
    assert nodes_of(table) == nodes and exclusions.arrivals() == [0]


def test_a_cell_that_does_not_work_after_leaving_a_node_leaves_all(four_nodes):
    table = SlotTable(four_nodes, 8, block_size=1)
    exclusions = Exclusions(table)
    exclusions.request_spare(0, [3])
    assert nodes_of(table) == "aazzccdd" and exclusions.arrivals() == [0] and not exclusions.unproven
    exclusions.request_spare(0, [0])
    assert nodes_of(table) == "zzzzzzzz" and exclusions.arrivals() == [0] and exclusions.unproven == {0}


def test_an_operator_can_put_a_cell_back_on_the_node_that_it_has_left(four_nodes):
    table = SlotTable(four_nodes, 8, block_size=1)
    assert table.exclude_nodes(0, [3])
    assert [slot.node for slot in table.readmit(0)] == ["b", "b"]
    assert nodes_of(table) == "aabbccdd"


def test_the_frameworks_actors_are_created_in_the_groups_of_their_slots():
    slots = [Slot("first", 5), Slot("spare", 0)]
    spares = SimpleNamespace(create=lambda requests, size: [one.options["scheduling_strategy"] for one in requests])
    places = []
    with actor_start.starting(places, lambda: None, spares, 2, slots):
        for _ in slots:
            actor_start._create_rank(ActorRequest(object, {}, {"scheduling_strategy": "the framework's"}))
    assert [(one.placement_group, one.placement_group_bundle_index) for one in places] == [("first", 5), ("spare", 0)]


def test_a_helper_actor_that_dies_with_a_lost_node_is_started_again(monkeypatch):
    monkeypatch.setattr(hardware, "near_driver", lambda: "here")
    monkeypatch.setattr(ray, "get", mock.Mock(side_effect=[ray.exceptions.ActorDiedError(), True]))
    lost, started = (SimpleNamespace(__ray_ready__=mock.Mock()) for _ in range(2))
    kind = mock.Mock(**{"options.return_value.remote.side_effect": [lost, started]})
    assert hardware._start_near_driver(kind, 1.0) is started
