"""Whole jobs of the built-in trainer with `--max-rollouts-ahead`."""

import os
import sys
import time

import pytest
from job_support import DEADLINE_S, metrics_of, run

from trainer_hooks.audit import audit
from trainer_hooks.chaos.trials import TrainerRun
from trainer_hooks.log import read_events

pytestmark = pytest.mark.timeout(3 * DEADLINE_S)
SMALL = """--max-rollouts-ahead 2 --warmup-steps 1 --rollout-batch-size 4 --n-samples-per-prompt 4 --num-steps-per-rollout 2
    --rollout-max-response-len 24 --custom-rm-path ahead_reward.reward --check-weights"""
REWARD = """
import asyncio, random, zlib

async def reward(args, sample):
    await asyncio.sleep(random.SystemRandom().random() / 5)
    return zlib.crc32(bytes(sample.tokens)) % 3
"""


def last_weights(events):
    return {event["model"]: event["checksum"] for event in events if event.kind == "weights"}


@pytest.fixture
def modules(tmp_path):
    (tmp_path / "ahead_reward.py").write_text(REWARD)
    return tmp_path


@pytest.mark.slow
def test_a_critic_routing_replay_and_evaluation_run_ahead(modules):
    options = f"""{SMALL} --use-rollout-logprobs --num-rollout 4 --num-trainer-cells 1 --colocate --eval-interval 2
        --advantage-estimator ppo --model-family qwen3_moe --use-rollout-routing-replay --rollout-stop ab"""
    metrics = run(modules / "run", *options.split(), modules=modules)
    rows = [row for row in metrics if "rollout/reward" in row]
    assert [row["rollout/staleness_max"] for row in rows] == [0, 1, 2, 2] and len(metrics) == 4 + 3
    assert all(0.5 < row["train/ess"] <= 1 + 1e-6 and row["train/critic-value_loss"] > 0 for row in rows)
    assert audit(read_events(modules / "run/events.jsonl")).problems == []


@pytest.mark.slow
def test_delays_deaths_and_a_resume_change_no_bit(modules):
    options = f"""{SMALL} --use-tis --num-rollout 7 --deterministic --use-fault-tolerance --on-cell-failure wait
        --save-interval 2 --no-warm-spares""".split()
    calm = run(modules / "calm", *options, modules=modules)
    faults = ("generate:SIGKILL:rollout:1@1", "before_vote:SIGKILL:trainer:0@2")
    options += ["--enable-fault-injection", *(word for fault in faults for word in ("--inject-fault", fault))]
    output = modules / "disturbed"
    with TrainerRun(output, options, environment={"PYTHONPATH": os.pathsep.join([str(modules), *sys.path])}) as first:
        deadline = time.monotonic() + DEADLINE_S
        while not (output / "spill/rollout-0000004.jsonl").exists():
            assert first.process.poll() is None and time.monotonic() < deadline
            time.sleep(0.02)
        first.process.kill()
    assert len([row for row in metrics_of(output) if "rollout/reward" in row]) < 7, "the driver was killed"
    run(output, *options, modules=modules)
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout", "trainer"]
    assert last_weights(events) == last_weights(read_events(modules / "calm/events.jsonl")) != {}
    assert max(row.get("rollout/staleness_max", 0) for row in calm) == 2
