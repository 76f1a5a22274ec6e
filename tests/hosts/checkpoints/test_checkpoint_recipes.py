"""The recipes of docs/checkpoints.md in the framework's own script, with --load and --save as in the README."""

import shutil

import pytest
from framework_runs import LIMIT_S, running

from tests.chaos.testbed.job import NO_PROMPTS, make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.runs.folders import tracked

pytestmark = [pytest.mark.only("slime"), pytest.mark.slow, pytest.mark.timeout(5 * LIMIT_S)]


@pytest.fixture
def launch(tmp_path):
    job = make_job(tmp_path / "job", rollouts=8)

    def launch(rollouts, more="", output="a", save="save", fails=False):
        """Return the rollouts that each launch in `output` has loaded, and what this one has printed."""
        load = f"--load {tmp_path}/save" if (tmp_path / "save").exists() else ""  # The job has no --ref-load.
        cells = f"--num-trainer-cells 1 --output-dir {tmp_path / output}" if output else ""
        options = f"""--num-rollout {rollouts} {cells} {load} --save {tmp_path / save} --save-interval 1
            {NO_PROMPTS} --override-opt-param-scheduler {more}"""
        with running(job, log := tmp_path / "log", *options.split()) as run:
            assert bool(run.wait(LIMIT_S)) == fails, log.read_text()[-4000:]
        events = read_events(tmp_path / output / "events.jsonl") if output else []
        assert not output or audit(events).problems == []
        return [event["rollout_id"] for event in events if event.kind == "loaded"], log.read_text()

    return launch


def test_a_refused_rollback_and_moving_to_the_framework_alone_and_back(launch, tmp_path):
    launch(3, "--async-save")
    loaded, output = launch(4, "--ckpt-step 1", fails=True)
    assert loaded == [None] and f"--run-dir NEW_DIR --from {tmp_path}/a:N" in output

    launch(7, output="")
    _, output = launch(8, fails=True)
    assert "is not in the event log" in output and f"pass --load {tmp_path}/save" in output
    assert launch(8, output="b", save="new")[0] == [6]
    assert (tracked(tmp_path / "save"), tracked(tmp_path / "new")) == (6, 7)


def test_changing_the_parallelism(launch, tmp_path):
    launch(2)
    shutil.rmtree(tmp_path / "save/iter_0000000")
    wider = "--trainer-cell-size 2 --tensor-model-parallel-size 2 --no-load-optim"
    assert launch(3, wider)[0] == [None, 1]
    loaded, output = launch(4, wider)
    assert loaded == [None, 1, 2] and "--no-load-optim has no effect" in output
