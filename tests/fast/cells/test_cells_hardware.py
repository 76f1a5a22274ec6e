"""Excluding GPUs and moving cells to spares."""

from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from cells_threads import Threads
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from trainer_hooks.cells.supervision import hardware
from trainer_hooks.cells.supervision import relocation as relocation_module
from trainer_hooks.cells.supervision.fleet import Fleet, RestartPolicy, State
from trainer_hooks.cells.supervision.hardware import SharedHardware, Slot, SlotTable, gpu_set_of
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind
from trainer_hooks.cells.supervision.relocation import Relocation
from trainer_hooks.cells.supervision.spares import ActorRequest
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.driver import actor_start

CELL = dict(side="trainer", cell=0, incarnation=1)


@pytest.fixture
def relocation(tmp_path):
    with EventLog(tmp_path / "log") as log:
        yield Relocation(log)


@pytest.mark.slow
def test_an_excluded_cell_moves_to_a_spare_and_follows_it_to_a_new_node(relocation):
    node = {"num_cpus": 2, "num_gpus": 2}
    with ray_nodes([node]) as cluster:
        group = ray.util.placement_group([{"CPU": 1, "GPU": 1}] * 2)
        assert group.wait(60)
        table = SlotTable([Slot(group, gpu, gpu=gpu) for gpu in range(2)], 2, relocation.ledger.excluded_gpus)
        first = table.of_cell(0)

        def available():
            relocation.move(CELL, table, table.span(0), first)
            table.refresh(force=True)
            return table.get(0, 2) is not None

        assert table.describe(0, [1]) == f"GPU 1 of {first[0].address}"
        relocation.exclude(CELL, gpu_set_of(first), "", "")
        assert not available()
        relocation.readmit(CELL, first)
        assert table.get(0, 2) == first
        relocation.exclude(CELL, gpu_set_of(first), "", "")
        for _ in range(2):
            spare = add_node(cluster, **node)
            wait_for(available, 120)
            assert [(slot.node, slot.gpu) for slot in table.of_cell(0)] == [(spare.node_id, 0), (spare.node_id, 1)]
            cluster.remove_node(spare, allow_graceful=False)
            wait_for(lambda: not available(), 120)


@pytest.mark.slow
def test_an_excluded_cell_returns_when_its_node_is_replaced(relocation):
    node = {"num_cpus": 2, "num_gpus": 2}
    with ray_nodes([{"num_cpus": 0}]) as cluster:
        faulty, group = add_node(cluster, **node), ray.util.placement_group([{"CPU": 1, "GPU": 1}] * 2)
        assert group.wait(60)
        table = SlotTable([Slot(group, gpu, gpu=gpu) for gpu in range(2)], 1, relocation.ledger.excluded_gpus)
        relocation.exclude(CELL, gpu_set_of(table.of_cell(0)), "", "")
        cluster.remove_node(faulty, allow_graceful=False)
        wait_for(lambda: table.refresh(force=True) or not table.available(1), 120)
        new = add_node(cluster, **node)
        wait_for(lambda: table.refresh(force=True) or table.get(0, 2), 120)
        assert [(slot.node, slot.gpu) for slot in table.slots] == [(new.node_id, 0), (new.node_id, 1)]


@pytest.fixture
def four_nodes(monkeypatch):
    """One cell of eight ranks on the nodes a to d. Spares are placed at once, on the nodes z, y and so on."""
    placed = [dict(enumerate("aabbccdd"))]

    def group_of(bundles, *_):
        placed.append(dict.fromkeys(range(len(bundles)), "zyxw"[len(placed) - 1]))
        return SimpleNamespace(id=len(placed) - 1, bundle_specs=bundles)

    monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in "abcdzyxw"})
    monkeypatch.setattr(SlotTable, "_probe", lambda self, slot: slot.bundle)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray.util, "placement_group", group_of)
    monkeypatch.setattr(ray.util, "remove_placement_group", lambda group: None)
    monkeypatch.setattr(ray.util, "placement_group_table", lambda group: {"bundles_to_node_id": placed[group.id]})
    first = SimpleNamespace(id=0, bundle_specs=[{"GPU": 1}] * 8)
    return [Slot(first, rank, gpu=rank % 2) for rank in range(8)]


