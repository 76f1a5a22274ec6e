"""slime's `train.py` on several Ray nodes, one of which stays broken, and a cell whose processes leak memory."""

from types import SimpleNamespace

import cells
import pytest
import torch
import worlds
from framework_runs import LIMIT_S, running

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")

ROLLOUTS = 24


@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize(
    ("fault", "deaths"),
    [
        ("link-down", ["cut_off", "failed_heal"]),
        ("starts-hang", ["exit", "never_started"]),
        ("leak", ["exception"]),
        ("node-lost", None),  # The nodes share a machine, so the driver may see the processes end before Ray does.
    ],
)
def test_a_cell_leaves_its_node_only_if_that_stays_broken(fault, deaths, tmp_path):
    rollouts = ROLLOUTS // 3 if fault == "leak" else ROLLOUTS  # A restart in place takes less time than a move.
    job = make_job(tmp_path / "job", rollouts=rollouts)
    output = tmp_path / "run"
    with running(job, log := tmp_path / "log", str(output), fault, str(rollouts), module="broken_nodes") as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")

    def logged(kind, field):
        return [event[field] for event in events if event.kind == kind]

    assert audit(events).problems == []
    assert logged("run_started", "resumed") == [False] and logged("attempt", "cells")[-1] == [0, 1]
    assert set(logged("cell_dead", "cell")) == {1}
    assert logged("gpus_excluded", "places") == [], "an outage that ends with the move would look the same"
    entries = [(event["outcome"], event["places"]) for event in events if event.kind == "place" and event["cell"] == 1]
    broken = [[(output / fault).read_text(), 0]]
    assert entries[0] == ("serving", broken) and (entries[-1] == entries[0]) == (fault == "leak")
    assert deaths is None or logged("cell_dead", "cause") == deaths
    if fault in ("link-down", "starts-hang"):
        assert ("abandoned", broken) in entries and "to start or connect" in log.read_text()


class Leaking(worlds.TrainActor):
    def train(self, rollout_id, *given, **named):
        if rollout_id == 1 and self.cell == 1 and not self.args.trainer_cell.is_replacement:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.16 GiB")
        return super().train(rollout_id, *given, **named)


def test_a_cell_whose_ranks_all_run_out_of_memory_is_replaced(dense, tmp_path):
    with cells.cells_of(dense, tmp_path, cells=2, size=2, actor=Leaking) as (group,):
        for rollout in range(2):
            group.async_train(rollout, [SimpleNamespace(inner=cells.whole_batch(group, rollout))])
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events, unfinished=True).problems == []
    assert [(event["cell"], event["cause"]) for event in events if event.kind == "cell_dead"] == [(1, "exception")]
    assert [event["rollout_id"] for event in events if event.kind == "committed"][-1] == 1


class Occupied(worlds.TrainActor):
    def train(self, rollout_id, *given, **named):
        if self.cell == 1:
            raise torch.OutOfMemoryError("CUDA out of memory. Process 4711 has 30.00 GiB memory in use.")
        return super().train(rollout_id, *given, **named)


def test_a_cell_whose_gpu_a_stray_process_holds_stays_out_of_the_batch(dense, tmp_path):
    with cells.cells_of(dense, tmp_path, cells=2, wait=True, actor=Occupied) as (group,):
        group.async_train(0, [SimpleNamespace(inner=cells.whole_batch(group, 0))])
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events, unfinished=True).problems == []
    assert [event["cell"] for event in events if event.kind == "cell_dead"] == [1, 1]
    assert [event["cells"] for event in events if event.kind == "attempt"][-1] == [0]
