"""slime's `train.py` trains an MoE model against a server with attention DP, and survives the death of one of its ranks."""

import contextlib
import time

import httpx
import psutil
import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, job_processes, running, versions, wait_until
from moe_job import make_moe_job

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")

ROLLOUTS = 3


def _server():
    """Return the URL and the rank processes of the run's only server. A warm spare has no port yet."""
    for process in job_processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            if {"megatron_rollout.serve", "--port"} <= set(words := process.cmdline()):
                ranks = sorted(process.children(), key=psutil.Process.create_time)
                return f"http://127.0.0.1:{words[words.index('--port') + 1]}", ranks
    raise AssertionError("no server is running")


@pytest.mark.timeout(LIMIT_S + 60)
def test_the_run_survives_a_rank_of_the_second_group(tmp_path):
    output, log, deadline = tmp_path / "run", tmp_path / "log", time.monotonic() + LIMIT_S
    options = f"""--num-rollout {ROLLOUTS} --rollout-python {PYTHON} --output-dir {output} --num-trainer-cells 1
        --rollout-num-gpus-per-engine 2 --sglang-enable-dp-attention --sglang-dp-size 2 --use-rollout-routing-replay
        --use-fault-tolerance --no-warm-spares --save-debug-rollout-data {tmp_path}/generated/{{rollout_id}}.pt
        --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt"""
    with running(make_moe_job(tmp_path / "job", rollouts=0), log, *options.split()) as run:
        wait_until((tmp_path / "generated" / "0.pt").exists, run, log, deadline)
        url, (_, second) = _server()
        assert httpx.get(f"{url}/server_info", trust_env=False).json()["attention_dp_size"] == 2
        second.kill()
        assert run.wait(deadline - time.monotonic()) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
    for rollout in range(ROLLOUTS):
        generated = torch.load(tmp_path / "generated" / f"{rollout}.pt", weights_only=False)["samples"]
        assert len(generated) == 16 and len(set.union(*map(versions, generated))) == 1
        (path,) = (tmp_path / "trained").glob(f"{rollout}*.pt")
        trained = torch.load(path, weights_only=False)["samples"]
        apart = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in trained]).abs()
        assert apart.max() < 1e-4, f"rollout {rollout} was not generated with the trainer's weights"
