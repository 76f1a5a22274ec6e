"""Whole runs that fail for another cause than their hardware: a NaN reward, a start that hangs, and an outage of W&B."""

import contextlib
import re

import pytest
from broken_gpu import RunOnBrokenGpus
from framework_runs import LIMIT_S, forks
from killed_runs import KilledRun
from wandb_service import wandb_service

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(2 * LIMIT_S)]

NAMED = r"sample {0}\.5 \(Sample.index \d+\) has nan in `rewards`".format


@pytest.fixture(autouse=True)
def forked_workers(monkeypatch):
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)


@contextlib.contextmanager
def started_run(tmp_path, files, *options, cells=1):
    """Start a run of three rollouts without a scheduled save before the last."""
    layout = f"""--num-rollout 3 --save-interval 20 --num-trainer-cells {cells} --actor-num-gpus-per-node {cells}
        --num-gpus-per-node {cells} --heartbeat-misses 120 --no-warm-spares"""
    with local_nodes(gpus=cells) as nodes:
        job = make_job(tmp_path / "job", rollouts=3)
        run = KilledRun(job, tmp_path / "run", nodes.environment, ["actor"], *layout.split(), *options)
        for name in files:
            (run.directory / name).touch()
        run.start()
        try:
            yield run
        finally:
            run.driver.kill()


@pytest.mark.parametrize("cells", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_nan_reward_is_named_and_its_rollout_is_generated_again_once(tmp_path, cells):
    with started_run(tmp_path, ["nan-1-a", "nan-2-a", "nan-2-b"], cells=cells) as run:
        status = run.driver.wait(2 * LIMIT_S)
    verdicts = re.findall(r"The run failed: .*", log := run.log.read_text())
    assert status == 1 and len(verdicts) == 3, log[-6000:]
    assert re.search(f"{NAMED(1)}.* Resuming from the checkpoint of rollout 0", verdicts[0])
    assert re.search(f"{NAMED(2)}.* Resuming from the checkpoint of rollout 1", verdicts[1])
    assert re.search(f"{NAMED(2)}.* Rollout 2 has raised the same exception again", verdicts[2])
    assert [event["rollout_id"] for event in run.events("attempt")] == [0, 0, 1, 1], "each step was tried once"
    assert run.events("nodes_suspected") == [] and max(run.complete()) == 1
    assert audit(read_events(run.directory / "events.jsonl"), unfinished=True).problems == []


@pytest.mark.slow
def test_a_first_server_that_never_listens_fails_the_start(tmp_path):
    (hang := tmp_path / "hang").touch()
    with local_nodes(gpus=1) as nodes:
        node = nodes.cluster.head_node.node_id
        options = "--save-interval", "1", "--cell-start-timeout", "45"
        run = RunOnBrokenGpus(make_job(tmp_path / "job", rollouts=1), tmp_path, nodes, *options)
        try:
            status = run.driver.wait(2 * LIMIT_S)
        finally:
            run.driver.kill()
    restart, end = re.findall(r"The run failed: it did not come up .*no event.*", log := run.log.read_text())
    assert status == 1 and "(restart 1 of 1)" in restart and "has never trained" in end
    assert hang.read_text() == "\n\n", "both launches got as far as their server"
    assert "driver, MainThread" in log and "in create_rollout_manager" in log
    assert [event["nodes"] for event in run.events("nodes_suspected")] == [[node]] * 2


@pytest.mark.slow
def test_a_run_saves_and_restarts_while_wandb_is_down(tmp_path, monkeypatch):
    options = f"--use-wandb --wandb-project p --wandb-group a --disable-wandb-random-suffix --wandb-dir {tmp_path}"
    with wandb_service(tmp_path) as (environment, is_down):
        for name, value in (environment | dict(WANDB_INIT_TIMEOUT="20")).items():
            monkeypatch.setenv(name, value)
        with started_run(tmp_path, ["hold-1", "nan-1-a"], *options.split()) as run:
            run.until(lambda: len(run.events("committed")) == 2)
            is_down.set()
            (run.directory / "hold-1").unlink()
            assert run.driver.wait(2 * LIMIT_S) == 0, run.log.read_text()[-6000:]
    log = run.log.read_text()
    assert "The exit handlers have not finished within 60 s" in log and "this launch logs offline" in log
    assert [event["checkpoint"] for event in run.events("restored")] == ["iter_0000000"]
    assert len(run.events("run_started")) == 2
    assert any(b"train/loss" in path.read_bytes() for path in tmp_path.glob("wandb/offline-*/*.wandb"))
