"""With --low-memory-logprobs, an adapter gets the gradient that Miles alone gives it."""

import importlib

import pytest
from lora_runs import make_model

from trainer_hooks.frameworks.options.rules import LOW_MEMORY

pytestmark = [pytest.mark.slow, pytest.mark.transformer_engine, pytest.mark.only("miles-v0.1.0")]

OPTIONS = """--lora-rank 4 --lora-alpha 8 --target-modules all-linear --megatron-to-hf-mode bridge --rollout-temperature 0.8
    --entropy-coef 0.01 --use-dynamic-batch-size --max-tokens-per-gpu 128 --transformer-impl transformer_engine
    --attention-backend unfused"""


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_step_is_that_of_miles_alone(tmp_path, monkeypatch, dtype):
    steps = importlib.import_module("one_step")
    monkeypatch.setenv("TESTBED_BFLOAT16", "1" * (dtype == "bfloat16"))
    job = make_model(tmp_path, dtype=dtype, rollouts=1)
    expected, found = (steps.step_alone(job, f"{OPTIONS} --ref-load {job}/hf {more}") for more in ("", LOW_MEMORY))
    assert len(expected.gradients[0]) < 20_000, "only the adapter is trained"
    steps.assert_same_step(found, expected, steps.TOLERANCE[dtype])
