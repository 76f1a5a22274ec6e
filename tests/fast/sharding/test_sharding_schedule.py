"""Planning of optimizer steps and micro-batches."""

from __future__ import annotations

import logging
from argparse import Namespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from megatron_rollout.sharding.packing import first_fit_decreasing, schedule_micro_batches
from megatron_rollout.sharding.split import (
    dynamic_global_batch_size,
    normalisation,
    plan_steps,
    split_train_data_by_dp,
)


@given(
    st.lists(st.integers(1, 100), max_size=30),
    st.one_of(st.none(), st.integers(1, 150)),
    st.integers(1, 4),
)
@settings(deadline=None)
def test_all_ranks_of_a_cell_get_the_same_number_of_micro_batches(
    lengths: list[int], cap: int | None, ranks: int
) -> None:
    n = len(lengths)
    packed = first_fit_decreasing(lengths, cap) if cap else [list(range(at, min(at + 3, n))) for at in range(0, n, 3)]
    by_rank = schedule_micro_batches(packed, lengths, ranks=ranks)
    assert sorted(i for rank in by_rank for mb in rank for i in mb) == list(range(n))
    counts = {len(rank) for rank in by_rank}
    assert len(by_rank) == ranks and len(counts) == 1
    count = counts.pop()
    assert count >= 1
    for rank in by_rank:
        filled = [bool(mb) for mb in rank]
        assert filled == sorted(filled, reverse=True)  # Empty micro-batches come last.
        assert all(cap is None or len(mb) <= 1 or sum(lengths[i] for i in mb) <= cap for mb in rank)
    # A micro-batch is empty only if no other one can be split.
    if any(not mb for rank in by_rank for mb in rank):
        assert all(len(mb) <= 1 for rank in by_rank for mb in rank)
    assert schedule_micro_batches(packed, lengths, ranks=ranks) == by_rank


def options(size: int | None, keep: bool = False) -> Namespace:
    return Namespace(global_batch_size=size, disable_rollout_trim_samples=keep)


@given(st.lists(st.integers(0, 9), max_size=30), st.integers(1, 5), st.booleans())
@settings(deadline=None)
def test_steps_keep_their_invariants(rollouts: list[int], size: int, keep: bool) -> None:
    distinct = len(set(rollouts))
    if not distinct or (distinct < size and not keep):
        with pytest.raises(ValueError, match=f"it has {distinct} rollouts .{len(rollouts)} samples., .* needs {size}"):
            plan_steps(options(size, keep), {"rollout_ids": rollouts})
        return
    steps = plan_steps(options(size, keep), {"rollout_ids": rollouts})
    taken = [i for step in steps for i in step]
    assert len(set(taken)) == len(taken)
    groups = [{rollouts[i] for i in step} for step in steps]
    assert sum(map(len, groups)) == len(set().union(*groups))  # No rollout is in two steps.
    assert all(len(group) == size for group in groups[:-1]) and 1 <= len(groups[-1]) <= size
    dropped = {rollouts[i] for i in set(range(len(rollouts))) - set(taken)}
    assert len(dropped) == (0 if keep else distinct % size)
    assert not dropped & set().union(*groups)


def test_micro_batch_counts_are_equal_only_within_a_cell() -> None:
    lengths, parts = [8000] + [4000] * 6, [[0], [1, 2, 3, 4, 5, 6]]
    packed = [first_fit_decreasing([lengths[i] for i in part], 8192) for part in parts]
    cells = [schedule_micro_batches(bins, [lengths[i] for i in part]) for bins, part in zip(packed, parts, strict=True)]
    assert [len(cell[0]) for cell in cells] == [1, 3]
    ranks = schedule_micro_batches(first_fit_decreasing(lengths, 8192), lengths, ranks=2)
    assert [len(rank) for rank in ranks] == [2, 2], "one cell spreads its four micro-batches"


