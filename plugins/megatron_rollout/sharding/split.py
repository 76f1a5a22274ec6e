"""Split a training batch into optimizer steps and per-cell shards, and compute global loss normalization.

A batch is a dict of columns. A column either has one row per sample (a list, tuple, array or tensor), or describes the
whole batch and is shared by all shards. Samples with the same `rollout_ids` entry are segments of one rollout. Without
that column, each sample is its own rollout.

The sample count need not be divisible by the cell count. This module also runs inside slime and Miles, so it depends
only on NumPy.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from megatron_rollout.sharding.partitioning import differencing, longest_first

logger = logging.getLogger(__name__)

#: Shard column that holds the batch index of each row.
PARTITION = "partition"
#: Shard column that holds the shard's rows in each optimizer step, as [step][row].
STEP_ROWS = "step_rows"

# fmt: off
#: The per-sample columns of slime and Miles.
PER_SAMPLE = frozenset({
    "tokens", "response_lengths", "loss_masks", "rewards", "truncated", "sample_indices", "rollout_ids",
    "rollout_mask_sums", "rollout_log_probs", "rollout_top_p_token_ids", "rollout_top_p_token_offsets",
    "rollout_routed_experts", "rollout_indexer_topk", "multimodal_train_inputs", "teacher_log_probs", "opd_reverse_kl",
    "seq_witness_ids", "weight_versions", "adapter_slots", "source_names", "round_number", "prompt",
    "log_probs", "ref_log_probs", "values", "advantages", "returns",
})
#: Columns that are never split, even if they have one entry per sample.
BATCH_WIDE = frozenset({
    "raw_reward", "total_lengths", "prompt_group_sizes", "global_batch_sizes", "dynamic_global_batch_size",
    "step_slots", "step_adapter_names", "step_adapter_batch_sizes",
})
# fmt: on

#: Up to this many samples, Karmarkar-Karp is tried too, because longest-first balances small partitions poorly.
_DIFFERENCING_MAX = 128
#: Maximum number of problems listed in one error.
_SHOWN = 8


def split_train_data_by_dp(
    args: Any,
    data: Mapping[str, Any],
    *,
    dp_size: int,
    weights: Sequence[float] | None = None,
    skip: Set[int] = frozenset(),
    steps: Sequence[Sequence[int]] | None = None,
) -> list[dict[str, Any]]:
    """Split a batch into `dp_size` shards, one per cell.

    If a step has at least `dp_size` samples, every shard gets some. Samples that `plan_steps` drops are in no shard.

    Args:
        args: The RL framework's options. Samples are assigned round-robin by default. `--balance-data` balances tokens
            within each step, or FLOPs with `--balance-by flops` or `--balance-by-flops`. `--balance-sizes equal` also
            balances the sample counts. See `plan_steps` for the step options.
        data: The batch. It is not modified.
        weights: Relative token count of each shard, for cells of unequal speed. It overrides the balance options.
        skip: Samples that are in no shard. They still count in the plan of the steps and in `global_batch_sizes`.
        steps: The samples of each optimizer step, in place of those from `plan_steps`.

    Returns:
        The shards. Each has every input column, even if it has no rows, and also:
        - `partition`: the batch index of each row.
        - `step_rows`: the shard's rows in each optimizer step. All shards have the same steps.
        - `global_batch_sizes`: the number of rollouts in each step, across all shards.
        - `total_lengths`: the token count of every sample in the batch.
        - `dynamic_global_batch_size`, with `--use-dynamic-global-batch-size`.

    Raises:
        ValueError: The options or the batch are invalid, or the batch is already a shard.
    """
    num_shards = _at_least_one(dp_size, "dp_size")
    if weights is not None and (len(weights) != num_shards or not all(0 < w < math.inf for w in weights)):
        raise ValueError(f"weights must be {num_shards} finite positive numbers, got {list(weights)}")
    for name in (PARTITION, STEP_ROWS, "global_batch_sizes"):
        if name in data:
            raise ValueError(f"column '{name}' is reserved: the batch is a shard already")
    num_samples = check_batch(data)
    lengths = _as_list(data.get("total_lengths")) or _row_lengths(data.get("tokens"))
    rollouts = _rollout_ids(data, num_samples)
    if steps is None:
        steps = plan_steps(args, data) if num_samples else []

    columns: dict[str, Any] = {"global_batch_sizes": [len({rollouts[i] for i in step}) for step in steps]}
    if data.get("tokens") is not None:
        columns["total_lengths"] = lengths
    if getattr(args, "use_dynamic_global_batch_size", False):
        columns["dynamic_global_batch_size"] = dynamic_global_batch_size(args, rollouts)
    columns |= data
    wide = {name: value for name, value in columns.items() if name in BATCH_WIDE}

    partitions: list[list[int]] = [[] for _ in range(num_shards)]
    step_rows: list[list[list[int]]] = [[] for _ in range(num_shards)]
    assigned = 0
    for step in ([i for i in planned if i not in skip] for planned in steps):
        if weights is None:
            parts = _split_step(args, step, lengths, num_shards)
        else:
            parts, assigned = _split_by_weight(step, lengths or [1] * num_samples, weights), 0
        for number, samples in enumerate(parts):
            shard = (assigned + number) % num_shards  # Continue the round-robin from the previous step.
            start = len(partitions[shard])
            step_rows[shard].append(list(range(start, start + len(samples))))
            partitions[shard] += samples
        assigned += len(step)

    return [
        {PARTITION: partition, STEP_ROWS: rows} | take_rows(columns, partition, of=num_samples) | wide
        for partition, rows in zip(partitions, step_rows, strict=True)
    ]


def _split_by_weight(step: Sequence[int], lengths: Sequence[int], weights: Sequence[float]) -> list[list[int]]:
    """Split a step's samples among shards whose relative speeds are `weights`, and return each shard's indices.

    Each shard gets one of the shortest samples. The others go, longest first, to the shard that would finish first.
    """
    order = sorted(step, key=lambda i: lengths[i])
    speeds, loads = np.asarray(weights, dtype=float), np.zeros(len(weights))
    parts: list[list[int]] = [[] for _ in weights]
    empty = np.argsort(-speeds, kind="stable").tolist()  # The shards without a sample, fastest first.
    for i in chain(reversed(order[: len(parts)]), reversed(order[len(parts) :])):
        shard = empty.pop(0) if empty else int(np.argmin((loads + lengths[i]) / speeds))
        parts[shard].append(i)
        loads[shard] += lengths[i]
    return [sorted(part) for part in parts]


def _split_step(args: Any, step: Sequence[int], lengths: Sequence[int], num_shards: int) -> list[list[int]]:
    """Assign one step's samples to shards. `lengths` covers the whole batch, and is empty if it has no tokens."""
    if not getattr(args, "balance_data", False):
        return [list(step[number::num_shards]) for number in range(num_shards)]
    by = getattr(args, "balance_by", None) or ("flops" if getattr(args, "balance_by_flops", False) else "tokens")
    if by not in ("tokens", "flops"):
        raise ValueError(f"--balance-by must be one of tokens, flops, got {by!r}")
    costs = [lengths[i] if lengths else 1 for i in step]
    if by == "flops":
        costs = forward_flops(args, costs)
    parts = seqlen_balanced_partitions(costs, num_shards, sizes=getattr(args, "balance_sizes", None) or "free")
    return [[step[at] for at in part] for part in parts]


