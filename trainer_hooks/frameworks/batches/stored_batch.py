"""Keep a rollout's samples in Ray's object store, so that the driver handles only their lengths and references.

The rollout manager stores each sample once, in the format that the framework's trainer reads (`store_batch`). For each
attempt, the driver assigns rows to the live ranks (`StoredSamples.shard`), and each rank fetches only its own
(`Shard.load`). A failure therefore costs no second conversion or copy of the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import chain, count
from types import ModuleType
from typing import Any

import numpy as np
import ray
import torch
from ray import ObjectRef

from megatron_rollout.patches import patched
from megatron_rollout.patches.checked import Overlay
from megatron_rollout.sharding.split import BATCH_WIDE
from trainer_hooks.frameworks.batches.loss_inputs import BAD_NUMBERS, find_bad_numbers
from trainer_hooks.frameworks.batches.step_plan import PLAN, StepPlan
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch

#: The entry of a stored batch that holds its `StoredSamples`.
STORED = "stored_samples"
#: The columns that the driver reads, besides the lengths.
_DRIVER_COLUMNS = ("rollout_ids", "response_lengths", "raw_reward", "rewards", "truncated", "round_number")
#: The column of a stored batch that holds the number of unmasked tokens in each row.
MASK_SUMS = "mask_sums"
#: The entries of a framework's shard that depend on which cells are alive.
_SCHEDULE = ("partition", "micro_batch_indices", "num_microbatches", "global_batch_sizes")
_NUMPY_DTYPES = (torch.int64, torch.int32, torch.int16, torch.uint8, torch.float32)

#: Receives a shard of one sample in the framework's format.
Put = Callable[[Batch], None]


@dataclass(frozen=True)
class Shard:
    """References to the samples of one data-parallel rank and to the batch-wide columns, and the rank's schedule."""

    samples: list[ObjectRef]
    batch_wide: ObjectRef
    schedule: Batch

    def load(self, timeout_s: float) -> tuple[Batch, Batch]:
        """Return (the batch-wide columns and the schedule, the per-sample columns). Raises Ray's fetch errors."""
        batch_wide, *samples = ray.get([self.batch_wide, *self.samples], timeout=timeout_s)
        columns = {}
        for name in samples[0]:
            parts = [_decode(sample[name]) for sample in samples]
            columns[name] = torch.cat(parts) if isinstance(parts[0], torch.Tensor) else list(chain(*parts))
        return batch_wide | self.schedule, columns


@dataclass(frozen=True)
class StoredSamples:
    """The reference, token count and rollout ID of each row. The last row is the padding sample."""

    samples: list[ObjectRef]
    lengths: list[int]
    rollout_ids: list[int]
    batch_wide: ObjectRef

    def shard(self, rows: Sequence[int], **schedule: object) -> Shard:
        """Return the shard of a rank that trains `rows`. `schedule` holds further entries for the framework."""
        return Shard([self.samples[row] for row in rows], self.batch_wide, {"partition": list(rows), **schedule})

    def copied(self, timeout_s: float) -> StoredSamples:
        """Copy the stored samples to this process's node, and return the copies, so that ranks fetch only from this node.

        Ray fetches an object from any node that has it, and doubles its wait each time that such a node does not
        answer. The copies only save that time, so this returns the originals if the object store has no room for them.
        """
        originals = self.batch_wide, *self.samples
        try:
            batch_wide, *samples = (ray.put(ray.get(original, timeout=timeout_s)) for original in originals)
        except (ray.exceptions.ObjectStoreFullError, ray.exceptions.OutOfDiskError):
            return self
        return replace(self, samples=samples, batch_wide=batch_wide)


def store_batch(
    batch: Batch,
    package: Callable[[Batch, Put], None],
    args: object = None,
    *,
    plan: Callable[[], StepPlan | None] = lambda: None,
    lengths: list[int] | None = None,
    entries: Mapping[str, object] = {},
) -> Batch:
    """Put each sample into the object store. The samples live as long as this process and any reference to them.

    Args:
        batch: The framework's training batch. If it is already stored, it is returned as it is.
        package: `package(batch, put)` splits a batch with the framework's own code into one shard per sample, and calls
            `put` on each in order.
        args: The run's options. They decide whether the result has `MASK_SUMS`, and which columns `BAD_NUMBERS` covers.
        plan: Returns the framework's optimizer steps on `batch`.
        lengths: The length of each sample in the trainer, if that can differ from its number of tokens.
        entries: What every rank gets besides the columns.

    Returns:
        A small batch for the driver, in which each row of "tokens" is a range of its length in the trainer.
    """
    if STORED in batch:
        return batch
    lengths = lengths or [len(tokens) for tokens in batch["tokens"]]
    padded, filler = with_filler(batch, lengths)
    padded["total_lengths"] = [len(tokens) for tokens in padded["tokens"]]
    samples: list[ObjectRef] = []
    batch_wide: Batch = dict(entries)

    def put(shard: Batch) -> None:
        sample = {}
        for name, value in shard.items():
            if name in _SCHEDULE:
                continue
            if name not in BATCH_WIDE and isinstance(value, list | torch.Tensor) and len(value) == 1:
                sample[name] = _encode(value)
            else:
                batch_wide[name] = value
        samples.append(ray.put(sample))

    package(padded, put)
    stored = StoredSamples(samples, [*lengths, min(lengths)], padded["rollout_ids"], ray.put(batch_wide))
    columns = driver_columns(batch, lengths) | {"rollout_ids": padded["rollout_ids"][:filler]}
    columns[BAD_NUMBERS] = find_bad_numbers(args, batch)
    options = view(args)
    if options.skip_zero_advantages or options.lean_steps or options.log_multi_turn:
        columns[MASK_SUMS] = [int(mask.sum() if hasattr(mask, "sum") else sum(mask)) for mask in batch["loss_masks"]]
    return columns | {STORED: stored, PLAN: plan()}


