"""One training batch over the live cells: its optimizer steps, the cells' shards, and what losses are divided by.

A batch is {column: value}. A column has one row a sample (a list, tuple, array or tensor), or belongs to the batch as a
whole and is the same object in every shard. A sample is one segment of a rollout; without `rollout_ids` each is its own.
Everything here is pure, and no count has to divide another. It also runs inside slime and Miles: nothing but NumPy.
"""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

logger = logging.getLogger(__name__)

#: Column of a shard: the position in the batch of each of its rows.
PARTITION = "partition"
#: Column of a shard: its rows in each optimizer step, [steps][rows].
STEP_ROWS = "step_rows"

# fmt: off
#: Columns of slime and Miles with one row a sample.
PER_SAMPLE = frozenset({
    "tokens", "response_lengths", "loss_masks", "rewards", "truncated", "sample_indices", "rollout_ids",
    "rollout_mask_sums", "rollout_log_probs", "rollout_top_p_token_ids", "rollout_top_p_token_offsets",
    "rollout_routed_experts", "rollout_indexer_topk", "multimodal_train_inputs", "teacher_log_probs", "opd_reverse_kl",
    "seq_witness_ids", "weight_versions", "adapter_slots", "source_names", "round_number", "prompt",
    "log_probs", "ref_log_probs", "values", "advantages", "returns",
})
#: Their columns that belong to the batch as a whole, though some have as many entries as there are samples.
BATCH_WIDE = frozenset({
    "raw_reward", "total_lengths", "prompt_group_sizes", "global_batch_sizes", "dynamic_global_batch_size",
    "step_slots", "step_adapter_names", "step_adapter_batch_sizes",
})
# fmt: on

#: Up to this many samples differencing is tried beside longest-first, which is at its weakest where parts hold few.
_DIFFERENCING_MAX = 128
#: How many problems an error spells out.
_SHOWN = 8


def split_train_data_by_dp(args: Any, data: Mapping[str, Any], *, dp_size: int) -> list[dict[str, Any]]:
    """Split a batch into `dp_size` shards, one a cell.

    args: the host's options, for `plan_steps` and the balance: `--balance-data` evens out the cells' tokens (with
    `--balance-by flops` or `--balance-by-flops` their FLOPs) in each step, with `--balance-sizes equal` their numbers of
    samples too; otherwise samples are dealt out in turn, sample i to shard i mod `dp_size`. data: never changed.

    Each shard has every column, also without rows, and in addition
    - `partition`: the position in the batch of each of its rows;
    - `step_rows`: [steps][rows], its rows in each optimizer step; the steps are the same ones in all shards;
    - `global_batch_sizes`: [steps], rollouts in each step over all shards;
    - `total_lengths`: tokens of every sample of the batch; `dynamic_global_batch_size`, if the options ask for it.

    A step with at least `dp_size` samples has some in every shard. Samples that `plan_steps` leaves out are in none.
    Raises ValueError: what `check_batch` and `plan_steps` find; bad options; a batch that is a shard already.
    """
    num_shards = _at_least_one(dp_size, "dp_size")
    for name in (PARTITION, STEP_ROWS, "global_batch_sizes"):
        if name in data:
            raise ValueError(f"column '{name}' is reserved: the batch is a shard already")
    num_samples = check_batch(data)
    lengths = _as_list(data.get("total_lengths")) or _row_lengths(data.get("tokens"))
    rollouts = _rollout_ids(data, num_samples)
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
    dealt = 0
    for step in steps:
        for number, samples in enumerate(_split_step(args, step, lengths, num_shards)):
            shard = (dealt + number) % num_shards  # goes on where the step before ended
            start = len(partitions[shard])
            step_rows[shard].append(list(range(start, start + len(samples))))
            partitions[shard] += samples
        dealt += len(step)
    return [
        {PARTITION: partition, STEP_ROWS: rows} | take_rows(columns, partition, of=num_samples) | wide
        for partition, rows in zip(partitions, step_rows, strict=True)
    ]


def _split_step(args: Any, step: Sequence[int], lengths: Sequence[int], num_shards: int) -> list[list[int]]:
    """The samples of one step that each shard gets. lengths: of all samples; empty for a batch without tokens."""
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
    """The number of samples. Raises one ValueError with all that disagrees: columns, samples (by position), numbers."""
    num_samples = _count_samples(data)
    problems = [*_length_problems(data, num_samples), *_index_problems(data, num_samples)]
    if problems:
        more = f"; and {len(problems) - _SHOWN} more" if len(problems) > _SHOWN else ""
        raise ValueError(f"invalid batch: {'; '.join(problems[:_SHOWN])}{more}")
    return num_samples


