"""A slow cell is named, and its share follows its speed. Ranks are threads."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cells_threads import batches, split
from train_groups import PATIENT, amend_votes, group_of, logged, train

from megatron_rollout.sharding.split import split_train_data_by_dp
from trainer_hooks.cells.stragglers import Stragglers


@pytest.mark.parametrize("rebalance", [True, False])
def test_a_straggler_is_named_and_gets_a_smaller_share(rebalance, tmp_path):
    requested = []

    def recording_split(data, cells, shares=None):
        requested.append(shares)
        return [replace(share, tokens=100) for share in split(data, cells)]

    with group_of(3, tmp_path / "log", timeouts=PATIENT, split=recording_split, rebalance=rebalance) as (group, log):
        for cell, seconds in zip(group.live, (10.0, 40.0, 10.0), strict=True):
            amend_votes(cell.actors[0].worker, lambda _, seconds=seconds: {"compute_s": seconds})
        for rollout, samples in enumerate(batches(3, 6)):
            train(group, log, rollout, [samples])
        assert logged(log, "straggler", "cell", "speed") == [(1, 0.25)]
    assert requested == [None, None, [1.0, 0.25, 1.0] if rebalance else None]


def test_shares_follow_a_stragglers_speed_until_it_recovers():
    rng, stragglers = random.Random(0), Stragglers()

    def batch(speeds):
        data = {"tokens": [range(rng.randint(100, 4000)) for _ in range(256)]}
        args = SimpleNamespace(balance_data=True, global_batch_size=128)
        shards = split_train_data_by_dp(args, data, dp_size=3, weights=stragglers.weights(range(3)))
        assert sorted(row for shard in shards for row in shard["partition"]) == list(range(256))
        tokens = {cell: sum(map(len, shard["tokens"])) for cell, shard in enumerate(shards)}
        seconds = {cell: 5 + tokens[cell] / (2000 * speed) for cell, speed in enumerate(speeds)}
        stragglers.observe(tokens, seconds)
        return max(seconds.values()) / min(seconds.values())

    batch([1, 0.1, 1]), batch([1, 1, 1])
    assert not stragglers.speeds, "one slow batch is only a pause"
    imbalance = [batch([1, 0.3, 1]) for _ in range(4)]
    assert imbalance[0] > 3 and imbalance[-1] < 1.05
    batch([1, 1, 1]), batch([1, 1, 1])
    assert stragglers.weights(range(3)) is None
