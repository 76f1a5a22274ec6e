"""The classification of the columns of shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from megatron_rollout.compat.frozen.sharding.schema import ColumnKind, ColumnSchema, is_tensor, row_count
from megatron_rollout.sharding import Shard

#: Column of a shard with the global indices of its rows, in row order.
PARTITION = "partition"


def kind_in_shards(
    name: str, shards: Sequence[Mapping[str, Any]], rows: Sequence[int], schema: ColumnSchema
) -> ColumnKind:
    """Classify a column that all shards have. `rows` counts the samples of each shard."""
    first = shards[0]
    if isinstance(first, Shard) and name in first.kinds:
        return first.kinds[name]
    kinds = {schema.kind(name, shard[name], count) for shard, count in zip(shards, rows, strict=True)}
    return ColumnKind.PER_SAMPLE if kinds == {ColumnKind.PER_SAMPLE} else ColumnKind.BATCH_WIDE


def check_containers(name: str, values: Sequence[Any]) -> None:
    """Raise ValueError unless all shards hold the column in the same type of container."""
    first = type(values[0]).__name__
    for position, value in enumerate(values):
        if is_tensor(value) and is_tensor(values[0]):
            continue
        if type(value) is not type(values[0]) or row_count(value) is None:
            raise ValueError(f"column '{name}': {first} in shard 0, {type(value).__name__} in shard {position}")
