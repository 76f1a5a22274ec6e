"""The draft length follows acceptance and measured step times, and Gumbel noise samples the right distribution."""

from itertools import product

import numpy as np
import pytest
import torch

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention_dp.draft_length import SharedDraftLength
from megatron_rollout.engine.sampler.sampler import gumbel_noise
from megatron_rollout.engine.speculation.timed_length import TimedDraftLength


class Machine:
    """Runs overlapping steps on a simulated clock. A step takes 5 ms, plus `per_token` for each token beyond the 64th."""

    def __init__(self, seed, per_token, per_draft=1e-4, agree=float, **settings):
        self.rng, self.per_token, self.per_draft = np.random.default_rng(seed), per_token, per_draft
        self.now, self.running = 0.0, None
        config = EngineConfig(speculative_algorithm="ngram", max_requests=1024, **settings)
        self.policy = TimedDraftLength(config, agree, lambda: self.now)

    def seconds(self, requests, drafts):
        return 5e-3 + self.per_token * max(0, requests * (drafts + 1) - 64) + drafts * self.per_draft

    def step(self, requests, acceptance, prefills=0.1, noise=None):
        drafts, noise = self.policy.choose(requests, 2000 * requests), noise or self.rng
        accepted = np.minimum(self.rng.geometric(1 - acceptance, requests) - 1, drafts)
        ended, self.running = self.running, (accepted, drafts, self.rng.random() < prefills)
        if ended:
            pause = noise.exponential(0.05) * (noise.random() < 0.02) + 0.01 * ended[2]
            self.now += self.seconds(len(ended[0]), ended[1]) * noise.lognormal(0, 0.02) + pause
            self.policy.observe(*ended[:2], prefill=ended[2])
        return drafts

    def speeds(self, loads, acceptance):
        """Return the speed and that of the best length for each step, relative to no drafts."""
        chosen = best = plain = 0
        for requests in loads:
            lengths = range(min(4, 1024 // requests))
            costs = [self.seconds(requests, d) * (1 - acceptance) / (1 - acceptance ** (d + 1)) for d in lengths]
            chosen, best, plain = chosen + costs[self.step(requests, acceptance)], best + min(costs), plain + costs[0]
        return plain / chosen, plain / best


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(4))
def test_a_rollout_is_never_slower_and_nearly_as_fast_as_with_the_best_lengths(seed):
    rng = np.random.default_rng(seed)
    machine = Machine(seed, per_token=10 ** rng.uniform(-6, -4), per_draft=10 ** rng.uniform(-4, -2.5))
    loads = np.geomspace(rng.choice([32, 256, 600]), 1, 5000).astype(int).tolist()
    found, best = machine.speeds(loads, acceptance=(0.0, 0.1, 0.4, 0.8)[seed % 4])
    assert found >= 0.985 and found >= 0.96 * best


def test_drafting_stops_and_returns_with_acceptance_and_with_step_times():
    machine, means = Machine(0, per_token=1e-6), []
    for acceptance, machine.per_draft in ((0.8, 1e-4), (0.0, 1e-4), (0.8, 1e-4), (0.8, 1e-2)):
        chosen = [machine.step(16, acceptance) for _ in range(3000 if len(means) < 3 else 10_000)]
        means.append(np.mean(chosen[-1000:]))
    assert means == pytest.approx([3, 0, 3, 0], abs=0.1)  # A few steps try the other lengths.


@pytest.mark.parametrize(
    ("requests", "per_draft", "useful_before"),
    [
        (14, 6e-4, 300),
        (256, 6e-4, 0),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in product((1, 4, 64, 256), (1e-4, 6e-4), (0, 300))),
    ],
)
def test_drafts_are_back_within_200_steps_once_they_pay_again(requests, per_draft, useful_before):
    machine = Machine(requests, per_token=1e-6, per_draft=per_draft)
    for _ in range(useful_before):
        machine.step(requests, 0.8)
    useless = [machine.step(requests, 0.0) for _ in range(900)]
    assert np.median(useless[-200:]) == 0
    chosen = np.array([machine.step(requests, 0.37) for _ in range(250)])
    assert (chosen[200:] > 0).mean() >= 0.9  # A sweep also times a few steps without drafts.


def test_lengths_are_timed_even_if_every_step_has_a_prefill():
    machine = Machine(0, per_token=1e-6)
    assert [machine.step(16, 0.8, prefills=1) for _ in range(100)][-1] == 3


def test_a_rank_with_another_clock_takes_the_same_decisions():
    agreed, loads = [], np.random.default_rng(0).integers(1, 400, 30).repeat(40).tolist()
    first = Machine(0, 1e-5, agree=lambda seconds: agreed.append(seconds) or seconds)
    second = Machine(0, 1e-3, agree=lambda seconds: agreed.pop())
    noise = np.random.default_rng(1)
    chosen = [[machine.step(requests, 0.5, noise=noise) for machine in (first, second)] for requests in loads]
    assert all(a == b for a, b in chosen) and not agreed and len({a for a, _ in chosen}) == 4


@pytest.mark.parametrize("settings", [dict(deterministic=True), dict(speculative_adaptive=False)])
def test_a_fixed_length_depends_only_on_the_batch_size(settings):
    machine = Machine(0, per_token=1, **settings)
    assert [machine.step(requests, 0.0) for requests in [4] * 50 + [300, 600]][-3:] == [3, 2, 0]


def _speed_of_groups(groups, cost, seed):
    """Return the speed over that without drafts. Steps are padded to the widest group, and a draft adds `cost` steps."""
    rng, now, chances = np.random.default_rng(seed), 0.0, np.array([0.43, 0.45, 0.48])
    config = EngineConfig(speculative_algorithm="ngram", max_tokens=8192)
    lengths = [SharedDraftLength(TimedDraftLength(config, float, lambda: now)) for _ in range(groups)]
    wanted = rng.lognormal(np.log(1500), 0.6, (groups, 64)).clip(max=4096).astype(int)
    done = np.zeros_like(wanted)
    while (running := done < wanted).any():
        loads = list(zip(running.sum(1).tolist(), ((done + 200) * running).sum(1).tolist(), strict=True))
        reports = [length.report(*load) for length, load in zip(lengths, loads, strict=True)]
        for length in lengths:
            length.agree(reports)
        (drafts,) = {length.choose(*load) for length, load in zip(lengths, loads, strict=True)}
        now += 1 + cost * drafts
        accepted = (rng.random((groups, 64, drafts)) < chances[:drafts]).cumprod(2).sum(2).astype(int)
        done += (1 + accepted) * running
        for group in np.flatnonzero(running.any(1)):
            lengths[group].observe(accepted[group, running[group]], drafts)
    return wanted.max() / now


@pytest.mark.e2e
@pytest.mark.parametrize(("cost", "least"), [(0.05, 1.3), (0.3, 1.0), (0.6, 0.97)])
def test_eight_attention_dp_groups_agree_on_one_length_and_do_not_lose(cost, least):
    speed = _speed_of_groups(8, cost, seed=0)
    print(f"{speed:.3f}")
    assert speed >= least


def test_gumbel_noise_follows_the_distribution_over_seeds_and_over_positions():
    p, many = torch.tensor([0.6, 0.3, 0.099, 0.001, 0.0]), torch.arange(100_000)
    for seed, draw in ((many, many * 0), (many * 0, many)):
        shares = (p.log() + gumbel_noise(seed, draw, 5)).argmax(1).bincount(minlength=5) / len(many)
        assert ((shares - p).abs() <= 4 * (p / len(many)).sqrt()).all()
