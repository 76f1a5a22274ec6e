"""A run's state, from its events and its heartbeat."""

import time

import pytest
from dist_utils import wait_for

from trainer_hooks.events import heartbeat
from trainer_hooks.events.log import Event
from trainer_hooks.events.run_state import RunState

STARTED = 1000.0


class Run(RunState):
    def __init__(self):
        super().__init__()
        self.now = STARTED
        self.log("run_started")

    def log(self, kind, after_s=0, **fields):
        self.now += after_s
        self.see(Event(0, self.now, kind, fields))

    def commit(self, rollout, samples, role="actor", **fields):
        self.log("committed", role=role, rollout_id=rollout, samples=[0] * samples, **fields)

    def after(self, seconds, beats_s=None):
        """Return the state `seconds` after the last event. The heartbeat has gone on for `beats_s`, or never began."""
        return self.at(self.now + seconds, 0 if beats_s is None else self.now + beats_s)


@pytest.mark.parametrize(
    ("last", "quiet_s", "beats_s", "name", "since_s"),
    [
        (None, 1800, 1800, "starting", 0),
        (None, 4000, 4000, "silent", 0),
        (None, 30, 5, "silent", 5),
        ("attempt", 10, 5, "running", 0),
        ("attempt", 30, 5, "silent", 5),
        ("attempt", 500, 500, "running", 0),
        ("attempt", 700, 700, "silent", 0),
        ("attempt", 50, None, "running", 0),
        ("attempt", 70, None, "silent", 0),
        ("attempt", 50, -100, "running", 0),  # The beat is that of an earlier launch.
        ("generation_began", 3000, 3000, "running", 0),
        ("generation_began", 3000, 100, "silent", 100),
    ],
)
def test_a_run_without_an_end_is_judged_by_its_heartbeat_and_its_last_event(last, quiet_s, beats_s, name, since_s):
    run = Run()
    if last:
        run.log(last, rollout_id=0, evaluation=False)
    state = run.after(quiet_s, beats_s)
    assert (state.name, state.since) == (name, STARTED + since_s)


def test_a_run_with_slow_steps_may_pause_for_longer():
    run = Run()
    run.log("attempt", 5000)
    assert run.after(700, 700).name == "silent", "a slow start says nothing about the steps"
    run.log("attempt", 900)
    assert [run.after(seconds, seconds).name for seconds in (2000, 3000)] == ["running", "silent"]


@pytest.mark.parametrize(
    ("outcome", "soon", "much_later"),
    [("stopped", "stopped", "stopped"), ("failed", "failed", "failed"), ("restarting", "starting", "silent")],
)
def test_an_end_holds_until_the_next_launch(outcome, soon, much_later):
    run = Run()
    run.log("launch_ended", 5, outcome=outcome, cause="why", saved=3)
    run.log("cell_dead")
    for seconds, name in ((1, soon), (1e5, much_later)):
        state = run.after(seconds, 0)
        assert (state.name, state.since, state.cause, state.saved) == (name, STARTED + 5, "why", 3)
    run.log("run_started")
    assert (run.after(1, 1).name, run.after(1, 1).cause) == ("starting", "")


def test_a_rollout_counts_once_all_roles_have_trained_or_skipped_its_samples_and_until_a_rollback():
    run, counts = Run(), []
    for rollout in range(2):
        run.log("accepted", rollout_id=rollout, samples=[0] * 4, roles=["actor", "critic"])
        for samples, role, skipped in ((4, "critic", []), (2, "actor", []), (1, "actor", [0])):
            run.commit(rollout, samples, role, skipped=skipped)
            counts.append(run.after(0).rollouts)
    assert counts == [0, 0, 1, 1, 1, 2]
    run.log("restored", steps={"actor": [0, 1], "critic": [0, 0]}, lost_rollouts=[])
    run.commit(1, 4, "critic")
    assert run.after(0).rollouts == 1
    run.commit(1, 4)
    assert run.after(0).rollouts == 2


def test_the_heartbeat_goes_on_after_the_disk_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(heartbeat, "_PERIOD_S", 0.01)
    beating = heartbeat.Heartbeat(run := tmp_path / "run")
    try:
        time.sleep(0.03)
        assert heartbeat.last_beat(run) == 0
        run.mkdir()
        began = time.time()
        wait_for(lambda: heartbeat.last_beat(run) > began + 0.02)
    finally:
        beating.stop()
