"""The real launcher in front of the released frameworks, on Ray, with a real router and real servers."""

import random
from pathlib import Path

import httpx
import pytest
import torch
from host_runs import LIMIT_S, PYTHON, running

from trainer_hooks.audit import audit
from trainer_hooks.chaos.testbed.no_gpu import PACKAGED, host_module
from trainer_hooks.log import iter_events

pytestmark = pytest.mark.timeout(LIMIT_S + 60)
PROTECTED = f"--rollout-http-token auto --custom-rm-path {__name__}.reward_if_protected"


async def reward_if_protected(args, sample):
    """Runs in the rollout manager. Fails the run unless the servers require the token and the framework sends it."""
    if sample.index == 0:
        async with httpx.AsyncClient(trust_env=False, timeout=60) as client:
            listed = await client.get(f"http://{args.sglang_router_ip}:{args.sglang_router_port}/workers")
            url = listed.json()["workers"][0]["url"]
            assert (await client.get(f"{url}/model_info")).status_code == 401
            token = {"Authorization": f"Bearer {args.rollout_http_token}"}
            assert (await client.get(f"{url}/model_info", headers=token)).status_code == 200
        await host_module("utils.http_utils").post(f"{url}/abort_request", {"rid": "none"}, max_retries=1)
        Path(args.prompt_data).with_name("protected").touch()
    return random.random()


def train(directory, options, rollouts):
    """Run the launcher, and check that every trained sample was generated with the trainer's weights."""
    options += f" --num-rollout {rollouts} --rollout-python {PYTHON} --heartbeat-misses 120"
    options += f" --save-debug-train-data {directory}/trained/{{rollout_id}}.pt --output-dir {directory}/events"
    if PACKAGED:
        options += f" --script {Path(__file__).with_name('miles_rl_train.py')}"
    with running(directory / "job", directory / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, (directory / "log").read_text()[-4000:]
    trained = list((directory / "trained").iterdir())
    assert {int(path.name[0]) for path in trained} == set(range(rollouts))
    for path in trained:
        saved, columns = torch.load(path, weights_only=False), ("log_probs", "rollout_log_probs")
        data = saved.get("rollout_data") or {name: [sample[name] for sample in saved["samples"]] for name in columns}
        assert (torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"])).abs().mean() < 1e-5


@pytest.mark.only("miles-rl", "miles-0.1")
def test_cells_survive_the_death_of_the_sending_cell_and_of_a_server(tmp_path):
    faults = "--inject-fault refit:SIGKILL:trainer:0@0 --inject-fault convert:SIGKILL:rollout:1@1"
    train(tmp_path, f"--num-trainer-cells 2 --use-fault-tolerance {faults} {PROTECTED}", 3)
    assert (tmp_path / "job/protected").exists()
    report = audit(iter_events(tmp_path / "events/events.jsonl"), heals=1)
    assert report.problems == [] and report.counts["cell_dead"] == 2


@pytest.mark.only("miles-0.1")
def test_colocated_cells_survive_a_death_in_a_weight_update(tmp_path):
    train(tmp_path, "--num-trainer-cells 2 --colocate --inject-fault refit:SIGKILL:trainer:1@0", 3)
    assert audit(iter_events(tmp_path / "events/events.jsonl"), heals=1).problems == []


@pytest.mark.only("slime", "miles-0.1")
def test_rollouts_with_a_token(tmp_path):
    train(tmp_path, f"--rollout-num-gpus 1 {PROTECTED}", 2)
    assert (tmp_path / "job/protected").exists()


@pytest.mark.only("miles-0.1")
def test_the_deprecated_rollout_function_works_without_the_launcher(tmp_path):
    train(tmp_path, "--no-launcher --rollout-num-gpus 1 --rollout-function-path trainer_hooks.miles.MegatronRollout", 2)
