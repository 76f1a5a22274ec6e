"""The sampler's released methods, which the engine no longer calls."""

import math
from types import SimpleNamespace

import pytest
import torch

from megatron_rollout.engine.sampler.sampler import Chains, RequestSampler
from megatron_rollout.types import SamplingParams

CPU = torch.device("cpu")


def test_the_released_method_penalizes_a_whole_batch():
    penalties = RequestSampler(3, CPU).penalties
    penalties.register(5, SamplingParams(frequency_penalty=1, min_new_tokens=9), [1], [2])
    assert penalties.enter([4, 5])
    penalties.count(torch.tensor([0, 1]))
    with pytest.warns(DeprecationWarning):
        assert penalties.apply(torch.zeros(2, 3), torch.tensor([0, 2])).tolist() == [[0, 0, 0], [0, -2, -math.inf]]


@pytest.mark.parametrize("raw", [False, True])
def test_log_probs_kernel_applies_the_temperature_unless_logprobs_are_raw(raw):
    logits, sampler = torch.tensor([[2.0, 1.0, 0.0]]), RequestSampler(3, CPU, raw_logprobs=raw)
    sampler.register(0, SamplingParams(temperature=0.6), seed=1, drawn=0)
    context = SimpleNamespace(request_ids=torch.tensor([0]), paused_request_count=0, total_request_count=1)
    expected = torch.log_softmax(logits if raw else logits / 0.6, -1)
    torch.testing.assert_close(sampler.log_probs_kernel(logits, context), expected, atol=1e-6, rtol=0)


def test_commit_moves_the_generator_past_the_kept_tokens():
    logits, rows = torch.zeros(3, 1000), torch.arange(3)
    sampler = RequestSampler(1000, CPU)
    sampler.register(0, SamplingParams(), seed=1, drawn=0)
    chains = Chains(rows, rows, rows.expand(3, 3))
    tokens, _ = sampler.sample(logits, [0] * 3, chains)
    sampler.commit(tokens, chains, torch.tensor([2]))
    assert sampler.sample(logits[:1], [0])[0] == tokens[2] != tokens[0]
