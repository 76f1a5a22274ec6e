"""In slime's own train.py, the requests of a killed server continue from their partial responses."""

import asyncio
import signal
import threading
import time
from array import array
from base64 import b64decode
from pathlib import Path

import httpx
import numpy as np
import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, running
from moe_job import make_moe_job

from megatron_rollout.runtime.ray_utils import send_signal
from tests.chaos.testbed.nodes import session_commands
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.security.admin_token import admin_token
from trainer_hooks.frameworks.security.auth import token_of

pytestmark = pytest.mark.only("slime")

LENGTH, SAMPLES = 200, 16


def kill_a_server_in_the_middle(args):
    """Hold both servers until the manager has polled them, and kill one. Record its tokens and the survivor's load."""
    headers = {"Authorization": f"Bearer {token_of(args) or admin_token()}"}
    with httpx.Client(headers=headers, trust_env=False, timeout=60) as http:

        def post(url, route, **body):
            return http.post(f"{url}/{route}", json=body).raise_for_status().json()

        def partial(url):
            return [
                array("i", b64decode(one["output_ids"])).tolist() for one in post(url, "partial_responses").values()
            ]

        def wait_for(done):
            deadline = time.monotonic() + 120
            while not done():
                assert time.monotonic() < deadline
                time.sleep(0.02)

        workers = http.get(f"http://{args.sglang_router_ip}:{args.sglang_router_port}/workers").json()["workers"]
        victim, survivor = urls = [worker["url"] for worker in workers]
        for url in urls:
            post(url, "pause_generation", mode="in_place")
        yield
        wait_for(lambda: len(partial(victim) + partial(survivor)) == SAMPLES)
        post(victim, "continue_generation")
        wait_for(lambda: min(map(len, partial(victim))) >= 10)
        post(victim, "pause_generation", mode="in_place")
        saved, port = partial(victim), str(httpx.URL(victim).port)
        time.sleep(6)
        for process, words in session_commands().items():
            if "megatron_rollout.serve" in words and port in words:
                for one in (*process.children(), process):
                    send_signal(one.pid, signal.SIGKILL)
                break
        time.sleep(6)
        torch.save((saved, len(partial(survivor))), Path(args.output_dir) / "saved.pt")
        post(survivor, "continue_generation")
        yield


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    from slime.rollout import sglang_rollout

    script = kill_a_server_in_the_middle(args)
    next(script)
    threading.Thread(target=next, args=(script,), daemon=True).start()
    return sglang_rollout.generate_rollout(args, rollout_id, data_source, evaluation=evaluation)


async def generate(args, sample, sampling_params):
    from slime.rollout import sglang_rollout

    fixed = {"max_new_tokens": LENGTH, "ignore_eos": True}
    return await asyncio.wait_for(sglang_rollout.generate(args, sample, sampling_params | fixed), 300)


@pytest.mark.timeout(LIMIT_S + 60)
@pytest.mark.parametrize(
    "sampling",
    [
        "--rollout-top-p 0.7",
        pytest.param("--rollout-top-p 0.7 --use-score-centering", marks=pytest.mark.slow),
        pytest.param("--use-score-centering --score-centering-top-k 8", marks=pytest.mark.slow),
    ],
)
def test_saved_tokens_are_trained_with_their_nuclei_top_logprobs_and_experts(tmp_path, sampling):
    make_moe_job(tmp_path / "job", rollouts=0)
    output, log = tmp_path / "run", tmp_path / "log"
    options = f"""--num-rollout 1 --rollout-python {PYTHON} --output-dir {output} --num-trainer-cells 1
        --max-cell-restarts 0 --use-rollout-routing-replay {sampling}
        --rollout-function-path {__name__}.generate_rollout --custom-generate-function-path {__name__}.generate
        --save-debug-rollout-data {tmp_path}/generated/{{rollout_id}}.pt
        --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert audit(read_events(output / "events.jsonl")).problems == []
    saved, on_survivor = torch.load(output / "saved.pt")
    assert on_survivor == SAMPLES, "the router's retries from the prompts have ended"
    generated, trained = (
        torch.load(tmp_path / name, weights_only=False)["samples"] for name in ("generated/0.pt", "trained/0-cell0.pt")
    )
    assert [sample["response_length"] for sample in generated] == [LENGTH] * SAMPLES
    continued = [sample["tokens"][-LENGTH:] for sample in generated if len(sample["weight_versions"]) == 2]
    assert len(continued) == len(saved) > 0
    assert all(any(response[: len(tokens)] == tokens for response in continued) for tokens in saved)
    for sample in generated if "top-k" in sampling else ():  # slime compares the nuclei with the tokens itself.
        is_sampled = sample["rollout_topk_token_ids"] == np.array(sample["tokens"][-LENGTH:])[:, None]
        expected = np.array(sample["rollout_log_probs"])[is_sampled.any(axis=1)]
        assert len(expected) and sample["rollout_topk_log_probs"][is_sampled] == pytest.approx(expected, abs=1e-5)
    difference = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in trained]).abs()
    assert len(difference) == SAMPLES * LENGTH and difference.max() < 1e-4
