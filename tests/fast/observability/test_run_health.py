"""Goodput, live cells, deaths and redone steps, and their way to the trackers and to metrics.jsonl."""

import json
import random
import resource
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import ray
import torch
from generation_support import local_ray

from tests.browser.agreement import check_truncations
from trainer_hooks.events.log import Event, EventLog
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.frameworks.driver.tracking import RunTracker, finish_wandb_on_ranks
from trainer_hooks.frameworks.rank.tracking import RankTracker
from trainer_hooks.trainer.runtime import _report_exclusions_at_end


class Run:
    """A slime run with two cells on each side. Without faults, a rollout generates for 14 s and trains for 6 s."""

    def __init__(self, rollouts=3):
        self.health, self.now = RunHealth(), 0.0
        self.events = []
        self.start()
        for rollout in range(rollouts):
            self.rollout(rollout)

    def log(self, kind, after_s=0, **fields):
        self.now += after_s
        self.health.see(event := Event(len(self.events), self.now, kind, fields))
        self.events.append(event)
        return event.seq

    def start(self):
        started = self.log("run_started", rollout_cells=0, generates=False)
        for cell in range(2):
            self.log("heal", 50, cell=cell)
            self.log("refit", rollout_cell=cell, ok=True)
        return started

    def rollout(self, rollout, generate_s=14):
        self.now += generate_s
        for _ in range(2):
            self.log("attempt", rollout_id=rollout)
            self.log("committed", 3, rollout_id=rollout)

    def costs(self):
        """Return each failure's cost."""
        check_truncations(self.events, count=2)
        costs = self.health.account().costs()
        return pytest.approx({cause: sum(parts.values()) for cause, parts in costs.items() if parts})

    def phase(self, phase, seconds):
        self.log("phase", phase=phase, seconds=seconds, at=self.now)

    def check(self, goodput, trainers=2, servers=2, deaths=0, redone=0):
        names = ("goodput", "live_trainer_cells", "live_rollout_cells", "cell_deaths", "redone_steps")
        found = [self.health.metrics()[f"perf/{name}"] for name in names]
        assert found == pytest.approx([goodput, trainers, servers, deaths, redone], abs=1e-5)


def test_a_slow_rollout_without_a_failure_loses_nothing():
    run = Run()
    run.rollout(3, generate_s=500)
    run.check(1.0)


def test_a_discarded_attempt_and_the_slower_rollouts_until_the_heal_are_lost():
    run = Run()
    run.log("attempt", 14, rollout_id=3)
    death = run.log("cell_dead", 2, side="trainer", cell=1)
    run.log("decision", decision="discard")
    run.rollout(3, generate_s=0)
    run.rollout(4, generate_s=19)
    run.check(100 / 107, trainers=1, deaths=1, redone=1)
    run.log("heal", cell=1)
    run.rollout(5)
    run.rollout(6, generate_s=34)
    run.check(160 / 167, deaths=1, redone=1)
    assert run.costs() == {death: 7}


def test_a_server_death_that_is_logged_late_explains_the_rollout_before_it():
    run = Run()
    run.rollout(3, generate_s=28)
    run.log("cell_dead", side="rollout", cell=0)
    run.check(80 / 94, servers=1, deaths=1)


def test_a_restart_loses_its_downtime_and_the_rollouts_after_the_checkpoint():
    run = Run()
    started = run.start()
    run.log("restored", steps={"actor": [1, 1]})
    run.rollout(2)
    run.check(60 / 180, redone=2)
    assert run.costs() == {started: 120}


def test_the_end_of_a_launch_bears_the_cost_of_the_death_that_has_caused_it():
    run = Run()
    run.log("cell_dead", side="trainer", cell=0)
    ended = run.log("launch_ended", outcome="restarting")
    run.start()
    run.log("restored", steps={"actor": [1, 1]})
    run.rollout(2)
    assert run.costs() == {ended: 120}


def test_the_deaths_of_all_cells_share_the_cost_of_the_rollback():
    run = Run()
    deaths = [run.log("cell_dead", side="trainer", cell=cell) for cell in range(2)]
    for cell in range(2):
        run.log("heal", 5, cell=cell)
    run.log("restored", steps={"actor": [1, 1]})
    run.rollout(2)
    assert run.costs() == dict.fromkeys(deaths, 15)
    run.check(60 / 90, trainers=0, deaths=2, redone=2)
    run.rollout(3)
    run.check(80 / 110, deaths=2, redone=2)


