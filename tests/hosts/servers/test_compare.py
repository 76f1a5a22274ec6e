"""`compare` starts real SGLang servers and ours, and replays a rollout that SGLang has generated."""

import json

import httpx
import pytest
import sglang_servers
import torch
from framework_runs import PLAIN_PYTHON

from trainer_hooks.compare.cli import main

pytestmark = pytest.mark.only("slime")

CONTEXT = 48


def record(url):
    """Return a rollout in the format of --save-debug-rollout-data. Its last group fills the context."""
    samples = []
    for group, length in enumerate((6, 20, CONTEXT - 10)):
        prompt = [3 + (i + group) % 30 for i in range(length)]
        body = {
            "input_ids": prompt,
            "sampling_params": {"max_new_tokens": 10, "ignore_eos": True},
            "return_logprob": True,
        }
        for _ in range(2):
            reply = httpx.post(f"{url}/generate", json=body, trust_env=False, timeout=120).raise_for_status().json()
            logprobs, tokens, _ = map(list, zip(*reply["meta_info"]["output_token_logprobs"], strict=True))
            sample = dict(group_index=group, tokens=prompt + tokens, response_length=len(tokens))
            samples.append(sample | dict(rollout_log_probs=logprobs))
    return {"samples": samples}


@pytest.mark.timeout(1200)
def test_two_rounds_with_two_servers_of_each_engine_behind_the_router(dense, tmp_path, monkeypatch):
    with sglang_servers.serving(dense / "hf", tmp_path / "log", "--context-length", str(CONTEXT)) as url:
        torch.save(rollout := record(url), tmp_path / "0.pt")
    assert len(rollout["samples"][-1]["tokens"]) == CONTEXT - 2
    for name, value in sglang_servers.server_variables().items():
        monkeypatch.setenv(name, value)
    options = f"""{tmp_path}/0.pt --hf-checkpoint {dense}/hf --rollout-python {PLAIN_PYTHON} --rollout-num-gpus 2
        --rollout-kv-cache-gb 0.01 --sglang-context-length {CONTEXT} --repeats 2 --report {tmp_path}/report.json
        --rollout-stop 1 2 3 --rollout-stop-token-ids 4 5 6 7 --over-sampling-batch-size 6 --no-rollout-drafts"""
    # Our server rejects SGLang's --dtype float32, so only SGLang gets its options for the CPU.
    assert main([*options.split(), "--no-sglang", "--variant", " ".join(["sglang", *sglang_servers.OPTIONS])]) == 0
    report = json.loads((tmp_path / "report.json").read_text())
    assert report["groups_by_round"] == [3, 3] and report["warnings"] == []
    ours, sglang = report["engines"].values()
    assert ("backend" in sglang["server"], ours["server"]["backend"]) == (False, "megatron")
    assert sglang["logprob_diff"] < 1e-5 and ours["logprob_diff"] < 1e-5
    # Without drafts, both engines do the same work: no answer ends early, whatever its stop strings and tokens are.
    work = [
        (one["tokens"], one["continuations"], len(one["seconds_by_rollout"]))
        for one in ours["rounds"] + sglang["rounds"]
    ]
    assert work == [(report["recording"]["generated_tokens"], 0, 2)] * 4
