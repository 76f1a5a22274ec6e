"""Convert and store a rollout's samples with slime's own function, but leave the split among cells to the driver."""

from __future__ import annotations

import array
from argparse import Namespace
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import numpy as np
import ray
from slime.utils.misc import Box

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.batches.step_plan import scheduled_steps
from trainer_hooks.frameworks.batches.stored_batch import Put, redirected_puts, store_batch
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: The per-token columns that slime converts from lists to tensors, with an `array` type code that loses no precision.
_TYPE_CODES = {"tokens": "q", "loss_masks": "q", "rollout_log_probs": "d", "teacher_log_probs": "d"}


def split(args: Namespace, config: dict[str, int], batch: Batch) -> Sequence[Box]:
    """Split `batch` over the data-parallel ranks of one cell, with slime's own method."""
    builder = SimpleNamespace(args=args, train_parallel_config=config)
    boxes: Sequence[Box] = SlimeTargets.split_batch.get()(builder, batch)
    return boxes


def store(args: Namespace, batch: Batch) -> Batch:
    """Store the samples of `batch` as slime's own split converts them. See `store_batch`."""

    def package(padded: Batch, put: Put) -> None:
        rows = [[row] for row in range(len(padded["tokens"]))]

        def separately(
            original: Original,
            args: Namespace,
            config: object,
            total_lengths: object,
            *,
            global_batch_size: int,
            rollout_indices: object,
        ) -> object:
            """Convert each sample separately, because the driver assigns them to cells later."""
            return rows, [[[0]]] * len(rows), [1], [len(rows)]

        with redirected_puts(SlimeTargets.build_dp_schedule.owner, put), ExitStack() as patches:
            SlimeTargets.build_dp_schedule.wrapper(patches)(separately)
            SlimeTargets.tensorize.wrapper(patches)(_tensorize_arrays)
            split(args, {"dp_size": len(rows)}, padded)

    return store_batch(
        batch, package, args, plan=lambda: scheduled_steps(SlimeTargets.build_dp_schedule.get(), args, batch)
    )


def unsplit(args: Namespace, batch: Batch) -> list[Box]:
    """Store `batch`, and return it as the single entry that the driver gets in place of slime's shards for each rank."""
    return [Box(ray.put(store(args, batch)))]


def _tensorize_arrays(original: Original, shard: Batch) -> None:
    """Build the tensors from arrays, because `array` reads a list 8 times faster than torch."""
    for name in _TYPE_CODES.keys() & shard.keys():
        shard[name] = [_as_array(row, _TYPE_CODES[name]) for row in shard[name]]
    original(shard)


def _as_array(row: object, type_code: str) -> object:
    """Convert a flat list of numbers. Leave anything else to slime."""
    if isinstance(row, list):
        with suppress(TypeError, OverflowError):
            return np.asarray(array.array(type_code, row))
    return row