def driver_columns(batch: Batch, lengths: Sequence[int]) -> Batch:
    """Return the columns that the driver reads. Each row of "tokens" is a range of its length."""
    columns = {name: batch[name] for name in _DRIVER_COLUMNS if name in batch}
    return {"rollout_ids": range(len(lengths)), **columns, "tokens": [range(length) for length in lengths]}


def redirected_puts(module: ModuleType, put: Put) -> AbstractContextManager[object]:
    """Return a context in which the framework's `module` passes its shards to `put` instead of `ray.put`."""
    ray_with_put = Overlay(vars(module).get("ray"), put=put)  # Other threads may be starting engines through it.
    return patched(module, "ray", ray_with_put, reason="Store each sample as a separate object.")


def with_filler(batch: Batch, lengths: Sequence[int] | None = None) -> tuple[Batch, int]:
    """Append a padding sample, which is the shortest one with a zero loss mask. Return the new batch and that row.

    A custom conversion may have made `batch`. Its columns can then be arrays, and without "rollout_ids", each sample is a
    rollout of its own. `lengths` are those of the samples in the trainer.
    """
    filler, shortest = filler_rows(batch if lengths is None else {"tokens": list(map(range, lengths))})
    padded = {
        name: [*column, column[shortest]]
        for name, column in {"rollout_ids": range(filler), **batch}.items()
        if _is_column(column) and len(column) == filler
    }
    if len(rewards := batch.get("raw_reward", ())):  # It is only logged, so it need not have one entry per sample.
        padding = rewards[shortest % len(rewards) :][:1]
        padded["raw_reward"] = torch.cat([rewards, padding]) if torch.is_tensor(rewards) else [*rewards, *padding]
    padded["loss_masks"][filler] = [0] * len(padded["loss_masks"][filler])
    taken = set(padded["rollout_ids"])
    padded["rollout_ids"][filler] = next(number for number in count(filler) if number not in taken)
    if "rollout_mask_sums" in padded:
        padded["rollout_mask_sums"][filler] = 1
    return {**batch, **padded}, filler


def _is_column(value: object) -> bool:
    return isinstance(value, list | tuple | range) or (isinstance(value, np.ndarray | torch.Tensor) and value.ndim > 0)


def without_filler_reward(data: Batch) -> Batch:
    """Remove the padding sample from a rank's `raw_reward`, which covers the whole batch and is only logged."""
    if "raw_reward" in data:
        data["raw_reward"] = data["raw_reward"][:-1]
    return data


def filler_rows(batch: Batch) -> tuple[int, int]:
    """Return the row of the padding sample and the row that it copies."""
    lengths = [len(tokens) for tokens in batch["tokens"]]
    return len(lengths), lengths.index(min(lengths))


def publish_values(
    results: Mapping[int, Sequence[Mapping[int, torch.Tensor] | None]], filler: int, copied: int
) -> list[ObjectRef]:
    """Merge the critic's {row: value} across cells, and return one reference per rank.

    The actor may need the padding sample in row `filler` even if the critic did not. If that row has no value, it gets
    the one of row `copied`.
    """
    references = []
    for of_same_rank in zip(*results.values(), strict=True):
        merged = {row: value for values in of_same_rank for row, value in (values or {}).items()}
        if copied in merged:
            merged.setdefault(filler, merged[copied])
        references.append(ray.put(merged))
    return references


@dataclass(frozen=True)
class _TensorData:
    """A tensor as a NumPy array, which Ray stores with one copy. Pickling the tensor itself would take three."""

    array: np.ndarray


def _encode(column: object) -> object:
    def encode(value: object) -> object:
        if isinstance(value, torch.Tensor) and value.dtype in _NUMPY_DTYPES:
            return _TensorData(value.numpy(force=True))
        return value

    return [encode(row) for row in column] if isinstance(column, list) else encode(column)


def _decode(column: object) -> Any:
    def decode(value: object) -> object:
        return torch.from_numpy(value.array.copy()) if isinstance(value, _TensorData) else value  # Ray's is read-only.

    return [decode(row) for row in column] if isinstance(column, list) else decode(column)