def test_only_a_single_sample_may_exceed_the_token_cap(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        assert first_fit_decreasing([7] * 8, 8) == [[i] for i in range(8)]
        assert not caplog.text
        packed = first_fit_decreasing([7] * 8 + [9], 8)
    assert len(packed) == 9 and [8] in packed
    assert "above the cap of 8 tokens each get their own micro-batch: sample 8 with 9" in caplog.text


def test_too_small_batch_reports_actual_and_required_size() -> None:
    data = {"tokens": [[1] * 10] * 128, "rollout_ids": [rollout for rollout in range(16) for _ in range(8)]}
    message = "16 rollouts .128 samples., global_batch_size needs 256; 240 are missing"
    with pytest.raises(ValueError, match=message):
        split_train_data_by_dp(Namespace(global_batch_size=256), data, dp_size=2)


def test_trailing_partial_step_is_dropped_with_a_warning_or_kept(caplog: pytest.LogCaptureFixture) -> None:
    data = {"tokens": [[1]] * 7, "rollout_ids": [0, 0, 1, 2, 2, 3, 4]}
    for args, sizes in [
        (options(2), [2, 2]),
        (options(2, keep=True), [2, 2, 1]),
        (Namespace(use_dynamic_global_batch_size=True, global_batch_size=2, num_steps_per_rollout=2), [3, 2]),
    ]:
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            shards = split_train_data_by_dp(args, data, dp_size=2)
        assert [shard["global_batch_sizes"] for shard in shards] == [sizes] * 2
        dropped = sum(sizes) < 5
        assert sorted(i for shard in shards for i in shard["partition"]) == list(range(6 if dropped else 7))
        assert ("the last 1 of 5 rollouts don't fill a step of 2: dropped" in caplog.text) == dropped


def test_batch_size_column_overrides_the_options() -> None:
    data = {"tokens": [[1]] * 3, "dynamic_global_batch_size": 3}
    assert plan_steps(options(2), data) == [[0, 1, 2]]


@given(st.lists(st.integers(0, 20), min_size=1, max_size=50), st.integers(1, 8))
@settings(deadline=None)
def test_dynamic_global_batch_size_makes_no_more_steps_than_asked(rollouts: list[int], steps: int) -> None:
    args = Namespace(num_steps_per_rollout=steps)
    planned = plan_steps(args, {"rollout_ids": rollouts})
    assert sum(map(len, planned)) == len(rollouts) and 1 <= len(planned) <= steps
    assert dynamic_global_batch_size(Namespace(), rollouts) == len(set(rollouts))


def test_dynamic_global_batch_size_with_empty_input_or_invalid_steps() -> None:
    assert dynamic_global_batch_size(Namespace(), []) == 0
    with pytest.raises(ValueError, match="num_steps_per_rollout must be an integer >= 1, got 0"):
        dynamic_global_batch_size(Namespace(num_steps_per_rollout=0), [1])


@pytest.mark.parametrize("size", [0, -1, 1.5])
def test_a_global_batch_size_below_one_is_rejected(size: float) -> None:
    with pytest.raises(ValueError, match=f"global_batch_size must be an integer >= 1, got {size}"):
        plan_steps(Namespace(global_batch_size=size), {"tokens": [[1]]})


def test_normalization_counts_whole_rollouts_of_the_step() -> None:
    data = {
        "tokens": [[1] * 4] * 5,
        "loss_masks": [[1, 1], [1, 0], [0, 0], [1, 1], [0, 1]],
        "rollout_ids": ["a", "b", "c", "a", "b"],
    }
    counts = normalisation(data)
    assert counts.rollout_mask_sums == [4, 2, 0, 4, 2]
    assert (counts.num_tokens, counts.num_rollouts) == (6, 3)
    assert normalisation({"response_lengths": [3, 4]}).num_tokens == 7
    with pytest.raises(ValueError, match="neither column 'loss_masks' nor 'response_lengths'"):
        normalisation({"tokens": [[1]]})