# -- checks -------------------------------------------------------------------------------------------------------------


def check_batch(data: Mapping[str, Any]) -> int:
    """Validate a batch and return its number of samples. Raise one ValueError that lists the inconsistencies."""
    num_samples = _count_samples(data)
    problems = [*_length_problems(data, num_samples), *_index_problems(data, num_samples)]
    if problems:
        more = f"; and {len(problems) - _SHOWN} more" if len(problems) > _SHOWN else ""
        raise ValueError(f"invalid batch: {'; '.join(problems[:_SHOWN])}{more}")
    return num_samples


def _count_samples(data: Mapping[str, Any]) -> int:
    """Count the rows of the known per-sample columns or, if there are none, of all columns that have rows."""
    rows = {name: _row_count(value) for name, value in data.items() if name not in BATCH_WIDE and value is not None}
    known = {name: count for name, count in rows.items() if name in PER_SAMPLE}
    for name, count in known.items():
        if count is None:
            raise ValueError(f"column '{name}' is a {type(data[name]).__name__}: it needs one row per sample")
    counted = known or {name: count for name, count in rows.items() if count is not None}
    if not counted:
        raise ValueError(f"no per-sample column in the batch; its columns are: {', '.join(data) or 'none'}")
    first = "tokens" if "tokens" in counted else next(iter(counted))
    different = [f"column '{name}' has {count}" for name, count in counted.items() if count != counted[first]]
    if different:
        raise ValueError(f"columns of different lengths: '{first}' has {counted[first]} rows, {', '.join(different)}")
    return int(counted[first] or 0)


