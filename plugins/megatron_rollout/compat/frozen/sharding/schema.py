"""Columns of a batch: which hold one row per sample, which belong to the batch as a whole, and how rows are taken.

A batch is a mapping from column name to value. The kind of a column that the frameworks know comes from the schema, whatever
its value looks like; any other column is told by its shape (`ColumnSchema.kind`), and none is ever dropped.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from megatron_rollout.sharding import BATCH_WIDE, PER_SAMPLE, ColumnKind, _count_samples


@dataclass(frozen=True)
class ColumnSchema:
    """The known columns. Merging pads `token_ids` with the pad token. Raises ValueError for a name of both kinds."""

    per_sample: frozenset[str]
    batch_wide: frozenset[str]
    token_ids: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        both = sorted((self.per_sample | self.token_ids) & self.batch_wide)
        if both:
            raise ValueError(f"columns declared both per sample and batch-wide: {', '.join(both)}")

    def extend(
        self, *, per_sample: Iterable[str] = (), batch_wide: Iterable[str] = (), token_ids: Iterable[str] = ()
    ) -> ColumnSchema:
        """Return a schema with more columns. A known column cannot change its kind."""
        ids = frozenset(token_ids)
        return ColumnSchema(
            self.per_sample | frozenset(per_sample) | ids,
            self.batch_wide | frozenset(batch_wide),
            self.token_ids | ids,
        )

    def kind(self, name: str, value: Any, num_samples: int) -> ColumnKind:
        """Classify a column. An unknown one is per-sample if it has `num_samples` rows, and None is batch-wide."""
        if name in self.batch_wide:
            return ColumnKind.BATCH_WIDE
        if name in self.per_sample:
            return ColumnKind.BATCH_WIDE if value is None else ColumnKind.PER_SAMPLE
        return ColumnKind.PER_SAMPLE if row_count(value) == num_samples else ColumnKind.BATCH_WIDE


# These per-sample columns are computed once, before a rollout's first step.
FROZEN_COLUMNS = frozenset({"log_probs", "ref_log_probs", "values", "advantages", "returns"})

#: The per-sample columns of a training batch of slime and Miles.
HOST_COLUMNS = PER_SAMPLE - FROZEN_COLUMNS

#: Requests to rollout cells and their results.
GENERATION_COLUMNS = frozenset(
    {
        "input_ids",
        "input_lengths",
        "output_ids",
        "generation_lengths",
        "unpadded_sequence_lengths",
        "logprobs",
    }
)

# Every shard gets a full copy of these columns.
BATCH_COLUMNS = BATCH_WIDE - {"global_batch_sizes"}

DEFAULT_SCHEMA = ColumnSchema(
    per_sample=HOST_COLUMNS | FROZEN_COLUMNS | GENERATION_COLUMNS,
    batch_wide=BATCH_COLUMNS,
    token_ids=frozenset({"tokens", "input_ids", "output_ids"}),
)


def is_tensor(value: Any) -> bool:
    """Return whether `value` is a torch tensor, without importing torch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def row_count(value: Any) -> int | None:
    """Return the length of a list, tuple, array or tensor, or None for scalars and other types."""
    if isinstance(value, list | tuple):
        return len(value)
    if isinstance(value, np.ndarray) or is_tensor(value):
        return int(value.shape[0]) if value.ndim else None
    return None


def take_rows(value: Any, rows: Sequence[int]) -> Any:
    """Copy the given rows of a column into a container of the same type, dtype and device."""
    if isinstance(value, list):
        return [value[i] for i in rows]
    if isinstance(value, tuple):
        return tuple(value[i] for i in rows)
    return value[np.asarray(rows, dtype=np.int64)]


def count_samples(batch: Mapping[str, Any], schema: ColumnSchema = DEFAULT_SCHEMA) -> int:
    """Count the rows of the known per-sample columns or, if there are none, of the other columns.

    Raises:
        ValueError: The columns differ in length, or none has rows.
    """
    without_rows = {name for name, value in batch.items() if row_count(value) is None} - schema.per_sample
    return _count_samples(batch, schema.per_sample, schema.batch_wide | without_rows)
