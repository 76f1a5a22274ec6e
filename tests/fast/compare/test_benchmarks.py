"""`compare` decides often enough and not by chance, and its benchmark notices wrong answers."""

import json
import random

import pytest

from benchmarks import RESULTS
from benchmarks.compare import bench_compare_power
from benchmarks.compare.bench_compare import wrong_answers
from benchmarks.compare.bench_compare_power import RUNS, refused_share, winner_share


def test_an_engine_that_is_a_tenth_faster_wins_nine_times_in_ten():
    assert winner_share(random.Random(0), 500, 1.1, start_noise=0.02) >= 0.9


def test_the_rollouts_of_one_start_do_not_feign_certainty(monkeypatch):
    def share():
        return winner_share(random.Random(0), 500, 1.0, start_noise=0.1, rollouts=4)

    def each_rollout_as_a_round(rounds):
        return {name: [one.seconds for turns in rounds for one in turns.replays[name]] for name in rounds[0].replays}

    assert share() <= 0.05
    monkeypatch.setattr(bench_compare_power, "times_of", each_rollout_as_a_round)
    assert share() > 0.15


@pytest.mark.parametrize("run", RUNS, ids=str)
def test_a_right_replay_is_not_refused_and_a_wrong_one_is_where_the_dump_can_tell(run):
    rng = random.Random(0)
    assert refused_share(rng, 5, run) == 0
    if run.nodes == 1 and (run.waits == "none" or (run.waits == "judge" and run.has_traces)):
        assert refused_share(rng, 5, run, load=0.5) == refused_share(rng, 5, run, load=2) == 1


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("winner", "first"),
        ("equal_ratio", 1.4),
        ("slowed_ratio", 0.9),
        ("slowed_interval", [0.21, 1.04]),
        ("changed_is_reported", False),
        ("logprob_diff", {"first": 0.02, "second": 0.0}),
        ("mismatches", ["its time"]),
        ("continuations", 1),
        ("cached_tokens_by_turn", [[272, 0, 0]]),
    ],
)
def test_the_benchmark_fails_for_each_wrong_answer(key, value):
    result = json.loads((RESULTS / "compare-cpu.json").read_text())
    assert wrong_answers(result) == [] and wrong_answers(result | {key: value}) == [key]