def test_a_cell_is_not_restarted_on_the_node_that_it_has_just_lost(four_nodes, relocation, monkeypatch, tmp_path):
    monkeypatch.setattr(hardware, "_REFRESH_S", 1000.0)
    monkeypatch.setattr("trainer_hooks.cells.supervision.processes.RemoteExits", mock.Mock())
    with EventLog(tmp_path / "fleet") as log, Threads() as threads:
        options = dict(timeouts=CellTimeouts(heartbeat_s=1000.0), restarts=RestartPolicy(backoff_s=0.0), step=lambda: 0)
        fleet = Fleet(
            "trainer", range(2), lambda _: threads.actors(), log=log, hardware=SlotTable(four_nodes, 4), **options
        )
        fleet.start_all()
        monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in "abc"})
        for cell in fleet.those(State.EMPTY):
            fleet.mark_dead(cell, DeathCause(DeathKind.EXIT, "killed"))
        fleet.launch_due()
        fleet.shutdown()
    assert [cell.incarnation for cell in fleet.cells.values()] == [2, 1]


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
def test_a_cell_leaves_only_the_nodes_that_the_evidence_names(four_nodes, relocation, ranks, known, block_size, nodes):
    table = SlotTable(four_nodes, 8, known, block_size)
    relocation.move(CELL, table, table.span(0), table.of_cell(0), ranks)
    assert nodes_of(table) == nodes


def test_a_cell_that_keeps_failing_leaves_a_node_then_all_and_then_stays(four_nodes, relocation, caplog):
    table = SlotTable(four_nodes, 8, block_size=1)
    found = []
    for _ in range(4):
        relocation.note(CELL, table.of_cell(0), "failed")
        relocation.move(CELL, table, table.span(0), table.of_cell(0), [3])
        found.append(nodes_of(table))
    assert found == ["aazzccdd", *["yyyyyyyy"] * 3] and not relocation.ledger.exclusions
    assert sum("probably software" in message for message in caplog.messages) == 1


def test_roles_that_share_gpus_share_a_request_until_neither_wants_it(four_nodes, relocation, monkeypatch):
    table = SlotTable(four_nodes, 8)
    monkeypatch.setattr(ray.util, "placement_group_table", lambda group: {"bundles_to_node_id": {}})
    monkeypatch.setattr(ray.util, "remove_placement_group", removed := mock.Mock())
    monkeypatch.setattr(ray.util, "placement_group", requested := mock.Mock(wraps=ray.util.placement_group))
    roles = [{**CELL, "role": role} for role in ("actor", "critic")]
    for named in roles * 2:
        relocation.move(named, table, table.span(0), table.of_cell(0))
    for count, named in enumerate(roles):
        relocation.note_useful_work(named, still_wants_spare=False)
        assert (requested.call_count, removed.call_count) == (1, count)


@pytest.mark.parametrize("loss", ["proof", "node"])
def test_a_spare_that_waits_for_a_suspect_cell_goes_back_when_another_has_no_gpus(
    four_nodes, relocation, monkeypatch, loss
):
    table = SlotTable(four_nodes, 2)
    placed = {four_nodes[0].group.id: dict(enumerate("aabbccdd"))}
    monkeypatch.setattr(ray.util, "placement_group_table", lambda one: {"bundles_to_node_id": placed.get(one.id, {})})
    monkeypatch.setattr(ray.util, "remove_placement_group", removed := mock.Mock())
    spares = [SimpleNamespace(id=name) for name in ("first", "second")]
    monkeypatch.setattr(ray.util, "placement_group", mock.Mock(side_effect=spares))
    relocation.move(CELL, table, table.span(0), table.of_cell(0))
    relocation.note_useful_work(CELL, still_wants_spare=True)
    placed["first"] = {0: "z", 1: "z"}
    other = {**CELL, "cell": 1}
    if loss == "proof":
        relocation.exclude(other, gpu_set_of(table.of_cell(1)), "", "")
        relocation.move(other, table, table.span(1), table.of_cell(1))
    else:
        placed[four_nodes[0].group.id] |= {2: "", 3: ""}
        monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in "acdz"})
        table.refresh(force=True)
        relocation.replace_lost(other, table, table.span(1))
    removed.assert_called_once_with(spares[0])