@pytest.mark.parametrize("phase", ["evaluate", "save"])
def test_an_evaluation_or_a_save_neither_adds_to_a_slowdown_nor_hides_one(phase):
    run, deaths = Run(), []
    for rollout, occasional_s, is_disturbed in ((3, 300, True), (4, 300, False), (5, 0, True)):
        run.now += occasional_s
        if phase == "save":
            run.phase(phase, occasional_s)
        else:
            run.log("generation_ended", rollout_id=rollout - 1, evaluation=True, seconds=occasional_s, at=run.now)
        if is_disturbed:
            deaths.append(run.log("cell_dead", side="trainer", cell=1))
            run.log("heal", cell=1, source=0)
        run.rollout(rollout, generate_s=19 if is_disturbed else 14)
    assert run.costs() == dict.fromkeys(deaths, 5)


def test_the_save_and_the_evaluation_of_a_checkpoint_are_lost_only_with_it():
    run = Run(rollouts=0)
    for rollout in range(3):
        run.rollout(rollout)
        run.log("checkpoint", 7, steps={"actor": [rollout, 1]}, seconds=7)
        run.log("generation_began", rollout_id=rollout, evaluation=True)
        run.log("generation_ended", 30, rollout_id=rollout, evaluation=True, seconds=30, at=run.now + 30)
    run.log("generation_began", rollout_id=3, evaluation=False)
    killed = len(run.events)
    assert run.health.account(killed, last_beat=run.now + 11).costs() == {killed: {"undone": 11}}
    assert run.health.account().costs() == {}, "the heartbeat has only paused"
    run.start()
    run.log("restored", steps={"actor": [1, 1]})
    assert run.health.account().costs() == {killed: {"restart": 100, "undone": 20 + 37}}
    run.log("launch_ended", outcome="stopped")
    run.start()
    earlier = run.log("restored", steps={"actor": [0, 1]})
    assert run.costs() == {killed: 157, earlier: 20 + 37}


def test_the_last_save_of_a_failed_launch_is_kept():
    run = Run()
    run.log("generation_began", rollout_id=3, evaluation=False)
    run.log("checkpoint", 12, steps={"actor": [2, 1]}, seconds=8)
    ended = run.log("launch_ended", outcome="failed", saved=2)
    *_, generation, save = run.health.account().spans[-2].intervals
    assert (generation[2:], save[2:]) == (("generate", "undone", (ended,)), ("save", "", ()))
    assert run.costs() == {ended: 4}


def test_a_restart_lasts_until_its_servers_take_the_first_weights():
    run = Run()
    started = run.start()
    run.log("restored", steps={"actor": [2, 1]})
    run.now += 60 + 2
    run.phase("update", 2)
    run.rollout(3, generate_s=12)
    assert run.health.account().costs() == {started: {"restart": 160}}


def test_a_start_that_fails_before_any_step_costs_nothing():
    run = Run(rollouts=0)
    run.log("launch_ended", outcome="failed")
    run.now += 9999
    run.start()
    run.log("restored", steps={"actor": None})
    run.rollout(0)
    run.check(1.0)


@pytest.mark.parametrize("end", ["run_finished", "launch_ended"])
def test_the_pause_after_a_finished_or_stopped_run_is_not_lost(end):
    run = Run()
    run.log(end, outcome="stopped")
    run.start()
    run.log("restored", steps={"actor": [2, 1]})
    run.rollout(3)
    run.check(1.0)


@pytest.mark.parametrize("seed", range(20))
def test_the_time_in_which_a_run_stood_still_is_lost_wherever_it_falls(seed):
    rng, run = random.Random(seed), Run(rollouts=0)
    began = run.now
    stalls = {rollout: rng.uniform(5, 200) for rollout in (rng.randint(1, 2), *rng.sample(range(1, 30), seed % 4))}
    for rollout in range(40):
        if rollout not in stalls:
            run.rollout(rollout)
            continue
        kind = rng.choice(["in a step", "in generation", "refit"])
        if kind == "refit":
            run.log("refit", stalls[rollout], rollout_cell=0, ok=False)
            run.log("refit", rollout_cell=0, ok=True)
            run.rollout(rollout)
            continue
        if kind == "in a step":
            run.log("attempt", 14, rollout_id=rollout)
        run.log("cell_dead", side="trainer", cell=0)
        if kind == "in a step":
            run.log("decision", decision="discard")
        run.log("heal", stalls[rollout], cell=0)
        run.rollout(rollout, generate_s=0 if kind == "in a step" else 14)
        assert run.health.metrics()["perf/live_trainer_cells"] == 1
    metrics = run.health.metrics()
    assert metrics["perf/goodput"] == pytest.approx(1 - sum(stalls.values()) / (run.now - began), abs=1e-5)
    assert metrics["perf/live_trainer_cells"] == 2
    assert sorted(run.costs().expected.values()) == pytest.approx(sorted(stalls.values()))


