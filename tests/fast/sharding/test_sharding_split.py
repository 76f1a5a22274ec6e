"""`split_train_data_by_dp` loses no data and rejects invalid batches."""

from __future__ import annotations

import copy
from argparse import Namespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from megatron_rollout.sharding.split import check_batch, plan_steps, split_train_data_by_dp

MODES = [
    Namespace(balance_data=False),
    Namespace(balance_data=True),
    Namespace(balance_data=True, balance_sizes="equal"),
    Namespace(
        balance_data=True, balance_by="flops", hidden_size=64, num_layers=2, num_attention_heads=4, vocab_size=100
    ),
]


def batch_of(lengths: list[int]) -> dict[str, Any]:
    """Build a batch with every kind of column that an RL framework or a user may add."""
    n = len(lengths)
    return {
        "tokens": [list(range(length)) for length in lengths],
        "response_lengths": [length // 2 for length in lengths],
        "loss_masks": [[1] * (length // 2) for length in lengths],
        "rewards": tuple(float(i) for i in range(n)),
        "sample_indices": np.arange(100, 100 + n),
        "rollout_ids": list(range(n)),
        "values": torch.arange(3.0 * n, dtype=torch.float64).reshape(n, 3),
        "rollout_log_probs": [torch.full((length // 2,), 0.5) for length in lengths],
        "multimodal_train_inputs": [None if i % 2 else {"pixels": i} for i in range(n)],
        "raw_reward": [float(i) for i in range(n)],
        "prompt_group_sizes": [n],
        "metadata": [{"id": i} for i in range(n)],
        "user_matrix": np.arange(2 * n, dtype=np.int32).reshape(n, 2),
        "note": "x" * n,
        "table": {i: i for i in range(n)},
        "temperature": 0.7,
        "schedule": list(range(n + 1)),
        "nothing": None,
    }


def same(a: Any, b: Any) -> bool:
    """Compare two columns. Arrays and tensors must have equal contents and types."""
    if type(a) is not type(b):
        return False
    if isinstance(a, np.ndarray | torch.Tensor):
        return a.dtype == b.dtype and a.shape == b.shape and bool((a == b).all())
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(same(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(same, a, b))
    return bool(a == b)


def merged(shards: list[dict[str, Any]], data: dict[str, Any]) -> dict[str, Any]:
    """Reassemble the columns of `data` from its shards."""
    back = np.argsort([i for shard in shards for i in shard["partition"]]).tolist()

    def column(name: str) -> Any:
        parts = [shard[name] for shard in shards]
        if all(part is parts[0] for part in parts):
            return parts[0]
        if isinstance(parts[0], list | tuple):
            rows = [row for part in parts for row in part]
            return type(parts[0])(rows[i] for i in back)
        return (torch.cat if isinstance(parts[0], torch.Tensor) else np.concatenate)(parts)[back]

    return {name: column(name) for name in data}


def sizes_of(shards: list) -> list[int]:
    return [len(shard["partition"]) for shard in shards]


@given(
    st.lists(st.integers(0, 60), max_size=25),
    st.integers(1, 8),
    st.sampled_from(MODES),
)
@settings(deadline=None)
def test_shards_cover_the_batch_without_modifying_it(lengths: list[int], cells: int, args: Namespace) -> None:
    data = batch_of(lengths)
    before = copy.deepcopy(data)
    shards = split_train_data_by_dp(args, data, dp_size=cells)
    assert same(data, before)
    assert len(shards) == cells
    assert sorted(i for shard in shards for i in shard["partition"]) == list(range(len(lengths)))
    for shard in shards:
        assert set(shard) == set(data) | {"partition", "step_rows", "global_batch_sizes", "total_lengths"}
        assert shard["table"] is data["table"] and shard["raw_reward"] is data["raw_reward"], "one object for all cells"
        assert shard["total_lengths"] == lengths
        assert shard["tokens"] == [data["tokens"][i] for i in shard["partition"]]
        assert shard["sample_indices"].tolist() == [100 + i for i in shard["partition"]]
        assert shard["values"].dtype == torch.float64 and shard["values"].shape == (len(shard["partition"]), 3)
    assert same(merged(shards, data), data)
    again = split_train_data_by_dp(args, data, dp_size=cells)
    assert [shard["partition"] for shard in again] == [shard["partition"] for shard in shards]


@given(st.integers(0, 40), st.integers(1, 9))
@settings(deadline=None)
def test_the_unbalanced_split_matches_the_static_rollout_assignment(prompts: int, cells: int) -> None:
    data = {"prompt": [f"question {i}" for i in range(prompts)], "seed": 17}
    shards = split_train_data_by_dp(Namespace(), data, dp_size=cells)
    assert [shard["partition"] for shard in shards] == [list(range(cell, prompts, cells)) for cell in range(cells)]
    assert all("total_lengths" not in shard for shard in shards)
    assert merged(shards, data) == data


def test_round_robin_continues_across_steps() -> None:
    data = {"tokens": [[1]] * 20}
    shards = split_train_data_by_dp(Namespace(global_batch_size=5), data, dp_size=4)
    assert [shard["partition"] for shard in shards] == [list(range(cell, 20, 4)) for cell in range(4)]
    assert shards[0]["step_rows"] == [[0, 1], [2], [3], [4]]


@pytest.mark.parametrize("sizes", ["free", "equal"])
def test_206_samples_over_4_cells(sizes: str) -> None:
    lengths = np.minimum(np.random.default_rng(0).lognormal(7, 1, 206) + 50, 16_384).astype(int).tolist()
    data = {"tokens": [[0] * length for length in lengths]}
    shards = split_train_data_by_dp(Namespace(balance_data=True, balance_sizes=sizes), data, dp_size=4)
    assert sum(sizes_of(shards)) == 206
    if sizes == "equal":
        assert sorted(sizes_of(shards)) == [51, 51, 52, 52]
    loads = [sum(lengths[i] for i in shard["partition"]) for shard in shards]
    assert max(loads) <= max(sum(lengths) / 4, max(lengths)) * 1.01


@pytest.mark.parametrize("args", MODES[:3], ids=["strided", "free", "equal"])
def test_5_samples_over_4_cells(args: Namespace) -> None:
    shards = split_train_data_by_dp(args, batch_of([10, 20, 30, 40, 50]), dp_size=4)
    assert sizes_of(shards) == [2, 1, 1, 1]


@pytest.mark.parametrize("args", MODES[:3], ids=["strided", "free", "equal"])
def test_3_samples_over_4_cells_leave_one_empty_shard_with_all_columns(args: Namespace) -> None:
    data = batch_of([10, 20, 30])
    shards = split_train_data_by_dp(args, data, dp_size=4)
    assert sizes_of(shards) == [1, 1, 1, 0]
    assert set(shards[3]) == set(shards[0])
    assert shards[3]["tokens"] == [] and shards[3]["values"].shape == (0, 3) and shards[3]["rewards"] == ()
    assert shards[3]["note"] == data["note"]


@pytest.mark.parametrize("sizes", ["free", "equal"])
def test_16_samples_over_3_live_cells(sizes: str) -> None:
    data = batch_of([10 + i for i in range(16)])
    shards = split_train_data_by_dp(Namespace(balance_data=True, balance_sizes=sizes), data, dp_size=3)
    assert sum(sizes_of(shards)) == 16 and all(sizes_of(shards))
    assert sizes == "free" or sizes_of(shards) == [6, 5, 5]


def test_unknown_columns_are_split_or_copied_according_to_their_shape() -> None:
    metadata, table = [{"id": i} for i in range(12)], {i: str(i) for i in range(12)}
    data = {"tokens": [[1, 2]] * 12, "metadata": metadata, "note": "twelve chars", "table": table}
    for shard in split_train_data_by_dp(Namespace(), data, dp_size=5):
        assert shard["metadata"] == [{"id": i} for i in shard["partition"]]
        assert shard["note"] == "twelve chars"
        assert shard["table"] is table


def test_a_batch_wide_column_as_long_as_a_shard_stays_whole() -> None:
    data = {"tokens": [[1]] * 6, "lr_per_step": [0.1, 0.2, 0.3]}
    shards = split_train_data_by_dp(Namespace(), data, dp_size=2)
    assert sizes_of(shards) == [3, 3]
    assert merged(shards, data) == data


def test_dynamic_global_batch_size_is_decided_once_and_is_in_every_shard() -> None:
    args = Namespace(use_dynamic_global_batch_size=True)
    data = {"tokens": [[1]] * 7, "rollout_ids": [0, 0, 1, 2, 3, 3, 4]}
    for cells in (1, 3, 9):
        shards = split_train_data_by_dp(args, data, dp_size=cells)
        assert [shard["dynamic_global_batch_size"] for shard in shards] == [5] * cells
        assert merged(shards, data) == data
    given = {**data, "dynamic_global_batch_size": 3}
    assert {s["dynamic_global_batch_size"] for s in split_train_data_by_dp(args, given, dp_size=2)} == {3}
    assert split_train_data_by_dp(args, {"tokens": []}, dp_size=2)[1]["dynamic_global_batch_size"] == 0


def test_padded_tokens_take_their_lengths_from_total_lengths() -> None:
    tokens = torch.zeros(4, 10, dtype=torch.long)
    data = {"tokens": tokens, "total_lengths": [10, 1, 1, 8]}
    shards = split_train_data_by_dp(Namespace(balance_data=True), data, dp_size=2)
    assert sorted(shard["partition"] for shard in shards) == [[0], [1, 2, 3]]
    assert torch.equal(merged(shards, data)["tokens"], tokens)
    with pytest.raises(ValueError, match="'total_lengths', sample 1: 11, but 'tokens' has 10"):
        split_train_data_by_dp(Namespace(), {**data, "total_lengths": [10, 11, 1, 8]}, dp_size=2)


BAD = {
    "columns of different lengths": ({"rewards": [1.0, 2.0]}, "'tokens' has 3 rows, column 'rewards' has 2"),
    "tensor of another length": ({"values": torch.zeros(4)}, "'tokens' has 3 rows, column 'values' has 4"),
    "column without rows": ({"rewards": 1.0}, "column 'rewards' is a float"),
    "mask unlike its response": (
        {"loss_masks": [[1], [1, 1, 1], [1]]},
        "'loss_masks', sample 1: 3 entries for a response of 2 tokens",
    ),
    "mask that is none": ({"loss_masks": [[1], None, [1]]}, "'loss_masks', sample 1: NoneType instead of a sequence"),
    "response longer than its tokens": (
        {"response_lengths": [1, 9, 1], "loss_masks": [[1], [1] * 9, [1]]},
        "'response_lengths', sample 1: response of 9 tokens in a sample of 3",
    ),
    "negative response": ({"response_lengths": [-1, 2, 1]}, "'response_lengths', sample 0: negative length -1"),
    "duplicate sample index": ({"sample_indices": [7, 8, 7]}, "'sample_indices': index 7 at samples 0 and 2"),
    "duplicate index in tensors": (
        {"sample_indices": [torch.tensor(7), torch.tensor(8), torch.tensor(7)]},
        "index 7 at samples 0 and 2",
    ),
    "index of two rollouts": (
        {"rollout_ids": np.array([4, 5, 4]), "sample_indices": np.array([7, 7, 7])},
        "'sample_indices': index 7 at samples 0 and 1",
    ),
    "total_lengths unlike tokens": ({"total_lengths": [2, 3, 5]}, "'total_lengths', sample 2: 5, but 'tokens' has 4"),
    "total_lengths of another batch": ({"total_lengths": [2, 3]}, "'total_lengths' has 2 rows, the batch has 3"),
    "tokens that are a number": ({"tokens": [[1, 2], 5, [1]]}, "'tokens', sample 1: int instead of a sequence"),
    "a shard": ({"partition": [0, 1, 2]}, "'partition' is reserved"),
}


@pytest.mark.parametrize(("change", "message"), BAD.values(), ids=BAD.keys())
def test_batch_errors_name_the_column_sample_and_value(change: dict, message: str) -> None:
    good = {
        "tokens": [[1, 2], [1, 2, 3], [1, 2, 3, 4]],
        "response_lengths": [1, 2, 1],
        "loss_masks": [[1], [1, 1], [1]],
        "rewards": [0.0, 1.0, 2.0],
        "sample_indices": [7, 8, 9],
    }
    check_batch(good)
    with pytest.raises(ValueError) as error:
        split_train_data_by_dp(Namespace(balance_data=True), {**good, **change}, dp_size=2)
    assert message in str(error.value)


def test_all_violations_are_in_one_error() -> None:
    data = {"tokens": [[1], [1], [1]], "response_lengths": [2, 1, 3], "sample_indices": [1, 1, 2]}
    with pytest.raises(ValueError, match="sample 0: response of 2 .*; .*sample 2: response of 3 .*; .*index 1 at"):
        check_batch(data)
    many = {"tokens": [[1]] * 20, "response_lengths": [2] * 20}
    with pytest.raises(ValueError, match="and 12 more"):
        check_batch(many)


@pytest.mark.parametrize("dp_size", [0, -1, 2.0, True])
def test_dp_size_below_one_is_rejected(dp_size: Any) -> None:
    with pytest.raises(ValueError, match="dp_size must be"):
        split_train_data_by_dp(Namespace(), {"tokens": [[1]]}, dp_size=dp_size)


def test_a_batch_without_samples_to_count_is_rejected() -> None:
    with pytest.raises(ValueError, match="no per-sample column in the batch; its columns are: note"):
        split_train_data_by_dp(Namespace(), {"note": "abc"}, dp_size=2)
    with pytest.raises(ValueError, match="'a' has 2 rows, column 'b' has 3"):
        split_train_data_by_dp(Namespace(), {"a": [1, 2], "b": [1, 2, 3]}, dp_size=2)


@pytest.mark.parametrize("make", [list, np.array, torch.tensor], ids=["list", "numpy", "torch"])
@pytest.mark.parametrize("args", MODES[:3], ids=["strided", "free", "equal"])
def test_multi_segment_rollouts_are_accepted(args: Namespace, make: Any) -> None:
    """Several samples of one rollout share its ids and have rewards of their own."""
    data = {
        "tokens": make([[1, 2, 3]] * 6),
        "response_lengths": make([2] * 6),
        "loss_masks": make([[1, 1]] * 6),
        "rewards": make([0.0, 1.0, 0.5, 0.5, 1.0, 0.0]),
        "sample_indices": make([0, 0, 1, 1, 2, 2]),
        "rollout_ids": make([0, 0, 1, 1, 2, 2]),
    }
    shards = split_train_data_by_dp(Namespace(**vars(args), global_batch_size=1), data, dp_size=2)
    for shard in shards:
        assert shard["global_batch_sizes"] == [1, 1, 1], "a rollout counts once"
        assert shard["step_rows"] == [[0], [1], [2]]
        assert [int(shard["rollout_ids"][i]) for i in range(3)] == [0, 1, 2], "its segments are in one step"
        assert [float(shard["rewards"][i]) for i in range(3)] == [float(data["rewards"][i]) for i in shard["partition"]]
    assert same(merged(shards, data), data)


@given(
    st.lists(st.tuples(st.integers(0, 12), st.integers(1, 90)), min_size=1, max_size=40),
    st.integers(1, 5),
    st.integers(1, 6),
    st.sampled_from(MODES),
    st.booleans(),
)
@settings(deadline=None)
def test_every_shard_has_its_part_of_every_step(
    samples: list[tuple[int, int]], size: int, cells: int, mode: Namespace, keep: bool
) -> None:
    data = {"tokens": [[0] * length for _, length in samples], "rollout_ids": [rollout for rollout, _ in samples]}
    args = Namespace(**vars(mode), global_batch_size=min(size, len(set(data["rollout_ids"]))))
    args.disable_rollout_trim_samples = keep
    steps = plan_steps(args, data)
    shards = split_train_data_by_dp(args, data, dp_size=cells)
    for number, step in enumerate(steps):
        parts = [[shard["partition"][row] for row in shard["step_rows"][number]] for shard in shards]
        assert sorted(i for part in parts for i in part) == step
        assert len(step) < cells or all(parts)
        rollouts = {data["rollout_ids"][i] for i in step}
        assert [shard["global_batch_sizes"][number] for shard in shards] == [len(rollouts)] * cells
    for shard in shards:
        assert len(shard["step_rows"]) == len(shard["global_batch_sizes"]) == len(steps)
        assert [row for rows in shard["step_rows"] for row in rows] == list(range(len(shard["partition"])))


def test_padded_masks_and_tokens_of_arrays() -> None:
    data = {
        "tokens": np.zeros((2, 5), dtype=np.int64),
        "total_lengths": np.array([5, 3]),
        "response_lengths": np.array([3, 1]),
        "loss_masks": np.array([[1, 1, 1], [1, 0, 0]]),
    }
    assert check_batch(data) == 2
    with pytest.raises(ValueError, match="'loss_masks', sample 0: 3 entries for a response of 4 tokens"):
        check_batch({**data, "response_lengths": np.array([4, 1])})


def test_bfloat16_columns_are_split() -> None:
    data = {
        "tokens": [[1], [2]],
        "hidden": torch.ones(2, 2, dtype=torch.bfloat16),
        "scale": torch.ones((), dtype=torch.bfloat16),
    }
    assert same(merged(split_train_data_by_dp(Namespace(), data, dp_size=3), data), data)


@settings(max_examples=40, derandomize=True, deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 50), st.booleans()), min_size=4, max_size=24), st.integers(1, 4), st.booleans()
)
def test_skipped_samples_change_no_step_and_the_others_are_balanced(rows, cells, is_weighted):
    args, data = Namespace(balance_data=True, global_batch_size=4), batch_of([length for length, _ in rows])
    skip = {row for row, (_, is_skipped) in enumerate(rows) if is_skipped}
    shards = split_train_data_by_dp(args, data, dp_size=cells, weights=[1] * cells if is_weighted else None, skip=skip)
    steps = plan_steps(args, data)
    assert all(shard["global_batch_sizes"] == [4] * len(steps) for shard in shards)
    for number, step in enumerate(steps):
        parts = [[shard["partition"][row] for row in shard["step_rows"][number]] for shard in shards]
        assert sorted(sum(parts, [])) == [row for row in step if row not in skip]
        loads = [sum(rows[row][0] for row in part) for part in parts]
        assert max(loads) - min(loads) <= max((rows[row][0] for row in step if row not in skip), default=0)
