"""A run with one cell loses little to a failure: frequent asynchronous saves, pruning, and a save before a restart."""

import pytest
import torch
from framework_runs import LIMIT_S, forks
from killed_runs import KilledRun, draw_kills
from test_hangs import survive

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(3 * LIMIT_S)]
KILLS = 10
ROLLOUTS = KILLS + 3
RETAIN = 5
ASYNC = f"--num-rollout {ROLLOUTS} --save-interval 1 --async-save --use-persistent-ckpt-worker"
ROLES = "actor", "critic"


def check_kill(run, number, kill):
    """Return whether a write was under way."""
    complete, is_writing = run.kill(kill)
    resumed = run.resume(number)
    print(f"{kill}: rollout {complete} was complete, writing: {is_writing}, resumed after {resumed}", flush=True)
    assert resumed >= complete
    return is_writing


def check_end(run, calm):
    assert audit(read_events(run.directory / "events.jsonl")).problems == []
    assert len(run.events("restored")) == KILLS
    for role in run.roles:
        expected, found = (one.tensors(role, ROLLOUTS - 1) for one in (calm, run))
        assert expected and [name for name in expected if not torch.equal(expected[name], found[name])] == []
        assert any(not torch.equal(expected[name], one) for name, one in run.tensors(role, 10).items())
        kept = sorted(int(path.name[5:]) for path in (run.directory / role).glob("iter_*"))
        retained = {0, 4, 5, 9, 10, 12}
        # A kill between the two roles' saves may leave the checkpoint that these were to replace.
        resumed_from = {event["rollout_id"] for event in run.events("loaded") if event["rollout_id"] is not None}
        assert retained <= set(kept) <= retained | resumed_from | {rollout - 1 for rollout in resumed_from}


def undisturbed(job, directory, nodes):
    calm = KilledRun(job, directory, nodes.environment, ROLES, "--num-rollout", str(ROLLOUTS), "--save-interval", "4")
    calm.start()
    calm.finish()
    return calm


def test_ten_kills_cost_only_the_rollouts_since_the_last_checkpoint(tmp_path, monkeypatch):
    options = f"{ASYNC} --save-retain-interval {RETAIN}"
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    job = make_job(tmp_path / "job", rollouts=ROLLOUTS)
    kills = draw_kills("critic-and-pruning", KILLS, ROLES)
    with local_nodes(gpus=1) as nodes:
        calm = undisturbed(job, tmp_path / "calm", nodes)
        run = KilledRun(job, tmp_path / "killed", nodes.environment, ROLES, *options.split())
        run.hold(kills)
        run.start()
        try:
            assert sum(check_kill(run, *numbered) for numbered in enumerate(kills, 1)) >= KILLS // 2
            run.finish()
        finally:
            run.driver.kill()
    check_end(run, calm)


def test_the_death_of_a_colocated_runs_manager_repeats_no_training(tmp_path):
    """The scenario checks the dataset position, and that nothing is rolled back."""
    events = survive(tmp_path, "manager-killed", 3, f"--save {tmp_path}/saved --save-interval 20 --colocate")
    assert [event["rollout_id"] for event in events if event.kind == "accepted"] == [0, 1, 2]
