"""One cell's shard of a batch, and the classification of its columns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from megatron_rollout.compat.sharding.schema import ColumnKind, ColumnSchema, is_tensor, row_count

#: Column of a shard with the global indices of its rows, in row order.
PARTITION = "partition"


class Shard(dict[str, Any]):
    """One cell's columns of a batch, with the metadata that `merge_shards` needs to undo the split. Pickling keeps the
    metadata, but `dict(shard)` drops it.

    Attributes:
        num_rows: The total number of samples in all shards of this split.
        kinds: The kind of each column.
        derived: The columns that the split added.
    """

    num_rows: int
    kinds: dict[str, ColumnKind]
    derived: frozenset[str]

    def __init__(
        self,
        columns: Mapping[str, Any] | None = None,
        *,
        num_rows: int = 0,
        kinds: Mapping[str, ColumnKind] | None = None,
        derived: frozenset[str] = frozenset(),
    ) -> None:
        super().__init__(columns or {})
        self.num_rows, self.kinds, self.derived = num_rows, dict(kinds or {}), derived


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
