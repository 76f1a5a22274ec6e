"""The decode plan covers each request's keys exactly once, evenly, and reads a shared prefix once."""

import numpy as np
import pytest

from megatron_rollout.engine.attention.plan import DecodePlanner, plan_decode


def _plan(groups, prefixes, own, workers, queries, width=1):
    shared = prefixes[groups]
    lengths = shared * 64 + own
    table = np.arange(len(groups) * 400).reshape(-1, 400) + 10_000
    for row, group in enumerate(groups):
        table[row, : shared[row]] = group * 100 + np.arange(shared[row])
    return (
        lengths,
        table,
        plan_decode(lengths, table, shared, block_size=64, workers=workers, queries=queries, width=width),
    )


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("width", [1, 3])
def test_each_token_merges_exactly_the_keys_of_its_request(seed, width):
    rng = np.random.default_rng(seed)
    count, workers, queries = rng.choice([0, 1, 3, 40]), rng.choice([1, 7, 49, 396]), rng.choice([1, 2, 8])
    own = rng.choice([1, 63, 64, 65, 700, 5000], count)
    lengths, table, plan = _plan(
        rng.integers(5, size=count), rng.choice([0, 1, 2, 30], 5), own, workers, queries, width
    )
    parts, count = {}, count * width
    for offset, start, stop, first, members, part in plan["decode_items"]:
        assert start % 64 == 0 and start < stop and members <= queries
        keys = np.arange(start, stop)
        for i in range(members):
            parts[part + i] = plan["members"][first + i], table.ravel()[offset + keys // 64] * 64 + keys % 64
    assert sorted(parts) == list(range(len(parts))) and len(parts) <= 2 * count + workers * min(count, queries)
    assert plan["work"][0] == 0 and plan["work"][-1] == len(plan["decode_items"])
    for token, (first, pieces, step, shared_first, shared_pieces, stride) in enumerate(plan["merges"]):
        merged = [
            parts.pop(i)
            for i in (*(shared_first + stride * np.arange(shared_pieces)), *range(first, first + pieces * step, step))
        ]
        row = token // width
        keys = np.arange(lengths[row])
        assert {member for member, _ in merged} == {token}
        assert np.array_equal(np.concatenate([places for _, places in merged]), table[row, keys // 64] * 64 + keys % 64)
    assert not parts


def test_three_long_requests_keep_all_workers_equally_busy():
    _, _, plan = _plan(np.arange(3), np.zeros(3, int), np.array([16000, 9000, 100]), 49, 8)
    keys = np.add.reduceat(plan["decode_items"][:, 2] - plan["decode_items"][:, 1], plan["work"][:-1])
    assert (np.diff(plan["work"]) > 0).all() and keys.max() <= 25100 / 49 + 64


def test_a_group_reads_its_prompt_once():
    _, _, plan = _plan(np.zeros(8, int), np.array([64]), np.full(8, 10), 49, 8)
    assert (plan["decode_items"][:, 2] - plan["decode_items"][:, 1]).sum() == 4096 + 8 * 10


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(5))
def test_a_reused_plan_covers_every_key_and_follows_new_requests_and_prefixes(seed):
    rng, sizes = np.random.default_rng(seed), dict(block_size=64, workers=7, queries=8)
    planner, plans = DecodePlanner(32, **sizes), []
    groups, prefixes, own, width = rng.integers(3, size=6), np.array([0, 2, 2]), rng.integers(1, 900, size=6), 3
    for _ in range(300):
        own += rng.integers(1, 4, size=6)
        match rng.integers(60):
            case 0:  # A new request takes over a row.
                own[rng.integers(6)] = 1
            case 1:  # One of the same length takes it over, with another prefix.
                groups[groups > 0] = rng.integers(1, 3, size=np.count_nonzero(groups))
            case 2:
                width = 4 - width
        lengths, table, _ = _plan(groups, prefixes, own, 7, 8)
        plans.append(plan := planner.plan(lengths, table, prefixes[groups], width))
        items = plan["decode_items"]
        bounds = np.array([items[items[:, 0] == 400 * row, 2].max() for row in range(6)])
        assert (lengths <= bounds).all() and (bounds <= lengths + 32).all()
        np.testing.assert_equal(plan, plan_decode(bounds, table, prefixes[groups], width=width, **sizes))
    assert len(set(map(id, plans))) < 60
