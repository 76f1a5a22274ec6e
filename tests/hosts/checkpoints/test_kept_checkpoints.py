"""The framework's own script keeps the same checkpoints with cells as without, also with saves for recovery."""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, forks, lose_checkpoints, running
from killed_runs import Kill, KilledRun

from tests.chaos.testbed.job import NO_PROMPTS, make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.runs.folders import tracked

pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(3 * LIMIT_S)]
ROLLOUTS = 8
ASYNC = f"--num-rollout {ROLLOUTS} --async-save --use-persistent-ckpt-worker"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return make_job(tmp_path_factory.mktemp("job"), rollouts=ROLLOUTS)


@pytest.fixture
def saving_runs(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(Path(__file__).parents[2] / "fast/support")])
    # Later tests get the real adapter back.
    monkeypatch.setattr("trainer_hooks.frameworks.seam.adapter._current", None)
    import fake_framework
    import saving_runs

    fake_framework.use_adapter(fake_framework.EITHER)  # Its import does that only once.
    return saving_runs


@pytest.fixture
def cluster(monkeypatch):
    """The environment of a driver."""
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    with local_nodes(gpus=1) as nodes:
        yield nodes.environment


def kept(directory):
    return sorted(int(path.name[5:]) for path in directory.glob("iter_*"))


def files_left(job, directory, options):
    """Return the rollouts of the checkpoints and of the exports after a whole run."""
    directory.mkdir()
    options += f" --num-rollout {ROLLOUTS} {NO_PROMPTS} --save {directory}/save"
    options += f" --save-hf {directory}/hf/{{rollout_id}}"
    if "--num-trainer-cells" in options:
        options += f" --output-dir {directory}/run"
    with running(job, directory / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, (directory / "log").read_text()[-4000:]
    return {"actor": kept(directory / "save")}, sorted(int(path.name) for path in directory.glob("hf/*"))


def test_equal_intervals_leave_the_frameworks_files_also_with_saves_for_recovery(job, tmp_path, saving_runs):
    options = "--save-interval 3 --save-retain-interval 3"
    alone = files_left(job, tmp_path / "alone", options)
    assert alone == ({"actor": [7]}, [2, 5, 7])
    assert files_left(job, tmp_path / "cells", f"{options} --num-trainer-cells 1 --recovery-save-interval 1") == alone
    given = dict(save_interval=3, save_retain_interval=3, num_rollout=ROLLOUTS, save_hf="hf")
    assert saving_runs.leftovers(tmp_path / "stand-in", ROLLOUTS, **given) == (alone, alone)


def test_the_released_recipe_also_keeps_the_evaluated_rollouts(job, tmp_path, saving_runs):
    options = f"{ASYNC} --save-interval 1 --save-retain-interval 3 --num-trainer-cells 1"
    found = files_left(job, tmp_path / "cells", options)
    assert found == ({"actor": [0, 2, 3, 5, 6, 7]}, list(range(ROLLOUTS)))
    given = dict(save_interval=1, save_retain_interval=3, num_rollout=ROLLOUTS, save_hf="hf", async_save=True)
    assert saving_runs.leftovers(tmp_path / "stand-in", ROLLOUTS, **given)[1] == found


def test_the_recipe_with_a_critic_and_kills_leaves_the_scripts_checkpoints(job, tmp_path, cluster):
    roles = "actor", "critic"
    options = f"{ASYNC} --save-interval 4 --recovery-save-interval 1"
    run = KilledRun(job, tmp_path, cluster, roles, *options.split())
    kills = [Kill(3, "actor", "actor", 0.0), Kill(5, "manager", "", 0.5)]
    run.hold(kills)
    run.start()
    try:
        for number, kill in enumerate(kills, 1):
            complete, _ = run.kill(kill)
            assert run.resume(number) >= complete
        run.finish()
    finally:
        run.driver.kill()
    assert audit(read_events(tmp_path / "events.jsonl")).problems == []
    assert [kept(tmp_path / role) for role in roles] == [[3, 7], [3, 7]]


def test_dead_writers_an_error_of_the_user_and_a_rollback(job, tmp_path, cluster):
    run = KilledRun(job, tmp_path, cluster, ("actor",), *f"{ASYNC} --save-interval 2".split())
    for name in ("stall", "hold-2", "hold-3", "hold-4", "raise-6"):
        (tmp_path / name).touch()

    def kill_a_writer():
        run.until(lambda: any(tmp_path.glob("writer-*")))
        pid = int(next(tmp_path.glob("writer-*")).name.split("-")[1])
        os.kill(pid, signal.SIGKILL)
        stalled = [Path("/proc", path.name.split("-")[1], "cmdline") for path in tmp_path.glob("writer-*")]
        run.until(lambda: not any(path.exists() and path.read_bytes() for path in stalled))  # No orphan writes on.
        for path in (tmp_path / "stall", *tmp_path.glob("writer-*")):
            path.unlink()

    run.start()
    try:
        kill_a_writer()
        (tmp_path / "hold-2").unlink()
        run.until(lambda: run.events("checkpoint"))
        (tmp_path / "stall").touch()
        (tmp_path / "hold-3").unlink()
        kill_a_writer()
        (tmp_path / "hold-4").unlink()
        assert run.driver.wait(LIMIT_S) == 1 and "the error of a reward function" in run.log.read_text()
        assert [event["checkpoint"][-1] for event in run.events("checkpoint_failed")] == ["1", "3"]
        assert [event["checkpoint"][-1] for event in run.events("checkpoint")] == ["1", "3", "5"]
        assert not run.events("cell_dead") and not run.events("restored")

        (tmp_path / "hold-2").touch()
        before = run.tensors("actor", 3)
        lose_checkpoints(tmp_path / "events.jsonl", tmp_path / "actor", 3, 5)
        run.start()
        run.until(lambda: run.events("restored"))
        assert (tracked(tmp_path / "actor"), run.events("restored")[0]["lost_rollouts"]) == (1, [2, 3, 4, 5])
        (tmp_path / "hold-2").unlink()
        assert run.driver.wait(LIMIT_S) == 1
    finally:
        run.driver.kill()
    assert before and all(torch.equal(one, before[name]) for name, one in run.tensors("actor", 3).items())
