"""Run a framework through the real launcher, and check what it trained on."""

import os
import random
from pathlib import Path

import httpx
import torch
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, running

from megatron_rollout.distributed.ports import TOKEN_VARIABLE
from tests.chaos.testbed.no_gpu import FRAMEWORK

PROTECTED = f"--rollout-http-token auto --custom-rm-path {__name__}.reward_if_protected"


async def reward_if_protected(args, sample):
    """Runs in the rollout manager. Fails the run unless the servers require the token and the framework sends it."""
    if sample.index == 0:
        async with httpx.AsyncClient(trust_env=False, timeout=60) as client:
            listed = await client.get(f"http://{args.sglang_router_ip}:{args.sglang_router_port}/workers")
            url = listed.json()["workers"][0]["url"]
            assert (await client.get(f"{url}/model_info")).status_code == 401
            secret = os.environ[TOKEN_VARIABLE] if FRAMEWORK == "miles" else args.rollout_http_token
            token = {"Authorization": f"Bearer {secret}"}
            assert (await client.get(f"{url}/model_info", headers=token)).status_code == 200
        await framework_module("utils.http_utils").post(f"{url}/abort_request", {"rid": "none"}, max_retries=1)
        Path(args.prompt_data).with_name("protected").write_text(secret)
    return random.random()


def logprob_differences(directory, rollouts):
    """Return the trainer's logprobs minus the rollout's, for each dump that has any. In Miles, every rank writes one."""
    found, columns = [], ("log_probs", "rollout_log_probs")
    for rollout in range(rollouts):
        before = len(found)
        for path in sorted(directory.glob(f"trained/{rollout}-*")):
            saved = torch.load(path, weights_only=False)
            data = saved.get("rollout_data") or {name: [row[name] for row in saved["samples"]] for name in columns}
            if any(map(len, data.get("log_probs") or ())):  # Only the last pipeline stage computes them.
                found.append(torch.cat(data["log_probs"]) - torch.cat(data["rollout_log_probs"]))
        assert len(found) > before, f"no dump of rollout {rollout} has logprobs"
    return found


def train(directory, options, rollouts):
    """Run the launcher, and check that every trained sample was generated with the trainer's weights.

    Return the largest mean difference between the rollout's and the trainer's logprobs.
    """
    options += f" --num-rollout {rollouts} --rollout-python {PYTHON} --heartbeat-misses 120"
    options += (
        f" --save-debug-train-data {directory}/trained/{{rollout_id}}-{{rank}}.pt --output-dir {directory}/events"
    )
    with running(directory / "job", directory / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, (directory / "log").read_text()[-4000:]
    assert {int(path.name[0]) for path in (directory / "trained").iterdir()} == set(range(rollouts))
    differences = [float(part.abs().mean()) for part in logprob_differences(directory, rollouts)]
    assert all(difference < 1e-5 for difference in differences), differences
    return max(differences)