def _count_samples(data: Mapping[str, Any]) -> int:
    """Rows of the columns that are known to have one a sample; without such, of all that have rows."""
    rows = {name: _row_count(value) for name, value in data.items() if name not in BATCH_WIDE and value is not None}
    known = {name: count for name, count in rows.items() if name in PER_SAMPLE}
    for name, count in known.items():
        if count is None:
            raise ValueError(f"column '{name}' is a {type(data[name]).__name__}: it needs one row a sample")
    counted = known or {name: count for name, count in rows.items() if count is not None}
    if not counted:
        raise ValueError(f"no per-sample column in the batch; its columns are: {', '.join(data) or 'none'}")
    first = "tokens" if "tokens" in counted else next(iter(counted))
    different = [f"column '{name}' has {count}" for name, count in counted.items() if count != counted[first]]
    if different:
        raise ValueError(f"columns of different lengths: '{first}' has {counted[first]} rows, {', '.join(different)}")
    return int(counted[first] or 0)


def _length_problems(data: Mapping[str, Any], num_samples: int) -> Iterator[str]:
    """Tokens, their totals, responses and masks that contradict each other."""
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
    """Whether a row of `row` entries holds `length`: exactly, but rows of one array are padded to the longest."""
    return length == row or (0 <= length < row and getattr(column, "ndim", 1) > 1)


def _index_problems(data: Mapping[str, Any], num_samples: int) -> Iterator[str]:
    """A sample index that two rollouts share: the sample would be trained twice. Segments of one rollout may share it."""
    if data.get("sample_indices") is None:
        return
    rollouts = _rollout_ids(data, num_samples)
    first: dict[Hashable, int] = {}
    for i, index in enumerate(_as_list(data["sample_indices"])):
        if index is not None and rollouts[first.setdefault(index, i)] != rollouts[i]:
            yield f"column 'sample_indices': index {index} at samples {first[index]} and {i}, which are two rollouts"


def _at_least_one(value: Any, name: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int | np.integer) or value < 1:
        raise ValueError(f"{name} must be an integer >= 1, got {value!r}")
    return int(value)


# -- balance ------------------------------------------------------------------------------------------------------------


