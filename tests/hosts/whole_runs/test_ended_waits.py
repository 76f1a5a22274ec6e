"""A stop does not wait for a replacement that is slow to start, and no run waits forever for a reward."""

import time
from pathlib import Path

import pytest
from experiment import COLOCATED, SYNTHETIC
from framework_runs import LIMIT_S, PYTHON
from test_run_dir import STOPPED, experiment  # noqa: F401

from trainer_hooks.stop.cli import stop

pytestmark = [pytest.mark.slow, pytest.mark.only("slime"), pytest.mark.timeout(2 * LIMIT_S)]
FAULT = "--num-rollout 6 --enable-fault-injection --inject-fault"


def start_slowly(args):
    """Hold up a trainer rank's start for as long as the file `slow` lies beside the prompts."""
    while (slow := Path(args.prompt_data).with_name("slow")).exists():
        slow.with_name("starting").touch()
        time.sleep(0.1)


def stop_in_the_wait(run, slow, more=""):
    """Let replacements hang from rollout 1 on, and stop the run once it has trained that rollout."""
    (hold := run.folder / "hold-1").touch()
    with run.launched(more, STOPPED):
        run.until((run.folder / "held").exists)
        slow.touch()
        hold.unlink()
        run.until(slow.with_name("starting").exists)
        run.until(lambda: any(event["rollout_id"] == 1 for event in run.events("committed")))
        time.sleep(2)
        is_intact, message = stop(run.run, 60)
        assert is_intact, f"{message}\n{run.log.read_text()[-6000:]}"
    assert run.events()[-1].fields == {"outcome": "stopped", "cause": "megatron-rollout stop", "saved": 1}
    assert not (run.run / "error.log").exists()
    run.check_nothing_is_lost(1)


def test_a_stop_does_not_wait_for_the_only_server(experiment, tmp_path):  # noqa: F811
    python = tmp_path / "python"
    wait = f"while [ -e {tmp_path}/slow ]; do touch {tmp_path}/starting; sleep 0.2; done"
    python.write_text(f'#!/bin/sh\n{wait}\nexec {PYTHON} "$@"\n')
    python.chmod(0o755)
    servers = f"--rollout-backend megatron --rollout-python {python} --heartbeat-misses 600"
    stop_in_the_wait(experiment(SYNTHETIC, servers, f"{FAULT} idle:SIGKILL:rollout:0@1"), tmp_path / "slow")


def test_a_colocated_stop_ends_a_starting_cell_and_the_survivor_saves(experiment):  # noqa: F811
    slow_start = f"--custom-megatron-init-path {__name__}.start_slowly --trust-training-step"
    run = experiment(SYNTHETIC, COLOCATED, slow_start, f"{FAULT} before_vote:SIGKILL:trainer:1@1", gpus=2)
    stop_in_the_wait(run, run.folder / "slow", "--num-trainer-cells 2")
    assert [event["cell"] for event in run.events("cell_dead", "cell_suspended")] == [1, 1]


def test_a_reward_that_never_returns_makes_the_run_save_and_fail(experiment):  # noqa: F811
    run = experiment(COLOCATED, "--custom-rm-path experiment.reward --num-rollout 6")
    shorter = (
        "import runpy, sys; from trainer_hooks.frameworks.driver import manager_watch as watch; "
        "watch.GenerationWatch._limit_s = lambda self, _: 2 if (2, False) in self._open else 600; "
        "sys.orig_argv[1:3] = '-m', 'trainer_hooks.slime'; "
        "runpy.run_module('trainer_hooks.slime', run_name='__main__', alter_sys=True)"
    )
    run._command[1:3] = "-c", shorter
    with run.held_in(2), run.launched("", status=1):
        pass
    end = run.events()[-1]
    assert (end["outcome"], end["saved"]) == ("failed", 1) and "rollout 2 has not ended" in end["cause"]
    assert "The rollout manager's stacks" in run.log.read_text()
    run.check_nothing_is_lost(1)
