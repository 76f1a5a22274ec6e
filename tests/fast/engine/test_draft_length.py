"""The draft length follows acceptance and load, and Gumbel noise samples the right distribution."""

import numpy as np
import torch

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.sampling import gumbel_noise
from megatron_rollout.engine.speculation.draft_length import DraftLength
from megatron_rollout.model.architecture import Architecture

QWEN3_4B = Architecture(36, 2560, 9728, 32, 8, 128, 151936, 40960, 1e-6, 1e6, True, False, True)


def _mean_length(policy, acceptance, requests, context=2000):
    rng, chosen = np.random.default_rng(0), []
    for _ in range(3000):
        chosen.append(policy.choose(requests, requests * context))
        policy.observe((rng.random((requests, chosen[-1])) < acceptance).cumprod(1).sum(1), chosen[-1])
    return np.mean(chosen[1500:])


def test_drafting_stops_when_it_is_useless_and_returns_when_it_is_not():
    policy = DraftLength(QWEN3_4B, EngineConfig(speculative_algorithm="mtp"))
    good, useless, again = (_mean_length(policy, acceptance, 16) for acceptance in (0.8, 0.0, 0.8))
    assert good == again == 3 and useless < 0.02


def test_a_compute_bound_batch_gets_fewer_drafts_than_one_with_long_contexts():
    policy = DraftLength(QWEN3_4B, EngineConfig(speculative_algorithm="mtp", max_requests=1024))
    assert _mean_length(policy, 0.4, 256, context=100) < 0.1 and _mean_length(policy, 0.4, 256, context=3000) >= 1
    assert policy.choose(600, 10**7) == 0


def test_a_deterministic_engine_ignores_earlier_acceptance():
    assert _mean_length(DraftLength(QWEN3_4B, EngineConfig(speculative_algorithm="mtp", deterministic=True)), 0, 4) == 3


def test_gumbel_noise_follows_the_distribution_over_seeds_and_over_positions():
    p, many = torch.tensor([0.6, 0.3, 0.099, 0.001, 0.0]), torch.arange(100_000)
    for seed, draw in ((many, many * 0), (many * 0, many)):
        shares = (p.log() + gumbel_noise(seed, draw, 5)).argmax(1).bincount(minlength=5) / len(many)
        assert ((shares - p).abs() <= 4 * (p / len(many)).sqrt()).all()
