"""Whole jobs of the built-in trainer with `--max-rollouts-ahead`."""

import shutil

import pytest
from job_support import DEADLINE_S, run

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.timeout(3 * DEADLINE_S)
SMALL = """--max-rollouts-ahead 2 --warmup-steps 1 --rollout-batch-size 4 --n-samples-per-prompt 4 --num-steps-per-rollout 2
    --rollout-max-response-len 24 --custom-rm-path ahead_reward.reward --check-weights"""
REWARD = """
import asyncio, random, zlib

async def reward(args, sample):
    await asyncio.sleep(random.SystemRandom().random() / 5)
    return zlib.crc32(bytes(sample.tokens)) % 3
"""


def checksums(events):
    """Return the different weights that the cells and servers have held, in order."""
    return list(dict.fromkeys(event["checksum"] for event in events if event.kind == "weights"))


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
def test_a_resume_with_delays_and_deaths_changes_no_bit(modules):
    """The run goes back to its checkpoint of rollout 1, reads rollout 2 from the spill, and generates the rest again.

    One server dies in rollout 3, and both in rollout 4.
    """
    output = modules / "run"
    options = f"""{SMALL} --use-tis --num-rollout 6 --deterministic --use-fault-tolerance --on-cell-failure wait
        --save-interval 2 --save-retain 9 --no-warm-spares"""
    run(output, *options.split(), modules=modules)
    calm = read_events(output / "events.jsonl")
    for rollout in (3, 5):
        shutil.rmtree(output / f"checkpoints/rollout-{rollout:07d}")
    (output / "spill/rollout-0000003.jsonl").unlink()
    options += f""" --load {output}/checkpoints --enable-fault-injection
        --inject-fault generate:SIGKILL:rollout:1@3 --inject-fault before_vote:SIGKILL:trainer:0@4
        --inject-fault generate:SIGKILL:rollout:0@4 --inject-fault generate:SIGKILL:rollout:1@4"""
    metrics = run(output, *options.split(), modules=modules)
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    disturbed = events[len(calm) :]
    assert [event["lost_rollouts"] for event in disturbed if event.kind == "restored"] == [[3, 4, 5]]
    assert [event["side"] for event in disturbed if event.kind == "cell_dead"] == [*["rollout"] * 3, "trainer"]
    assert checksums(disturbed) == checksums(calm)[2:] and len(checksums(calm)) == 7
    assert metrics[-2]["rollout/staleness_max"] == 2