def test_a_server_is_waited_for_in_a_weight_update_and_in_a_generation_without_servers():
    run = Run()
    first = run.log("cell_dead", side="rollout", cell=0)
    run.log("cell_restarted", 9, side="rollout", cell=0)
    run.phase("update", 9)
    both = [run.log("cell_dead", 2, side="rollout", cell=cell) for cell in range(2)]
    for cell in range(2):
        run.log("cell_restarted", 30 * (cell == 0), side="rollout", cell=cell)
    run.now += 10
    run.phase("generate", 44)
    run.rollout(3, generate_s=0)
    assert run.health.account().costs() == {first: {"wait": 9}, both[0]: {"wait": 15}, both[1]: {"wait": 15}}


@pytest.mark.parametrize("logs_phases", [True, False])
def test_a_cell_that_returns_during_a_generation_was_not_waited_for(logs_phases):
    run = Run()
    run.log("cell_dead", side="trainer", cell=1)
    run.log("heal", 10, cell=1, source=0)
    run.now += 4
    if logs_phases:
        run.phase("generate", 14)
    run.rollout(3, generate_s=0)
    assert run.costs() == {}


def test_a_short_rollout_does_not_hide_a_discarded_attempt_from_the_goodput():
    run = Run()
    run.log("attempt", 4, rollout_id=3)
    discarded = run.log("decision", 2, decision="discard")
    run.rollout(3, generate_s=0)
    assert run.costs() == {discarded: 2}
    run.check(70 / 72, redone=1)


def test_training_is_saved_once_all_roles_are_and_a_resume_may_find_a_checkpoint_that_was_not_logged():
    run = Run(rollouts=0)
    for rollout in range(4):
        run.rollout(rollout)
        run.log("committed", role="critic", rollout_id=rollout)
    run.log("checkpoint", steps={"actor": [3, 1]})
    run.log("checkpoint", steps={"critic": [1, 0]})
    ended = run.log("launch_ended", outcome="failed")
    assert run.health.account().lost_rollouts == {ended: range(2, 4)}
    assert run.health.account().costs() == {ended: {"undone": 40}}
    run.start()
    run.log("restored", steps={"actor": [3, 1], "critic": [3, 0]})
    assert run.health.account().costs() == {ended: {"restart": 100}}


def test_a_run_that_never_had_all_its_cells_counts_for_the_share_that_it_had():
    run = Run(rollouts=0)
    run.log("cell_dead", side="trainer", cell=0)
    for rollout in range(3):
        run.rollout(rollout)
    run.check(0.5, trainers=1, deaths=1)


def group_of(role, ranks):
    """Return a train group with one rank per cell. A rank that is None has just died."""

    def by_cell(cells, call, timeout_s):
        (cell,) = cells
        if (rank := ranks[cell.index]) is None:
            return {}, {cell.index: RuntimeError("died")}
        method = SimpleNamespace(remote=lambda *given: rank.exchange(None, *given))
        return {cell.index: [call(cell, SimpleNamespace(exchange_metrics=method))]}, {}

    live = [SimpleNamespace(index=index) for index in range(len(ranks))]
    return SimpleNamespace(role=role, live=live, by_cell=by_cell, timeouts=SimpleNamespace(progress_s=1))


