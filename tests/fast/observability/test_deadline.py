"""What --stop-by accepts, and before which work it stops a launch."""

import argparse
import threading
from datetime import datetime
from types import SimpleNamespace

import pytest

from trainer_hooks.events.log import Event
from trainer_hooks.stop import DEADLINE
from trainer_hooks.stop import deadline as module
from trainer_hooks.stop.deadline import Deadline, deadline_problems, deadline_time, with_fixed_deadline
from trainer_hooks.stop.listener import listener

NOW = 2e9


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: NOW))
    monkeypatch.setattr(module, "_LAUNCHED_AT", NOW)
    with listener.handling_signals():
        yield


def test_times_and_durations_are_parsed():
    assert [deadline_time(text) - NOW for text in ("90m", "1.5h", "3h30m", "1d5s")] == [5400, 5400, 12600, 86405]
    assert deadline_time("@1893456000") == deadline_time("2030-01-01T01:00+01:00") == 1893456000
    assert deadline_time("2030-01-01T18:00") == datetime(2030, 1, 1, 18).timestamp()
    for bad in ("", "90", "4:00:00", "-1h", "30m3h", "1.2.3h", "@", "@nan", "@inf", "@1e30", "tomorrow"):
        with pytest.raises(argparse.ArgumentTypeError, match="must be a duration"):
            deadline_time(bad)
    assert with_fixed_deadline(["--stop-by=1h", "--lr", "-1"]) == ["--lr", "-1", "--stop-by", "@2000003600"]
    passed, unsaved = deadline_problems(0.0, has_checkpoints=False)
    assert "has passed" in passed and "add --save" in unsaved


def launch(*rollouts, save_s=100.0):
    """Yield the events of a launch with two roles. Each rollout generates for its seconds, and trains for 2 x 200."""
    yield "run_started", {}
    for generate_s in rollouts:
        yield "phase", dict(phase="generate", seconds=generate_s)
        yield "accepted", {}
        for _ in range(2):
            yield "committed", {}
            yield "phase", dict(phase="train", seconds=200.0)
            yield "checkpoint_began", dict(kept="until_next")
            yield "checkpoint", dict(seconds=save_s / 2)


def following(left_s, *events):
    deadline = Deadline()
    deadline.set(NOW + left_s)
    for kind, fields in events:
        deadline.see(Event(0, fields.get("time", 0.0), kind, fields))
    return deadline


def stops(deadline, *works, **pause):
    listener.cause = ""
    try:
        deadline.require(*works, **pause)
    except KeyboardInterrupt:
        return listener.cause == DEADLINE
    return False


EVALUATION = "generation_ended", dict(evaluation=True, seconds=800.0)
EXPORT = [("checkpoint_began", dict(kept="always")), ("checkpoint", dict(seconds=1000.0))]
WRITE = "checkpoint_began", dict(kept="until_next", time=NOW)


@pytest.mark.parametrize(
    ("events", "works", "pause_s", "needed_s"),
    [
        ([], ["rollout"], 0, 60),
        ([*launch(9000, 500, 700, 600)], ["rollout"], 0, 1.25 * (700 + 400 + 100) + 60),
        ([*launch(500, 9000, 600), *launch()], ["rollout"], 0, 500 + 400 + 100 + 60),
        ([EVALUATION, *launch(700)], ["evaluation", "rollout"], 0, 1.25 * (800 + 700 + 400 + 100) + 60),
        ([*EXPORT, *launch(700, 700, 700, 700)], ["export"], 0, 1.25 * 1000 + 60),
        ([*launch(700, save_s=4000), WRITE], ["rollout"], 0, 1.25 * 2 * 4000 + 60),
        ([*launch(700)], ["restart"], 240, 240 + 1.25 * (700 + 400 + 100) + 60),
    ],
    ids=["unmeasured", "latest", "after an outage", "evaluation", "export", "background write", "restart"],
)
def test_work_begins_only_if_it_and_a_save_can_finish(events, works, pause_s, needed_s):
    assert not stops(following(needed_s + 1, *events), *works, pause_s=pause_s)
    assert stops(following(needed_s - 1, *events), *works, pause_s=pause_s)


def test_only_a_run_that_has_measured_no_save_asks_for_one():
    batch, commit = ("accepted", {}), ("committed", {})
    assert following(9000, batch, commit, ("checkpoint", dict(seconds=1.0))).needs_save, "both roles must save"
    assert not following(9000, batch, commit, batch).needs_save
    assert not following(9000, *launch(700), *launch(), batch).needs_save


def test_a_slow_generation_is_interrupted_while_there_is_time_to_save(tmp_path, monkeypatch):
    deadline = following(9000, *launch(700))
    assert listener.stop_at == NOW + 9000 - 60 - 125
    deadline.require("rollout")
    assert listener.stop_at == NOW + 9000 - 60 - 125 - 500, "training that has begun cannot be interrupted"
    monkeypatch.setattr("time.time", lambda: listener.stop_at)
    with pytest.raises(KeyboardInterrupt), listener.accepting_requests(str(tmp_path)):
        threading.Event().wait(60)
    assert listener.cause == DEADLINE
