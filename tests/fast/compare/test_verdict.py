"""The verdict of `compare` on noisy times, and its use of a time budget on a virtual clock."""

import math
import random
from types import SimpleNamespace

import pytest

from trainer_hooks.compare.budget import ROLLOUTS_PER_START, ROUNDS, Budget
from trainer_hooks.compare.engines import Engine
from trainer_hooks.compare.verdict import choose_winner, speed_ratio


def verdict(seconds, noise=(1.0, 1.005, 0.995)):
    """Compare engines whose kind is the first word of their name. Each meets the noise in another order."""
    engines = [Engine(name, name.split()[0]) for name in seconds]
    times = {name: [own * noise[(i + n) % 3] for n in range(3)] for i, (name, own) in enumerate(seconds.items())}
    return choose_winner(engines, times)


@pytest.mark.parametrize(
    ("seconds", "start", "winner", "advised"),
    [
        ({"sglang": 15, "megatron": 10}, "megatron is 1.50 times as fast as sglang (1.", "megatron", "megatron"),
        ({"sglang": 10, "megatron": 12}, "sglang is 1.20 times as fast as megatron", "sglang", "sglang"),
        ({"sglang": 10, "megatron": 10.1}, "There is no winner, because sglang and megatron are eq", None, "sglang"),
        ({"sglang": 15, "megatron": 10, "megatron x": 9.9}, "megatron is 1.50", "megatron", "megatron"),
        ({"sglang": 15, "megatron": 10, "megatron x": 5}, "'megatron x' is 3.00", "megatron x", "megatron x"),
        (
            {"sglang": 15, "megatron": 10, "sglang x": 8},
            "'sglang x' is 1.25 times as fast as m",
            "sglang x",
            "sglang x",
        ),
        ({"sglang": 15, "megatron": 10, "sglang x": 10.1}, "There is no winner", None, "sglang x"),
        ({"megatron": 10, "megatron x": 5}, "'megatron x' is 2.00 times as fast as m", "megatron x", "megatron x"),
    ],
)
def test_each_kind_counts_with_its_best_variant(seconds, start, winner, advised):
    found = verdict(seconds)
    assert found.sentence.startswith(start)
    assert (found.winner and found.winner.name, found.advised.name) == (winner, advised)


def test_noise_or_a_single_round_gives_no_winner():
    noisy = verdict({"sglang": 12, "megatron": 10}, noise=(1.0, 1.3, 0.8))
    single = choose_winner([Engine("a", "a"), Engine("b", "b")], {"a": [20.0], "b": [10.0]})
    for found in (noisy, single):
        assert found.winner is None and "the noise is too large" in found.sentence


@pytest.mark.parametrize("rounds", [2, 3, 5, 14])
def test_the_interval_has_the_true_ratio_19_times_in_20(rounds):
    rng, covered = random.Random(rounds), 0
    for _ in range(1000):
        loads = [rng.uniform(1, 9) for _ in range(rounds)]  # The rounds may have different rollouts.
        fast, slow = ([factor * load * rng.lognormvariate(0, 0.05) for load in loads] for factor in (1.0, 1.3))
        ratio = speed_ratio(fast, slow)
        covered += ratio.low <= 1.3 <= ratio.high
    assert 930 <= covered <= 970


def spend(seconds, start_s, step_s, group_s, slower, reported=1.0):
    """Follow `Comparison`'s loop for 64 groups and two engines. Return each round's groups and rollouts, if it ends in time.

    When a rollout is ended, the finished requests have the share `reported` of the work that was done.
    """
    clock = SimpleNamespace(now=0.0)
    budget, finished, round_s = Budget(seconds, 64, ROUNDS, ROLLOUTS_PER_START, 2, lambda: clock.now), [], 0.0
    while budget.has_round(len(finished), round_s):
        began = clock.now
        for turn, factor in enumerate((1.0, slower)):
            clock.now += start_s
            rollout_s = factor * (step_s + budget.groups * group_s)
            limit_s = (None if finished else budget.limit_s(turn, start_s)) or math.inf
            clock.now += min(rollout_s, limit_s)
            if rollout_s > limit_s:
                budget.after_overrun(reported * limit_s / rollout_s)
                break
            if not finished:
                budget.after_first_rollout(turn, start_s, rollout_s)
            clock.now += (budget.rollouts - 1) * rollout_s
        else:
            if clock.now > seconds:
                break
            finished.append((budget.groups, budget.rollouts))
        round_s = clock.now - began
    return finished


@pytest.mark.parametrize(
    ("rollout_s", "expected"),
    [(75, [(64, 2)] * 6), (200, [(64, 1)] * 6), (500, [(64, 1)] * 3), (800, [(64, 1)] * 2), (1600, [(8, 1)] * 5)],
)
def test_a_short_budget_costs_rollouts_then_rounds_and_only_then_groups(rollout_s, expected):
    assert spend(3600, start_s=60, step_s=0, group_s=rollout_s / 64, slower=1) == expected


def test_any_rollout_gets_two_rounds():
    rng = random.Random(0)
    for _ in range(2000):
        case = dict(start_s=rng.uniform(0, 150), step_s=rng.uniform(0, 100), group_s=2 ** rng.uniform(-2, 6))
        case |= dict(slower=rng.uniform(0.5, 2), reported=rng.random())
        assert len(spend(3600, **case)) >= 2, case
