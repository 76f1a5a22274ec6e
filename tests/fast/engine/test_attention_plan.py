"""The decode plan covers each request's keys exactly once, evenly, and reads a shared prefix once."""

import numpy as np
import pytest

from megatron_rollout.engine.attention_plan import plan_decode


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