def _length_problems(data: Mapping[str, Any], num_samples: int) -> Iterator[str]:
    """Yield inconsistencies between tokens, total lengths, response lengths and loss masks."""
    tokens, masks = _row_lengths(data.get("tokens")), _row_lengths(data.get("loss_masks"))
    totals, responses = _as_list(data.get("total_lengths")), _as_list(data.get("response_lengths"))
    for name, lengths in (("tokens", tokens), ("loss_masks", masks)):
        if -1 in lengths:
            i = lengths.index(-1)
            yield f"column '{name}', sample {i}: {type(data[name][i]).__name__} instead of a sequence"
            return
    if totals and len(totals) != num_samples:
        yield f"column 'total_lengths' has {len(totals)} rows, the batch has {num_samples} samples"
        return
    for i, total in enumerate(totals):
        if tokens and not _fits(total, tokens[i], data["tokens"]):
            yield f"column 'total_lengths', sample {i}: {total}, but 'tokens' has {tokens[i]} there"
    for i, response in enumerate(responses):
        if response < 0:
            yield f"column 'response_lengths', sample {i}: negative length {response}"
        elif tokens and response > tokens[i]:
            yield f"column 'response_lengths', sample {i}: response of {response} tokens in a sample of {tokens[i]}"
        elif masks and not _fits(response, masks[i], data["loss_masks"]):
            yield f"column 'loss_masks', sample {i}: {masks[i]} entries for a response of {response} tokens"


def _fits(length: int, row: int, column: Any) -> bool:
    """Return whether a row with `row` entries has the expected `length`. If `column` is 2-D, rows may be padded."""
    return length == row or (0 <= length < row and getattr(column, "ndim", 1) > 1)


def _index_problems(data: Mapping[str, Any], num_samples: int) -> Iterator[str]:
    """Yield a problem for each sample index that occurs in two rollouts, since that sample would be trained twice.

    Segments of one rollout may share an index.
    """
    rollouts = _rollout_ids(data, num_samples)
    first: dict[Hashable, int] = {}
    for i, index in enumerate(_as_list(data.get("sample_indices"))):
        if index is not None and rollouts[first.setdefault(index, i)] != rollouts[i]:
            yield f"column 'sample_indices': index {index} at samples {first[index]} and {i}, which are two rollouts"


def _at_least_one(value: Any, name: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int | np.integer) or value < 1:
        raise ValueError(f"{name} must be an integer >= 1, got {value!r}")
    return int(value)


# -- balance ------------------------------------------------------------------------------------------------------------


