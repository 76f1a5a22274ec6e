"""Restarts of slime: with a critic after a failure between the two roles' checkpoints, and on fewer nodes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, forks
from test_hangs import survive

from tests.chaos.testbed.job import ANSWERS, PROMPTS, make_job, options
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Draw a batch of prompts and fail unless it is this rollout's. Return the job's synthetic samples."""
    from slime.utils.types import Sample

    assert data_source.get_samples(PROMPTS)[0][0].index == rollout_id * PROMPTS * ANSWERS
    saved = torch.load(Path(args.hf_checkpoint).parent / f"{rollout_id}.pt", weights_only=False)
    return [Sample.from_dict(sample) for sample in saved["samples"]]


@pytest.mark.timeout(LIMIT_S + 60)
def test_both_roles_and_the_dataset_return_to_the_same_rollout(tmp_path, monkeypatch):
    import slime

    job, log, roles = make_job(tmp_path / "job"), tmp_path / "log", tmp_path / "roles.yaml"
    critic = {"load": f"{job}/iter_0000000", "save": f"{tmp_path}/critic"}
    roles.write_text(json.dumps({"megatron": [{"role": "critic", "overrides": critic}]}))
    more = f"""--num-trainer-cells 1 --advantage-estimator ppo --megatron-config-path {roles} --debug-train-only
        --rollout-function-path {__name__}.generate_rollout --save {tmp_path}/actor --save-interval 2
        --output-dir {tmp_path} --inject-fault checkpoint:SIGKILL:critic:0@2"""
    script = Path(next(iter(slime.__path__))).with_name("train.py")
    command = [sys.executable, "-m", "trainer_hooks.slime", script, *options(job, *more.split(), generates=True)]
    for variable, value in forks().variables.items():
        monkeypatch.setenv(variable, value)
    with local_nodes(gpus=1) as nodes, log.open("w") as output:
        run = subprocess.run(command, env=nodes.environment, stdout=output, stderr=output, timeout=LIMIT_S)
    assert run.returncode == 0, log.read_text()[-4000:]
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[2]]
    assert f"from {tmp_path}/actor at iteration 1" in log.read_text()


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S + 60)
def test_a_restart_shrinks_to_the_remaining_node_and_grows_when_another_joins(tmp_path):
    """The scenarios check the cells, the servers, the dataset position, and that no process is left."""
    events = survive(tmp_path, "restart-shrinks restart-grows", 6, f"--save {tmp_path}/saved --save-interval 2")
    assert sum(event.kind == "run_started" for event in events) == 3
