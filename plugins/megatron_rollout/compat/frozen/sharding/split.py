"""`split_train_data_by_dp` and its inverse: one batch into the shards of the cells and back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from megatron_rollout.compat.frozen.sharding.batches import common_value, concatenated
from megatron_rollout.compat.frozen.sharding.checks import as_list, check_batch, token_lengths
from megatron_rollout.compat.frozen.sharding.costs import BalanceOptions
from megatron_rollout.compat.frozen.sharding.partitions import (
    check_parts,
    seqlen_balanced_partitions,
    strided_partitions,
)
from megatron_rollout.compat.frozen.sharding.schema import (
    DEFAULT_SCHEMA,
    ColumnKind,
    ColumnSchema,
    row_count,
    take_rows,
)
from megatron_rollout.compat.frozen.sharding.shard import PARTITION, Shard, check_containers, kind_in_shards
from megatron_rollout.compat.frozen.sharding.steps import dynamic_global_batch_size


def split_train_data_by_dp(
    args: Any,
    data: Mapping[str, Any],
    *,
    dp_size: int,
    schema: ColumnSchema = DEFAULT_SCHEMA,
    samples: Sequence[int] | None = None,
) -> list[Shard]:
    """Split a batch into `dp_size` shards, balanced with --balance-data and otherwise round-robin.

    Args:
        args: The framework's balancing and batch size options.
        data: The columns by name. They are not modified.
        samples: The global indices to split. The default is all of them.

    Returns:
        Shards with their global indices in `partition`, their rows of each per-sample column, and a reference to each
        batch-wide column. `total_lengths` and `dynamic_global_batch_size` are added where they apply.

    Raises:
        ValueError: The batch, `dp_size`, `samples` or an option is invalid, or `data` is already a shard.
    """
    num_parts = check_parts(dp_size, "dp_size")
    options = BalanceOptions.from_args(args)
    if PARTITION in data:
        raise ValueError(f"column '{PARTITION}' is reserved: the batch is a shard already; merge its shards first")
    num_samples = check_batch(data, schema)
    chosen = _chosen(samples, num_samples)

    columns = dict(data)
    lengths = token_lengths(data)
    if "total_lengths" not in columns and lengths is not None:
        columns["total_lengths"] = lengths
    if getattr(args, "use_dynamic_global_batch_size", False) and "dynamic_global_batch_size" not in columns:
        columns["dynamic_global_batch_size"] = dynamic_global_batch_size(args, _rollout_ids(data, num_samples))
    derived = frozenset(columns.keys() - data.keys())
    kinds = {
        name: ColumnKind.BATCH_WIDE if name in derived else schema.kind(name, value, num_samples)
        for name, value in columns.items()
    }

    if options.data:
        tokens = [1 if lengths is None else lengths[i] for i in chosen]
        costs = tokens if lengths is None else options.costs(args, tokens)
        parts = seqlen_balanced_partitions(costs, num_parts, sizes=options.sizes)
    else:
        parts = strided_partitions(len(chosen), num_parts)
    shards = []
    for part in parts:
        rows = [chosen[i] for i in part]
        shard = {
            name: take_rows(value, rows) if kinds[name] is ColumnKind.PER_SAMPLE else value
            for name, value in columns.items()
        }
        shards.append(Shard({PARTITION: rows, **shard}, num_rows=len(chosen), kinds=kinds, derived=derived))
    return shards


def merge_shards(shards: Sequence[Mapping[str, Any]], *, schema: ColumnSchema = DEFAULT_SCHEMA) -> dict[str, Any]:
    """Undo `split_train_data_by_dp`, given its shards in any order.

    Columns that were added to every shard are merged too. Columns that the split added are dropped, unless the shards
    are plain mappings.

    Raises:
        ValueError: A sample is missing or repeated, a shard has no `partition`, or the shards' columns disagree.
    """
    if not shards:
        raise ValueError("no shards to merge")
    _check_complete(shards)
    order = np.argsort(np.asarray([i for shard in shards for i in shard[PARTITION]], dtype=np.int64), kind="stable")
    first = shards[0]
    rows = [len(shard[PARTITION]) for shard in shards]
    derived = first.derived if isinstance(first, Shard) else frozenset()
    if "step_rows" in first:  # The current `split_train_data_by_dp` adds these columns.
        derived |= {"step_rows", "global_batch_sizes"}
    merged = {}
    for name in first:
        if name == PARTITION or name in derived:
            continue
        for position, shard in enumerate(shards):
            if name not in shard:
                raise ValueError(f"column '{name}' of shard 0 is missing in shard {position}")
        values = [shard[name] for shard in shards]
        if kind_in_shards(name, shards, rows, schema) is ColumnKind.PER_SAMPLE:
            merged[name] = _join(name, values, shards, order)
        else:
            merged[name] = common_value(name, values)
    for position, shard in enumerate(shards):
        extra = sorted(set(shard) - set(first))
        if extra:
            raise ValueError(f"column '{extra[0]}' of shard {position} is missing in shard 0")
    return merged


def _chosen(samples: Sequence[int] | None, num_samples: int) -> list[int]:
    if samples is None:
        return list(range(num_samples))
    chosen = [int(i) for i in samples]
    outside = [i for i in chosen if not 0 <= i < num_samples]
    if outside:
        raise ValueError(f"samples {outside[:8]} are not in the batch of {num_samples} samples")
    if len(set(chosen)) != len(chosen):
        repeated = [i for i, count in Counter(chosen).items() if count > 1]
        raise ValueError(f"samples {repeated[:8]} are given more than once")
    return sorted(chosen)


def _rollout_ids(data: Mapping[str, Any], num_samples: int) -> Sequence[Any]:
    rollouts = data.get("rollout_ids")
    return range(num_samples) if rollouts is None else as_list(rollouts)


def _check_complete(shards: Sequence[Mapping[str, Any]]) -> None:
    """Check that each sample is in exactly one shard."""
    owners: dict[int, int] = {}
    for position, shard in enumerate(shards):
        if PARTITION not in shard:
            raise ValueError(f"shard {position} has no column '{PARTITION}'")
        for index in shard[PARTITION]:
            if index in owners:
                raise ValueError(f"sample {index} is in shard {owners[index]} and in shard {position}")
            owners[index] = position
    first = shards[0]
    if isinstance(first, Shard):
        if len(owners) != first.num_rows:
            raise ValueError(f"the {len(shards)} shards hold {len(owners)} samples of a split of {first.num_rows}")
        return
    missing = sorted(set(range(len(owners))) - owners.keys())
    if missing:
        raise ValueError(f"samples {missing[:8]} are in no shard")


def _join(name: str, values: Sequence[Any], shards: Sequence[Mapping[str, Any]], order: np.ndarray[Any, Any]) -> Any:
    for position, (value, shard) in enumerate(zip(values, shards, strict=True)):
        if row_count(value) != len(shard[PARTITION]):
            raise ValueError(
                f"column '{name}' of shard {position} has {row_count(value)} rows for {len(shard[PARTITION])} samples"
            )
    check_containers(name, values)
    if not isinstance(values[0], list | tuple):
        shapes = [tuple(value.shape[1:]) for value in values]
        for position, shape in enumerate(shapes):
            if shape != shapes[0]:
                raise ValueError(
                    f"column '{name}' has rows of shape {shapes[0]} in shard 0, {shape} in shard {position}"
                )
    return take_rows(concatenated(name, values, pad=0), order.tolist())