def seqlen_balanced_partitions(costs: Sequence[float] | Any, k: int, *, sizes: str = "free") -> list[list[int]]:
    """Partition samples deterministically so that the largest total cost is small.

    The heuristic is longest-first (Graham 1969). For few samples or equal sizes, the differencing method (Karmarkar and
    Karp 1982) is also tried, and the better result is used.

    Args:
        costs: One finite, non-negative cost per sample.
        sizes: "free", or "equal" to make the sample counts differ by at most one.

    Returns:
        `k` sorted lists of sample indices, ordered by decreasing size and then by first index. A list is empty only if
            there are fewer than `k` samples.

    Raises:
        ValueError: An argument is invalid.
    """
    k = _at_least_one(k, "number of parts")
    if sizes not in ("free", "equal"):
        raise ValueError(f"--balance-sizes must be one of free, equal, got {sizes!r}")
    array = np.asarray(costs)
    if array.size and (array.ndim != 1 or array.dtype.kind not in "iufO"):
        raise ValueError(f"costs must be one number per sample, got shape {array.shape} of {array.dtype}")
    values: list[float] = array.tolist()
    if bad := [f"sample {i}: {cost}" for i, cost in enumerate(values) if not 0 <= cost < math.inf]:
        raise ValueError(f"costs must be finite and >= 0, got {', '.join(bad[:_SHOWN])}")
    n = len(values)
    if n <= k:
        return [[i] for i in range(n)] + [[] for _ in range(k - n)]
    order = np.argsort(-np.asarray(values), kind="stable").tolist()
    if sizes == "equal":
        room = [n // k + (part < n % k) for part in range(k)]
        blocks = [order[at : at + k] for at in range(0, n, k)]  # Each partition gets one sample per block.
        candidates = [longest_first(values, order, room), differencing(values, blocks, k)]
    else:
        candidates = [longest_first(values, order, [n] * k)]
        if n <= _DIFFERENCING_MAX:
            candidates.append(differencing(values, [[i] for i in order], k))
    best = min(candidates, key=lambda parts: (parts.count([]), max(sum(values[i] for i in part) for part in parts)))
    return sorted(map(sorted, best), key=lambda part: (-len(part), part[0]))


def forward_flops(args: Any, lengths: Sequence[int]) -> list[int]:
    """Estimate the forward FLOPs for each sequence length from Megatron's options. Training costs three times as much.

    The formula follows the appendix of Narayanan et al. 2021 (arXiv:2104.04473), adjusted for grouped-query attention,
    gated MLPs and the causal mask.

    Raises:
        ValueError: `args` lacks the model's dimensions.
    """
    needed = ("hidden_size", "num_layers", "num_attention_heads")
    missing = [f"--{name.replace('_', '-')}" for name in needed if not getattr(args, name, None)]
    if missing:
        raise ValueError(f"--balance-by flops needs the model's dimensions; missing: {', '.join(missing)}")
    hidden, layers, heads = (int(getattr(args, name)) for name in needed)
    head_dim = int(getattr(args, "kv_channels", None) or hidden // heads)
    grouped = getattr(args, "group_query_attention", False)
    key_heads = int(getattr(args, "num_query_groups", None) or heads) if grouped else heads
    ffn_hidden = int(getattr(args, "ffn_hidden_size", None) or 4 * hidden)
    vocabulary = int(getattr(args, "padded_vocab_size", None) or getattr(args, "vocab_size", None) or 0)

    projections = 2 * hidden * head_dim * (2 * heads + 2 * key_heads)
    mlp = 2 * hidden * ffn_hidden * (3 if getattr(args, "swiglu", False) else 2)
    per_token = layers * (projections + mlp) + 2 * hidden * vocabulary
    per_pair = 2 * layers * heads * head_dim
    return [per_token * length + per_pair * length**2 for length in map(int, lengths)]


# -- steps --------------------------------------------------------------------------------------------------------------


def plan_steps(args: Any, data: Mapping[str, Any]) -> list[list[int]]:
    """Return the sorted sample indices of each optimizer step, with `--global-batch-size` rollouts per step.

    Rollouts are taken in order, and all segments of a rollout stay in one step. The batch's `dynamic_global_batch_size`
    column overrides the option. With `--use-dynamic-global-batch-size`, or if no size is set, the function
    `dynamic_global_batch_size` chooses it.

    As in slime and Miles, trailing rollouts that do not fill a step are dropped with a warning. With a dynamic size or
    `--disable-rollout-trim-samples`, they form a smaller step instead.

    Raises:
        ValueError: The batch has too few rollouts for one step.
    """
    num_samples = _count_samples(data)
    members: dict[Hashable, list[int]] = {}
    for i, rollout in enumerate(_rollout_ids(data, num_samples)):
        members.setdefault(rollout, []).append(i)
    size, keep = data.get("dynamic_global_batch_size"), True
    if size is None and not getattr(args, "use_dynamic_global_batch_size", False):
        size = getattr(args, "global_batch_size", None)
        keep = size is None or bool(getattr(args, "disable_rollout_trim_samples", False))
    if size is None:
        size = max(1, dynamic_global_batch_size(args, list(members)))
    size = _at_least_one(size, "global_batch_size")

    rollouts = list(members.values())
    rest = len(rollouts) % size
    if not rollouts or (len(rollouts) < size and not keep):
        raise ValueError(
            f"the batch is too small for one step: it has {len(rollouts)} rollouts ({num_samples} samples), "
            f"global_batch_size needs {size}; {size - len(rollouts)} are missing"
        )
    if rest and not keep:
        logger.warning("the last %d of %d rollouts don't fill a step of %d: dropped", rest, len(rollouts), size)
        rollouts = rollouts[:-rest]
    return [sorted(chain(*rollouts[at : at + size])) for at in range(0, len(rollouts), size)]


def dynamic_global_batch_size(args: Any, rollout_ids: Sequence[Hashable]) -> int:
    """Return the number of rollouts divided by `--num-steps-per-rollout` (default 1), rounded up."""
    steps = getattr(args, "num_steps_per_rollout", None)
    return -(-len(set(rollout_ids)) // _at_least_one(1 if steps is None else steps, "num_steps_per_rollout"))


@dataclass(frozen=True)
class Normalisation:
    """The global loss denominators of one step, which do not depend on its split into cells and micro-batches.

    The per-token mean is sum(mask * loss) / num_tokens. The per-rollout mean divides each sample's sum(mask * loss) by
    its entry in `rollout_mask_sums`, and the total by `num_rollouts`. The losses of the cells are then summed.

    Attributes:
        rollout_mask_sums: For each sample, the sum of the loss masks of its whole rollout.
        num_tokens: The sum of all loss masks in the step.
        num_rollouts: Number of rollouts, including fully masked ones.
    """

    rollout_mask_sums: list[float]
    num_tokens: float
    num_rollouts: int


def normalisation(data: Mapping[str, Any]) -> Normalisation:
    """Compute the loss denominators for the batch of one step. Without `loss_masks`, every response token counts.

    Raises:
        ValueError: The batch has neither `loss_masks` nor `response_lengths`.
    """
    num_samples = _count_samples(data)
    if data.get("loss_masks") is not None:
        sums = [float(mask.sum() if hasattr(mask, "sum") else sum(mask)) for mask in data["loss_masks"]]
    elif data.get("response_lengths") is not None:
        sums = [float(length) for length in _as_list(data["response_lengths"])]
    else:
        raise ValueError("the batch has neither column 'loss_masks' nor 'response_lengths': nothing to normalize by")
    rollouts = _rollout_ids(data, num_samples)
    totals = dict.fromkeys(rollouts, 0.0)
    for rollout, mask_sum in zip(rollouts, sums, strict=True):
        totals[rollout] += mask_sum
    return Normalisation([totals[rollout] for rollout in rollouts], sum(totals.values()), len(totals))


# -- columns ------------------------------------------------------------------------------------------------------------


def _row_count(value: Any) -> int | None:
    """Return the number of rows of a list, tuple, array or tensor, and None for other values."""
    if isinstance(value, list | tuple):
        return len(value)
    shape = getattr(value, "shape", ())
    return int(shape[0]) if shape else None


def _as_list(column: Any) -> list[Any]:
    """Convert a column of scalars to a list of Python numbers. None becomes an empty list."""
    if column is None:
        return []
    if hasattr(column, "tolist"):
        return list(column.tolist())
    return [row.item() if getattr(row, "ndim", None) == 0 else row for row in column]


def _row_lengths(column: Any) -> list[int]:
    """Return the length of each row, or -1 for a row that is not a sequence. None becomes an empty list."""
    if column is None:
        return []
    return [len(row) if hasattr(row, "__len__") and getattr(row, "ndim", 1) != 0 else -1 for row in column]


def _rollout_ids(data: Mapping[str, Any], num_samples: int) -> Sequence[Hashable]:
    return range(num_samples) if data.get("rollout_ids") is None else _as_list(data["rollout_ids"])


def take_rows(data: Mapping[str, Any], rows: list[int], *, of: int) -> dict[str, Any]:
    """Select `rows` from every column that has `of` rows, keeping its container type. Other columns are unchanged."""
    taken = dict(data)
    for name, value in data.items():
        if _row_count(value) == of:
            taken[name] = type(value)(value[i] for i in rows) if isinstance(value, list | tuple) else value[rows]
    return taken
