"""Miles' rollout manager follows the same rules as slime when a weight update fails."""

import time

import cells
import pytest
import torch
from fake_engines import BroadcastingActor, ManagerWithoutSpares, RecordingEngine
from framework_runs import LIMIT_S, breakable, running, wait_until

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.parametrize(
    ("fails", "deaths", "refits"),
    [
        (lambda cell, engine: engine == 1, [("rollout", 1)], [(0, 0)]),
        (lambda cell, engine: cell == 0, [], [(1, 0), (1, 1)]),
    ],
    ids=["server", "cell"],
)
def test_what_keeps_failing_is_left_out(fails, deaths, refits, dense, tmp_path, monkeypatch):
    from trainer_hooks.frameworks.driver import pool
    from trainer_hooks.frameworks.miles_0_1 import cells as managed
    from trainer_hooks.frameworks.rank.engine_guard import EngineLost

    class FailingRank(managed.MilesRank):
        def push(self, version, engines, manager):
            if any(fails(self.cell, int(engine.path.name)) for engine in engines.rollout_engines):
                raise EngineLost("the network is down")

        def leave_engines(self): ...

    monkeypatch.setattr(managed, "MilesRank", FailingRank)
    monkeypatch.setattr(managed, "wants_megatron", lambda args: True)
    monkeypatch.setattr(pool, "EXIT_S", 0.0)
    manager = ManagerWithoutSpares([(RecordingEngine(tmp_path / str(number)), 1, number) for number in range(2)])
    with cells.cells_of(dense, tmp_path, manager=manager) as (group,):
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    assert [(event["side"], event["cell"]) for event in events if event.kind == "cell_dead"] == deaths
    found = [(event["trainer_cell"], event["rollout_cell"]) for event in events if event.get("ok")]
    assert found[-len(refits) :] == refits
    assert {event["cause"] for event in events if event.get("ok") is False} == {"EngineLost: the network is down"}


@pytest.mark.only("miles-v0.1.0")
def test_a_server_that_rejects_the_weights_costs_no_cell_of_two_ranks(dense, tmp_path, monkeypatch):
    from trainer_hooks.frameworks.driver import pool
    from trainer_hooks.frameworks.miles_0_1 import cells as managed

    monkeypatch.setattr(managed, "wants_megatron", lambda args: True)
    monkeypatch.setattr(pool, "EXIT_S", 0.0)
    sound, faulty = engines = [RecordingEngine(tmp_path / str(number)) for number in range(2)]
    faulty.rejects = ("update_weights_from_distributed",)
    manager = ManagerWithoutSpares([(engine, 1, number) for number, engine in enumerate(engines)])
    with cells.cells_of(dense, tmp_path, manager=manager, cells=1, size=2, actor=BroadcastingActor) as (group,):
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    assert [(event["side"], event["cell"]) for event in events if event.kind == "cell_dead"] == [("rollout", 1)]
    assert "continue_generation" not in faulty.calls()
    assert sound.calls().index("continue_generation") == len(sound.calls()) - 1


@pytest.mark.slow
@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize("more", ["", "--colocate"], ids=["apart", "colocated"])
def test_a_server_that_dies_in_an_update_costs_no_cell_of_two_ranks(more, tmp_path):
    saved, log, deadline = tmp_path / "saved", tmp_path / "log", time.monotonic() + LIMIT_S
    options = f"""--num-rollout 3 --rollout-python {breakable(tmp_path)} {more} --num-trainer-cells 1
        --trainer-cell-size 2 --output-dir {tmp_path}/events --save-debug-rollout-data {saved}/{{rollout_id}}
        --save-debug-train-data {saved}/{{rollout_id}}-{{rank}}.trained"""
    with running(tmp_path / "job", log, *options.split()) as run:
        wait_until((saved / "0").exists, run, log, deadline)
        (tmp_path / "fault").write_text("refit SIGKILL\n")
        assert run.wait(deadline - time.monotonic()) == 0, log.read_text()[-4000:]
    assert "EngineLost" in log.read_text()
    events = read_events(tmp_path / "events" / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
    shares = [torch.load(path, weights_only=False)["rollout_data"] for path in saved.glob("2-*.trained")]
    assert len(shares) == 2
    for data in shares:
        apart = torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"])
        assert apart.abs().mean() < 1e-5, "a server has other weights than the trainer"


@pytest.mark.only("miles-v0.1.0")
def test_a_server_that_hangs_while_it_disconnects_is_replaced(dense, tmp_path, monkeypatch):
    from trainer_hooks.frameworks.driver import weight_update
    from trainer_hooks.frameworks.miles_0_1 import cells as managed

    monkeypatch.setattr(managed, "wants_megatron", lambda args: True)
    monkeypatch.setattr(weight_update, "LEAVE_BROADCAST_S", 0.0)
    engines = [RecordingEngine(tmp_path / str(number)) for number in range(3)]
    manager = ManagerWithoutSpares([(engine, 1, number) for number, engine in enumerate(engines)])
    with cells.cells_of(dense, tmp_path, manager=manager, cells=1, actor=BroadcastingActor) as (group,):
        group.update_weights()
        engines[1].hangs_in = ("destroy_weights_update_group",)  # Miles also calls it before it first connects.
        group.args.cross_cell_timeout = 2.0
        manager.drop(2, "it died")
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    assert [event["cell"] for event in events if event.kind == "cell_dead"] == [2, 1]
    assert [event["rollout_cell"] for event in events if event.get("ok") and event["version"] == 2] == [0]
