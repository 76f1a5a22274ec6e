"""The verdict of `compare` on noisy times, and its use of a time budget on a virtual clock."""

import math
import random
from types import SimpleNamespace

import pytest

from trainer_hooks.compare.budget import Budget
from trainer_hooks.compare.engines import Engine
from trainer_hooks.compare.verdict import judge, speed_ratio


def verdict(seconds, noise=(1.0, 1.005, 0.995)):
    """Judge engines whose kind is the first word of their name. Each meets the noise in another order."""
    engines = [Engine(name, name.split()[0]) for name in seconds]
    times = {name: [own * noise[(i + n) % 3] for n in range(3)] for i, (name, own) in enumerate(seconds.items())}
    return judge(engines, times)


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
    single = judge([Engine("a", "a"), Engine("b", "b")], {"a": [20.0], "b": [10.0]})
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


def spend(seconds, start_s, step_s, group_s, slower, guess):
    """Follow `Comparison`'s loop for 64 groups and two engines. Return the groups of each round that ends in time."""
    clock = SimpleNamespace(now=0.0)
    budget, finished, planned = Budget(seconds, 64, 3, 2, lambda: clock.now), [], False
    while len(finished) < budget.rounds:
        times = []
        for turn, factor in enumerate((1.0, slower)):
            clock.now += start_s
            budget.note_overhead(start_s)
            if not planned:
                budget.plan(guess * 64 * group_s, step_s)
                planned = True
            rollout_s = factor * (step_s + budget.groups * group_s)
            limit_s = None if finished else budget.limit_s(turn)
            clock.now += min(rollout_s, math.inf if limit_s is None else limit_s)
            if clock.now > seconds:
                return finished
            if limit_s is not None and rollout_s > limit_s:
                budget.after_overrun(limit_s)
                break
            times.append(rollout_s)
        else:
            finished.append(budget.groups)
            budget.after_round(len(finished), sum(times) / 2)
    return finished


def test_a_rollout_that_fits_is_not_cut():
    assert spend(3600, start_s=120, step_s=100, group_s=2, slower=1.5, guess=0.5) == [64, 64, 64]


def test_a_budget_that_cannot_give_a_spread_is_rejected_before_the_first_rollout():
    with pytest.raises(ValueError, match=r"--time-budget 3600 is too short.*give 13440 or more"):
        spend(3600, start_s=120, step_s=1000, group_s=2, slower=1, guess=1)


def test_any_rollout_gets_two_rounds_although_the_estimate_is_wrong():
    rng = random.Random(0)
    for _ in range(2000):
        case = dict(start_s=rng.uniform(0, 150), step_s=rng.uniform(0, 100), group_s=2 ** rng.uniform(-2, 6))
        case |= dict(slower=rng.uniform(0.5, 2), guess=2 ** rng.uniform(-2, 1))
        assert len(spend(3600, **case)) >= 2, case
