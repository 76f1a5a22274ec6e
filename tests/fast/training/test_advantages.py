"""GRPO rewards, returns, GAE and whitening, compared with plain loops and tested on edge cases."""

from __future__ import annotations

import math
from argparse import Namespace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from trainer_hooks.trainer.step.advantages import (
    compute_advantages,
    explained_variance,
    gae,
    grpo_rewards,
    token_rewards,
    whiten,
)

UNIT = st.sampled_from([0.0, 0.3, 0.95, 1.0])


def random_samples(lengths: list[int], seed: int, masked: float = 0.3):
    g = torch.Generator().manual_seed(seed)
    masks = [(torch.rand(n, generator=g) >= masked).long() for n in lengths]
    rewards = [torch.randn(n, generator=g, dtype=torch.float64) for n in lengths]
    values = [torch.randn(n, generator=g, dtype=torch.float64) for n in lengths]
    return masks, rewards, values


def plain_gae(rewards, values, mask, gamma, lambd):
    """Compute reference GAE with a plain backward loop over the tokens."""
    advantages, following, next_value = [0.0] * len(mask), 0.0, 0.0
    for t in reversed(range(len(mask))):
        if mask[t]:
            delta = float(rewards[t]) + gamma * next_value - float(values[t])
            following = delta + gamma * lambd * following
            advantages[t], next_value = following, float(values[t])
    return torch.tensor(advantages, dtype=torch.float64)


# --- groups ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("std_normalization", [True, False])
@pytest.mark.parametrize("rewards", [[0.1], [0.1, 0.1, 0.1], [0.3] * 7, [1e9] * 3])
def test_group_without_signal_gives_exact_zeros(rewards, std_normalization):
    got = grpo_rewards(rewards, [0] * len(rewards), std_normalization=std_normalization)
    assert got.tolist() == [0.0] * len(rewards)


@settings(deadline=None)
@given(st.lists(st.lists(st.floats(-10, 10), min_size=1, max_size=6), max_size=5), st.booleans(), st.integers(0, 1000))
def test_groups_equal_the_formula_and_do_not_depend_on_order(group_rewards, std_normalization, seed):
    rewards = [r for group in group_rewards for r in group]
    groups = [i for i, group in enumerate(group_rewards) for _ in group]
    got = grpo_rewards(rewards, groups, std_normalization=std_normalization)
    expected = []
    for group in group_rewards:
        mean = math.fsum(group) / len(group)
        std = math.sqrt(math.fsum((r - mean) ** 2 for r in group) / (len(group) - 1)) if len(group) > 1 else 0.0
        expected += [(r - mean) / (std + 1e-6 if std_normalization else 1.0) for r in group]
    torch.testing.assert_close(got, torch.tensor(expected, dtype=torch.float64), rtol=1e-6, atol=1e-8)
    order = torch.randperm(len(rewards), generator=torch.Generator().manual_seed(seed)).tolist()
    shuffled = grpo_rewards(
        [rewards[i] for i in order], [groups[i] for i in order], std_normalization=std_normalization
    )
    torch.testing.assert_close(shuffled, got[order], rtol=1e-9, atol=1e-9)


# --- per-token -------------------------------------------------------------------------------------------------------


def test_terminal_reward_is_at_the_last_unmasked_token():
    masks = [torch.tensor(m) for m in ([1, 1, 0, 0, 1], [1, 1, 0], [0, 0], [])]
    got = token_rewards([5.0, 6.0, 7.0, 8.0], masks)
    assert [r.tolist() for r in got] == [[0, 0, 0, 0, 5], [0, 6, 0], [0, 0], []]


def test_kl_in_the_reward():
    masks = [torch.tensor([1, 0, 1])]
    (got,) = token_rewards([1.0], masks, [0.1 * torch.tensor([0.5, math.nan, 0.25])])
    torch.testing.assert_close(got, torch.tensor([-0.05, 0.0, 0.975]))


@pytest.mark.e2e
@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 300), max_size=5), UNIT, UNIT, st.integers(0, 10**6))
def test_gae_and_returns_equal_a_plain_loop(lengths, gamma, lambd, seed):
    masks, rewards, values = random_samples(lengths, seed)
    advantages, returns = gae(rewards, values, masks, gamma=gamma, lambd=lambd)
    discounted, _ = gae(rewards, [torch.zeros_like(r) for r in rewards], masks, gamma=gamma)
    for i, mask in enumerate(masks):
        expected = plain_gae(rewards[i], values[i], mask, gamma, lambd)
        torch.testing.assert_close(advantages[i], expected, rtol=1e-9, atol=1e-9)
        torch.testing.assert_close(returns[i], expected + values[i], rtol=1e-9, atol=1e-9)
        torch.testing.assert_close(
            discounted[i], plain_gae(rewards[i], torch.zeros(len(mask)), mask, gamma, 1.0), rtol=1e-9, atol=1e-9
        )


