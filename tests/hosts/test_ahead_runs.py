"""`--max-rollouts-ahead` in the frameworks' own training scripts, with real servers."""

import asyncio
import json
import random
import zlib

import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, running
from test_true_on_policy import INTERPRETED, interpreted_servers  # noqa: F401

from trainer_hooks.audit import audit
from trainer_hooks.chaos.slime import weights
from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.chaos.testbed.no_gpu import framework_module
from trainer_hooks.log import read_events

pytestmark = pytest.mark.timeout(2 * LIMIT_S)


async def reward(args, sample):
    return zlib.crc32(bytes(sample.tokens)) % 3


async def reward_with_delays(args, sample):
    """Also hold back each later request for a random time."""
    module = framework_module("rollout.sglang_rollout")
    if not hasattr(post := module.post, "delays"):

        async def delayed(*given, **named):
            await asyncio.sleep(random.SystemRandom().random())
            return await post(*given, **named)

        delayed.delays, module.post = True, delayed
    return await reward(args, sample)


def train(directory, name, options, python=PYTHON, fails_once=False):
    """Run the training script with K = 2, and return its events."""
    output = directory / name
    options = f"""--max-rollouts-ahead 2 --use-tis --rollout-python {python} --output-dir {output}
        --custom-rm-path {__name__}.reward --heartbeat-misses 120 {options}"""
    for status in (1, 0) if fails_once else (0,):
        log = directory / f"{name}-{status}.log"
        with running(directory / "job", log, *options.split()) as run:
            assert run.wait(LIMIT_S) == status, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    return events


def records(events):
    return {event["rollout_id"]: event["ahead"] for event in events if event.kind == "weight_versions"}


@pytest.mark.only("slime", "miles-0.1", "miles")
def test_batches_follow_the_rule_with_routing_replay(tmp_path):
    make_job(tmp_path / "job", experts=8, rollouts=0)
    options = "--num-rollout 3 --num-trainer-cells 1 --max-cell-restarts 0 --rollout-num-gpus 1"
    events = train(tmp_path, "run", f"{options} --use-rollout-routing-replay --colocate")
    last = records(events)[2]["trained"]
    assert [row[0] for row in last] == list(range(32, 48)) and {(0, 0), (0, 2)} <= {tuple(row[1:]) for row in last}
    assert [sorted(event["trained"]) for event in events if event.kind == "weight_versions"][-1] == ["1", "2", "3"]
    rows = map(json.loads, (tmp_path / "run/metrics.jsonl").read_text().splitlines())
    assert all(0 < row["train/ess"] <= 1.001 for row in rows)


@pytest.mark.only("slime")
def test_delays_deaths_and_a_restart_change_no_bit(tmp_path, interpreted_servers):  # noqa: F811
    import launched

    make_job(tmp_path / "job", rollouts=0)
    common = f"""{INTERPRETED} --true-on-policy --deterministic --on-cell-failure wait --num-trainer-cells 2
        --num-rollout 4 --rollout-batch-size 2 --n-samples-per-prompt 2 --global-batch-size 4 --micro-batch-size 2
        --rollout-max-response-len 6 --save-interval 2"""
    faults = "generate:SIGKILL:rollout:1@0 before_vote:SIGKILL:trainer:1@1"
    faults += " before_vote:SIGKILL:trainer:0@2 before_vote:SIGKILL:trainer:1@2"
    disturbance = (
        f"--custom-rm-path {__name__}.reward_with_delays --inject-fault {' --inject-fault '.join(faults.split())}"
    )
    runs = {}
    for name, more in {"disturbed": disturbance, "calm": ""}.items():
        saves = f"--save {tmp_path}/{name}/saved --save-hf {tmp_path}/{name}/hf-{{rollout_id}}"
        runs[name] = train(tmp_path, name, f"{common} {saves} {more}", launched.PYTHON, fails_once=bool(more))
    assert [event["lost_rollouts"] for event in runs["disturbed"] if event.kind == "restored"] == [[2]]
    assert {event["side"] for event in runs["disturbed"] if event.kind == "cell_dead"} == {"rollout", "trainer"}
    assert records(runs["disturbed"]) == records(runs["calm"])
    start, calm, disturbed = (weights(tmp_path / path) for path in ("job/hf", "calm/hf-3", "disturbed/hf-3"))
    assert calm and all(torch.equal(calm[name], disturbed[name]) for name in calm)
    assert not any(torch.equal(calm[name], start[name]) for name in calm)
