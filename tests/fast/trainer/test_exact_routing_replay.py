"""With --true-on-policy, the built-in trainer turns off routing replay where it is redundant, and rejects it elsewhere."""

import pytest

from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare


@pytest.fixture
def options(monkeypatch, tmp_path):
    monkeypatch.setattr("trainer_hooks.trainer.options.runs_triton", lambda: True)
    return f"--model-family qwen3_moe --output-dir {tmp_path} --true-on-policy --use-rollout-routing-replay"


def test_with_one_step_per_rollout_it_is_turned_off_with_a_notice(options, caplog):
    job = prepare(parse_args(f"{options} --num-steps-per-rollout 1".split()))
    job.open.close()
    assert not job.args.use_rollout_routing_replay and "turns off routing replay" in caplog.text


@pytest.mark.parametrize(
    "more", ["--num-steps-per-rollout 2", "--num-steps-per-rollout 1 --max-rollouts-ahead 1 --use-tis"]
)
def test_where_it_would_pin_the_experts_across_updates_it_is_rejected(options, more):
    with pytest.raises(ValueError, match="cannot replay experts for other weights"):
        prepare(parse_args(f"{options} {more}".split()))