def test_tool_tokens_are_skipped():
    """With the mask [1, 1, 0, 0, 1], the three unmasked tokens get the same result as they would alone."""
    values = torch.tensor([0.1, 0.2, 9.0, -9.0, 0.3], dtype=torch.float64)
    mask = torch.tensor([1, 1, 0, 0, 1])
    (reward,) = token_rewards([1.0], [mask])
    (a,), (r,) = gae([reward], [values], [mask], gamma=0.9, lambd=0.8)
    (short,), _ = gae([torch.tensor([0.0, 0, 1])], [values[mask.bool()]], [torch.ones(3)], gamma=0.9, lambd=0.8)
    torch.testing.assert_close(a[mask.bool()], short)
    assert a[2:4].tolist() == [0, 0] and torch.equal(r, a + values)


def test_fully_masked_and_empty_responses():
    masks = [torch.zeros(3, dtype=torch.long), torch.zeros(0)]
    values = [torch.ones(3), torch.zeros(0)]
    advantages, returns = gae(token_rewards([1.0, 1.0], masks), values, masks, gamma=0.9, lambd=0.9)
    assert [a.tolist() for a in advantages] == [[0, 0, 0], []] and [r.tolist() for r in returns] == [[1, 1, 1], []]
    assert gae([], [], []) == ([], [])


def test_gae_ignores_values_under_the_mask_and_gradients_of_the_critic():
    mask = torch.tensor([1, 0, 1])
    values = torch.tensor([0.5, math.nan, 0.25], requires_grad=True)
    (a,), (r,) = gae([torch.tensor([0.0, math.nan, 1.0])], [values], [mask])
    assert a.isfinite().all() and r[[0, 2]].isfinite().all() and not a.requires_grad and not r.requires_grad


@pytest.mark.parametrize("estimator", ["grpo", "reinforce_plus_plus", "reinforce_plus_plus_baseline", "ppo"])
def test_estimators(estimator):
    masks, _, values = random_samples([4, 0, 300], seed=1)
    penalties = None if estimator == "grpo" else [torch.full((len(m),), 0.1) for m in masks]
    args = Namespace(advantage_estimator=estimator, gamma=0.9, lambd=0.8)
    advantages, returns = compute_advantages(args, [1.0, 2.0, -1.0], masks, penalties, values)
    assert [len(a) for a in advantages] == [len(r) for r in returns] == [4, 0, 300]
    last = int(masks[0].nonzero()[-1])
    expected = {
        "grpo": 1.0,
        "reinforce_plus_plus": 0.9,
        "reinforce_plus_plus_baseline": 0.9,
        "ppo": 0.9 - float(values[0][last]),
    }
    assert float(advantages[0][last]) == pytest.approx(expected[estimator])


# --- over the batch --------------------------------------------------------------------------------------------------


@settings(deadline=None)
@given(st.lists(st.integers(0, 12), min_size=1, max_size=6), st.integers(0, 10**6))
def test_whitening_covers_all_unmasked_tokens(lengths, seed):
    masks, xs, _ = random_samples(lengths, seed)
    whole = whiten(xs, masks)
    live = torch.cat(xs)[torch.cat(masks) != 0]
    if len(live) > 1:
        expected = (live - live.mean()) / (live.var() + 1e-8).sqrt()
        torch.testing.assert_close(torch.cat(whole)[torch.cat(masks) != 0], expected)
    assert all(torch.isfinite(x).all() and not x[m == 0].any() for x, m in zip(whole, masks, strict=True))


def test_whitening_of_one_token_and_of_equal_values():
    assert whiten([torch.tensor([3.0])], [torch.ones(1)])[0].tolist() == [0.0]
    assert whiten([torch.full((4,), 0.5)], [torch.ones(4)])[0].tolist() == [0.0] * 4
    assert whiten([torch.tensor([math.nan, 1.0])], [torch.tensor([0, 1])])[0].tolist() == [0.0, 0.0]


def test_explained_variance():
    returns, noise = torch.randn(2, 65, generator=torch.Generator().manual_seed(4), dtype=torch.float64)
    values = returns + 0.3 * noise
    assert explained_variance(values, returns) == pytest.approx(1 - float((0.3 * noise).var() / returns.var()))
    assert explained_variance(returns, returns) == pytest.approx(1.0)


def test_explained_variance_is_undefined_for_empty_or_constant_returns():
    assert explained_variance(torch.zeros(0), torch.zeros(0)) is None
    assert explained_variance(torch.randn(5), torch.full((5,), 0.1)) is None