def test_a_rollout_is_published_once_with_the_losses_of_all_roles(tmp_path):
    sent = []
    actor, critic = (RankTracker(lambda args, metrics, step_key: sent.append(metrics)) for _ in range(2))
    critic.record(4, {"train/critic-loss": 7.0}, "train/step")
    for rollout, loss in ((3, 9.0), (4, 1.0), (4, torch.tensor(2.0))):
        actor.record(rollout, {"train/loss": loss, "train/kl": float("nan"), "train/note": "text"}, "train/step")
    (tmp_path / "metrics.jsonl").write_text('{"rollout_id": 3, "torn')
    with EventLog(tmp_path / "events.jsonl") as log:
        tracker = RunTracker(log)
        log.append("run_started", run="a", trainer_cells=3, rollout_cells=3, generates=False)
        for cell in (1, 2):
            log.append("cell_dead", side="rollout", cell=cell, incarnation=0, cause="exit")
        log.append("cell_restarted", side="rollout", cell=1, incarnation=1)
        log.append("accepted", rollout_id=4, samples=[], roles=["actor", "critic"], reward=0.5)
        tracker.report(group_of("critic", [critic]), 4)
        tracker.report(group_of("actor", [None, actor, actor]), 4)
    (health,) = sent
    assert (health.pop("rollout/step"), health["perf/live_rollout_cells"], health["perf/cell_deaths"]) == (4, 1, 2)
    row = {"rollout_id": 4, "rollout/reward": 0.5, "train/critic-loss": 7.0, "train/loss": 1.5, **health}
    assert json.loads((tmp_path / "metrics.jsonl").read_text()) == row


def test_the_age_of_the_last_checkpoint_is_that_of_the_role_which_is_behind(tmp_path, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("trainer_hooks.frameworks.driver.tracking.time", clock)
    now = 100
    with EventLog(tmp_path / "events.jsonl") as log:
        tracker = RunTracker(log)
        for rollout, saved in enumerate(("critic", "actor", None, None)):
            now += 10
            log.append("accepted", rollout_id=rollout, samples=[], roles=["actor", "critic"])
            for role in ("critic", "actor"):
                tracker.report(group_of(role, []), rollout)
            if saved:
                log.append("checkpoint", checkpoint=f"iter_000000{rollout}", steps={saved: [rollout, 0]}, version=0)
    rows = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert [row["perf/checkpoint_age"] for row in rows] == [10, 20, 20, 30]


def test_a_disk_that_is_full_for_one_rollout_loses_no_row(tmp_path):
    path, limits = tmp_path / "metrics.jsonl", resource.getrlimit(resource.RLIMIT_FSIZE)
    with EventLog(tmp_path / "events.jsonl") as log:
        tracker = RunTracker(log)
        for rollout in range(4):
            if rollout == 2:
                resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 20, limits[1]))
            try:
                tracker.report(group_of("actor", []), rollout)
            finally:
                resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [json.loads(line)["rollout_id"] for line in path.read_text().splitlines()] == [0, 1, 2, 3]


def test_a_failing_tracker_only_causes_a_warning(caplog):
    rank = RankTracker(lambda *_: 1 / 0)
    rank.record(0, {"train/loss": 1.0}, "train/step")
    assert rank.exchange(None, 0, {"perf/goodput": 1.0}) == {"train/loss": 1.0}
    assert "division by zero" in caplog.text


@pytest.mark.e2e
def test_a_dead_or_hung_rank_does_not_keep_the_others_from_finishing_wandb(tmp_path, caplog):
    @ray.remote(num_cpus=0)
    class Rank:
        def finish_wandb(self):
            time.sleep(self.seconds)
            (tmp_path / str(self.seconds)).touch()

        def take(self, seconds):
            self.seconds = seconds

    with local_ray(1):
        ranks = [Rank.remote() for _ in range(3)]
        ray.get([rank.take.remote(seconds) for rank, seconds in zip(ranks, (0, 0.2, 3600), strict=True)], timeout=60)
        finish_wandb_on_ranks(SimpleNamespace(role="actor", live=[]))
        assert "W&B" not in caplog.text
        ray.kill(ranks[0])
        finish_wandb_on_ranks(SimpleNamespace(role="actor", live=[SimpleNamespace(actors=ranks)]), timeout_s=3)
        assert (tmp_path / "0.2").exists()
    assert "W&B may lack the last metrics of the actor" in caplog.text


def test_the_built_in_trainer_ends_with_the_hardware_that_is_still_taken_out(tmp_path, caplog):
    cell = {"side": "trainer", "cell": 1, "incarnation": 2}
    with EventLog(tmp_path / "events.jsonl") as log, ExitStack() as started:
        _report_exclusions_at_end(log, started)
        log.append("gpus_excluded", **cell, gpus="GPU 0 of a", cause="it hung", places=[["a", 0]])
        log.append("gpus_excluded", **cell, gpus="GPU 3 of b", cause="no start ended", places=[["b", 3]])
        log.append("cell_resumed", **cell, places=[["a", 0]])
    assert caplog.messages == ["The run has excluded this hardware:\nGPU 3 of b, under trainer cell 1: no start ended"]