def seqlen_balanced_partitions(costs: Sequence[float] | Any, k: int, *, sizes: str = "free") -> list[list[int]]:
    """Split n samples into k parts whose largest sum of costs is small; returns the positions of each part, ascending.

    costs: [n], finite and >= 0. sizes: "free", or "equal": they differ by one at most. Parts come by falling size, then
    by first sample; one is empty only where samples do not suffice. Every process gets the same parts.

    Longest first onto the lightest part (Graham 1969), and where that may be far off, or sizes are equal, the better of
    it and differencing (Karmarkar & Karp 1982). Raises ValueError: bad costs, `k` or `sizes`.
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
        blocks = [order[at : at + k] for at in range(0, n, k)]  # a part gets one sample of each
        found = [_longest_first(values, order, room), _differencing(values, blocks, k)]
    else:
        found = [_longest_first(values, order, [n] * k)]
        if n <= _DIFFERENCING_MAX:
            found.append(_differencing(values, [[i] for i in order], k))
    best = min(found, key=lambda parts: (parts.count([]), max(sum(values[i] for i in part) for part in parts)))
    return sorted(map(sorted, best), key=lambda part: (-len(part), part[0]))


def _longest_first(costs: Sequence[float], order: Sequence[int], room: Sequence[int]) -> list[list[int]]:
    """Each sample onto the lightest part that has room for one more; of equal ones the smallest, then the first."""
    parts: list[list[int]] = [[] for _ in room]
    lightest: list[tuple[float, int, int]] = [(0, 0, number) for number in range(len(room))]
    for i in order:
        load, size, number = lightest[0]
        parts[number].append(i)
        if size + 1 < room[number]:
            heapq.heapreplace(lightest, (load + costs[i], size + 1, number))
        else:
            heapq.heappop(lightest)
    return parts


def _differencing(costs: Sequence[float], blocks: Sequence[Sequence[int]], k: int) -> list[list[int]]:
    """Each block, over k parts, is a partial solution, heaviest part first. The two with the largest spread become one,
    the heaviest part of either joined to the lightest of the other, until one is left."""
    solutions = []
    for number, block in enumerate(blocks):
        parts = [(costs[i], [i]) for i in block] + [(0, [])] * (k - len(block))
        solutions.append((parts[-1][0] - parts[0][0], number, parts))
    heapq.heapify(solutions)
    for number in range(len(blocks), 2 * len(blocks) - 1):
        one, other = heapq.heappop(solutions)[2], heapq.heappop(solutions)[2]
        parts = [(a + b, left + right) for (a, left), (b, right) in zip(one, reversed(other), strict=True)]
        parts.sort(key=lambda part: -part[0])
        heapq.heappush(solutions, (parts[-1][0] - parts[0][0], number, parts))
    return [samples for _, samples in solutions[0][2]]


def forward_flops(args: Any, lengths: Sequence[int]) -> list[int]:
    """Forward FLOPs of causal sequences of these lengths, from Megatron's own options; a step costs three times as much.

    Narayanan et al. 2021 (arXiv:2104.04473, appendix), per layer and token, with grouped queries and gated MLPs and with
    attention halved because it is causal. Raises ValueError naming the options that are missing.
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
    """The samples of each optimizer step, ascending: `--global-batch-size` rollouts a step, in order of appearance.

    All segments of a rollout are in one step. The batch's own `dynamic_global_batch_size` comes before the option; with
    `--use-dynamic-global-batch-size`, or without either, see the function of that name. Rollouts at the end that fill no
    step are left out as in the hosts, and that is logged; they make a smaller step with `--disable-rollout-trim-samples`
    or where the batch decides. Raises ValueError if there is no step, naming the rollouts there are and those needed.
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
            f"the batch makes no step: it has {len(rollouts)} rollouts ({num_samples} samples), "
            f"global_batch_size needs {size}; {size - len(rollouts)} are missing"
        )
    if rest and not keep:
        logger.warning("the last %d of %d rollouts don't fill a step of %d: dropped", rest, len(rollouts), size)
        rollouts = rollouts[:-rest]
    return [sorted(chain(*rollouts[at : at + size])) for at in range(0, len(rollouts), size)]


def dynamic_global_batch_size(args: Any, rollout_ids: Sequence[Hashable]) -> int:
    """Rollouts a step where the batch decides: all there are over `--num-steps-per-rollout` (1) steps, rounded up, so that
    there are never more steps. A property of the batch, not of the cells; 0 for an empty one."""
    steps = getattr(args, "num_steps_per_rollout", None)
    return -(-len(set(rollout_ids)) // _at_least_one(1 if steps is None else steps, "num_steps_per_rollout"))


@dataclass(frozen=True)
class Normalisation:
    """What the losses of a step are divided by, whatever its cells and micro-batches; the cells' losses are summed.

    A token mean is the sum of mask · loss over `num_tokens`. A rollout mean is the sum over samples of (sum of
    mask · loss) over their `rollout_mask_sums`, over `num_rollouts`: the mean of every rollout's own token mean.

    rollout_mask_sums: per sample, the loss-mask total of its whole rollout. num_rollouts: also those without a token.
    """

    rollout_mask_sums: list[float]
    num_tokens: float
    num_rollouts: int


def normalisation(data: Mapping[str, Any], samples: Sequence[int] | None = None) -> Normalisation:
    """Counts over the samples of one step (default: the whole batch); without `loss_masks` every response token counts.

    Raises ValueError: neither `loss_masks` nor `response_lengths`; a rollout that is only partly in the step.
    """
    num_samples = _count_samples(data)
    if data.get("loss_masks") is not None:
        sums = [float(mask.sum() if hasattr(mask, "sum") else sum(mask)) for mask in data["loss_masks"]]
    elif data.get("response_lengths") is not None:
        sums = [float(length) for length in _as_list(data["response_lengths"])]
    else:
        raise ValueError("the batch has neither column 'loss_masks' nor 'response_lengths': nothing to normalise by")
    chosen = range(num_samples) if samples is None else samples
    rollouts = _rollout_ids(data, num_samples)
    totals = dict.fromkeys((rollouts[i] for i in chosen), 0.0)
    for i in chosen:
        totals[rollouts[i]] += sums[i]
    outside = [i for i in sorted(set(range(num_samples)) - set(chosen)) if rollouts[i] in totals]
    if outside:
        raise ValueError(
            f"rollout {rollouts[outside[0]]} is only partly in the step: samples {outside[:_SHOWN]} are not"
        )
    return Normalisation([totals[rollouts[i]] for i in chosen], sum(totals.values()), len(totals))


# -- columns ------------------------------------------------------------------------------------------------------------


def _row_count(value: Any) -> int | None:
    """Rows of a list, tuple, array or tensor; None for anything else."""
    if isinstance(value, list | tuple):
        return len(value)
    shape = getattr(value, "shape", ())
    return int(shape[0]) if shape else None


def _as_list(column: Any) -> list[Any]:
    """A column of scalars as Python numbers, whatever holds them; [] for none."""
    if column is None:
        return []
    if hasattr(column, "tolist"):
        return list(column.tolist())
    return [row.item() if getattr(row, "ndim", None) == 0 else row for row in column]


def _row_lengths(column: Any) -> list[int]:
    """Entries of each row, -1 for a row that is no sequence; [] for no column."""
    if column is None:
        return []
    return [len(row) if hasattr(row, "__len__") and getattr(row, "ndim", 1) != 0 else -1 for row in column]


def _rollout_ids(data: Mapping[str, Any], num_samples: int) -> Sequence[Hashable]:
    return range(num_samples) if data.get("rollout_ids") is None else _as_list(data["rollout_ids"])


def take_rows(data: Mapping[str, Any], rows: list[int], *, of: int) -> dict[str, Any]:
    """These rows of a batch of `of`, each column in its kind of container. One with another number of rows stays whole."""
    taken = dict(data)
    for name, value in data.items():
        if _row_count(value) == of:
            taken[name] = type(value)(value[i] for i in rows) if isinstance(value, list | tuple) else value[rows]
    return taken
