"""The released ways to exclude GPUs and to judge non-finite gradients."""

import pytest
from fake_nodes import Nodes
from train_groups import group_of, whole

from trainer_hooks.cells.supervision.fleet import RestartPolicy
from trainer_hooks.cells.supervision.hardware import Hardware, SharedHardware, SlotTable
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.compat.frozen.exclusions import Exclusions
from trainer_hooks.compat.frozen.non_finite import NonFiniteGradients
from trainer_hooks.log import EventLog, read_events


class OwnHardware(Hardware):
    def __init__(self):
        self.missing = set()

    def available(self, cell):
        return cell not in self.missing

    def exclude(self, cell):
        self.missing.add(cell)
        return True


def test_a_programs_own_hardware_still_hears_of_a_cell_that_keeps_crashing(tmp_path):
    hardware, restarts = OwnHardware(), RestartPolicy(max_restarts=1, backoff_s=0.0)
    hardware.readmit = hardware.missing.discard
    with group_of(2, tmp_path / "log", hardware=hardware, restarts=restarts) as (group, log):
        for _ in range(2):
            whole(group)
            group.mark_dead(group.cells[1], DeathCause(DeathKind.EXIT))
        excluded = [event["cell"] for event in read_events(log.path) if event.kind == "gpus_excluded"]
        assert hardware.missing == {1} and excluded == [1]
        group.resume(1)
        assert not hardware.missing


def test_the_released_methods_still_move_a_cell_and_put_it_back(tmp_path, monkeypatch):
    def nodes_of_ranks():
        table.refresh(force=True)
        return "".join(slot.node for slot in table.of_cell(0))

    nodes = Nodes(monkeypatch, 4, 2)
    with EventLog(tmp_path / "log") as log:
        nodes.options(log)
    table = SlotTable(nodes.table.slots, 8, block_size=1)
    exclusions = Exclusions(SharedHardware(table, {}))
    with pytest.warns(DeprecationWarning):
        assert table.exclude_nodes(0, [3])
        assert [slot.node for slot in table.readmit(0)] == ["b", "b"] and nodes_of_ranks() == "aabbccdd"
        exclusions.request_spare(0, [3])
    assert exclusions.arrivals() == []
    nodes.add("y")
    assert nodes_of_ranks() == "aayyccdd" and exclusions.arrivals() == [0]


def test_sporadic_nan_excludes_a_gpu_the_third_time():
    check = NonFiniteGradients()
    assert [check.observe(flagged, "ab") for flagged in ("a", "") * 3] == [set()] * 5 + [{"a"}]
