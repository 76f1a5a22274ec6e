"""The cluster failures of `chaos --host slime` in Miles' own `train.py`, on two Ray nodes."""

import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, running

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import iter_events

pytestmark = pytest.mark.timeout(LIMIT_S + 60)


def survive(directory, scenarios, options):
    """Run the scenarios, and check the audit and that every sample was generated with the trainer's weights."""
    output, log = directory / "run", directory / "log"
    options += f""" --scenarios {scenarios} --num-rollout 5 --rollout-python {PYTHON} --output-dir {output}
        --save-debug-train-data {directory}/trained/{{rollout_id}}.pt"""
    with running(make_job(directory / "job"), log, *options.split(), program="scenarios") as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert audit(iter_events(output / "events.jsonl")).problems == []
    trained = list((directory / "trained").iterdir())
    assert {int(path.name[0]) for path in trained} == set(range(5))
    for path in trained:
        data = torch.load(path, weights_only=False)["rollout_data"]
        assert (torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"])).abs().mean() < 1e-5


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.slow
def test_the_run_continues_without_a_node_and_takes_a_new_one(tmp_path):
    survive(tmp_path, "node-lost node-joins", "--use-fault-tolerance")


@pytest.mark.only("miles-v0.1.0")
def test_a_colocated_run_continues_without_a_node_and_takes_a_new_one(tmp_path):
    survive(tmp_path, "node-lost node-joins", "--colocate")


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.parametrize("scenario", ["manager-killed", pytest.param("restart-shrinks", marks=pytest.mark.slow)])
def test_a_restart_keeps_the_dataset_position_and_leaves_no_process(scenario, tmp_path):
    survive(tmp_path, scenario, f"--save {tmp_path}/saved --save-interval 2")


@pytest.mark.only("miles-v0.1.0")
def test_the_run_goes_on_when_the_router_and_then_all_servers_die(tmp_path):
    survive(tmp_path, "router-killed all-servers-lost", "")


@pytest.mark.only("miles-v0.1.0")
def test_a_colocated_run_goes_on_when_all_servers_die(tmp_path):
    survive(tmp_path, "all-servers-lost", "--colocate")
