"""Split a batch of requests into contiguous shards for rollout cells, and merge their results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from megatron_rollout.compat.frozen.sharding.checks import same
from megatron_rollout.compat.frozen.sharding.partitions import check_parts
from megatron_rollout.compat.frozen.sharding.schema import (
    DEFAULT_SCHEMA,
    ColumnKind,
    ColumnSchema,
    count_samples,
    take_rows,
)
from megatron_rollout.compat.frozen.sharding.shard import Shard, check_containers, kind_in_shards


def shard_by_batch_size(
    batch: Mapping[str, Any], n: int, allow_uneven: bool = True, *, schema: ColumnSchema = DEFAULT_SCHEMA
) -> list[Shard]:
    """Split B samples into n contiguous shards of up to ceil(B / n) rows.

    Five samples over four shards give 2, 2, 1 and 0 rows. Every shard has every column, with the same container, dtype
    and width. Batch-wide columns are not split.

    Raises:
        ValueError: n is below 1, B is not divisible by n without `allow_uneven`, or the columns differ in length.
    """
    parts = check_parts(n, "number of shards")
    num_samples = count_samples(batch, schema)
    if num_samples % parts and not allow_uneven:
        raise ValueError(f"{num_samples} samples can't be split evenly over {parts} shards")
    size = -(-num_samples // parts)
    kinds = {name: schema.kind(name, value, num_samples) for name, value in batch.items()}
    shards = []
    for begin in range(0, parts * size, size) if size else [0] * parts:
        rows = range(min(begin, num_samples), min(begin + size, num_samples))
        shard = {
            name: take_rows(value, rows) if kinds[name] is ColumnKind.PER_SAMPLE else value
            for name, value in batch.items()
        }
        shards.append(Shard(shard, num_rows=num_samples, kinds=kinds))
    return shards


def merge_batches(
    batches: Sequence[Mapping[str, Any]], *, pad_token_id: int = 0, schema: ColumnSchema = DEFAULT_SCHEMA
) -> dict[str, Any]:
    """Concatenate shards in order, keeping one copy of each batch-wide column.

    Arrays and tensors are right-padded to the widest: token IDs with `pad_token_id`, and other columns with 0.

    Raises:
        ValueError: There is no shard, or the shards differ in columns, containers, dimensions or batch-wide values.
    """
    if not batches:
        raise ValueError("no batches to merge")
    names = list(dict.fromkeys(name for batch in batches for name in batch))
    for name in names:
        lacking = [position for position, batch in enumerate(batches) if name not in batch]
        if lacking:
            raise ValueError(f"column '{name}' is missing in shard {lacking[0]}")
    rows = [count_samples(batch, schema) for batch in batches]
    merged = {}
    for name in names:
        values = [batch[name] for batch in batches]
        if kind_in_shards(name, batches, rows, schema) is ColumnKind.PER_SAMPLE:
            merged[name] = concatenated(name, values, pad_token_id if name in schema.token_ids else 0)
        else:
            merged[name] = common_value(name, values)
    return merged


def common_value(name: str, values: Sequence[Any]) -> Any:
    """Return the value of a batch-wide column. Raises ValueError unless all shards have the same."""
    for position, value in enumerate(values):
        if not same(values[0], value):
            raise ValueError(f"batch-wide column '{name}' differs between shard 0 and shard {position}")
    return values[0]


def concatenated(name: str, values: Sequence[Any], pad: int) -> Any:
    """Join the shards' rows of a column. Arrays and tensors are right-padded to the widest."""
    check_containers(name, values)
    if isinstance(values[0], list | tuple):
        return type(values[0])(row for value in values for row in value)
    dimensions = [value.ndim for value in values]
    if len(set(dimensions)) > 1:
        raise ValueError(f"column '{name}' has {dimensions} dimensions in shards 0 to {len(values) - 1}")
    shape = np.max([value.shape[1:] for value in values], axis=0).astype(int) if dimensions[0] > 1 else ()
    widened = [_widen(value, tuple(shape), pad) for value in values]
    if isinstance(values[0], np.ndarray):
        return np.concatenate(widened)
    import torch  # It is already loaded, because the values are tensors.

    return torch.cat(widened)


def _widen(value: Any, shape: tuple[int, ...], pad: int) -> Any:
    """Right-pad the trailing dimensions of `value` to `shape`."""
    if tuple(value.shape[1:]) == shape:
        return value
    rows = int(value.shape[0])
    if isinstance(value, np.ndarray):
        wide = np.full((rows, *shape), pad, dtype=value.dtype)
    else:
        wide = value.new_full((rows, *shape), pad)
    wide[tuple(slice(size) for size in value.shape)] = value
    return wide