@pytest.mark.parametrize("is_proved", [False, True])
def test_only_a_proof_takes_a_node_at_once_that_may_replace_a_lost_one(four_nodes, relocation, monkeypatch, is_proved):
    now = [1000.0]
    monkeypatch.setattr(hardware, "time", SimpleNamespace(monotonic=lambda: now[0]))
    with monkeypatch.context() as before:
        before.setattr(hardware, "live_nodes", lambda: {name: name for name in "abcd"})
        table = SlotTable(four_nodes, 2, relocation.ledger.excluded_gpus)
    first, found = table.of_cell(0), []
    if is_proved:
        relocation.exclude(CELL, gpu_set_of(first), "", "")
    for _ in range(3):
        relocation.move(CELL, table, table.span(0), first)
        found.append(nodes_of(table))
        now[0] += 40
    assert found == (["zz"] * 3 if is_proved else ["aa", "aa", "zz"])


def test_a_cell_that_another_role_has_moved_does_not_move_again(four_nodes, relocation):
    table = SlotTable(four_nodes, 8)
    actor = SharedHardware(table, {0: table.of_cell(0)})
    for role in ("critic", "actor"):
        relocation.move({**CELL, "role": role}, table, table.span(0), actor.slots_of(0))
        assert nodes_of(table) == "zzzzzzzz" and actor.describe(0, [0]) == "GPU 0 of a"


@pytest.mark.parametrize(
    ("outcomes", "nodes"), [(["stopped"], "aa"), ([], "yy"), (["stopped", "proof"], "yy"), (["failed"], "yy")]
)
def test_a_place_that_was_left_comes_before_new_gpus_if_it_is_free_and_has_had_no_failure(
    four_nodes, relocation, outcomes, nodes
):
    table = SlotTable(four_nodes, 2)
    left = table.of_cell(0)
    relocation.note({**CELL, "role": "critic"}, left, "serving")
    relocation.move(CELL, table, table.span(0), left)
    if outcomes:
        relocation.note({**CELL, "role": "critic"}, left, outcomes[0])
    if "proof" in outcomes:
        relocation.exclude(CELL, gpu_set_of(left[:1]), "", "")
    relocation.move({**CELL, "cell": 1}, table, table.span(1), table.of_cell(1))
    assert nodes_of(table) == "zz" and "".join(slot.node for slot in table.of_cell(1)) == nodes


@pytest.mark.parametrize("loss", ["proof", "node"])
def test_a_cell_without_gpus_takes_a_part_of_a_suspect_place(four_nodes, relocation, monkeypatch, loss):
    table = SlotTable(four_nodes[:4], 4, relocation.ledger.excluded_gpus, block_size=1)
    table.release(suspect := hardware._locate(four_nodes[4:], hardware.live_nodes()))
    relocation.note(CELL, suspect, "failed")
    relocation.note(CELL, suspect, "abandoned")
    monkeypatch.setattr(relocation_module, "PATIENCE_S", 0.0)
    nodes = dict(enumerate("aabbccdd"))
    monkeypatch.setattr(ray.util, "placement_group_table", lambda one: {"bundles_to_node_id": {} if one.id else nodes})
    relocation.move(CELL, table, table.span(0), table.of_cell(0))
    assert nodes_of(table) == "aabb", "a cell that has a place does not move to a worse one"
    if loss == "proof":
        relocation.exclude(CELL, gpu_set_of(table.of_cell(0)[3:]), "", "")
        relocation.move(CELL, table, table.span(0), table.of_cell(0), [3])
    else:
        nodes |= {2: "", 3: ""}
        monkeypatch.setattr(hardware, "live_nodes", lambda: {name: name for name in "acd"})
        table.refresh(force=True)
        relocation.replace_lost(CELL, table, table.span(0))
    assert nodes_of(table) == "aacc"


def test_the_frameworks_actors_are_created_in_the_groups_of_their_slots():
    slots = [Slot("first", 5), Slot("spare", 0)]
    spares = SimpleNamespace(create=lambda requests, size: [one.options["scheduling_strategy"] for one in requests])
    places = []
    with actor_start.CellStart(places, lambda: None, spares, 2, slots).supervised():
        for _ in slots:
            actor_start._create_rank(ActorRequest(object, {}, {"scheduling_strategy": "the framework's"}))
    assert [(one.placement_group, one.placement_group_bundle_index) for one in places] == [("first", 5), ("spare", 0)]
