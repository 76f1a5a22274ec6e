"""Convert and store a rollout's samples with slime's own function, but leave the split among cells to the driver."""

from __future__ import annotations

import array
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from types import ModuleType, SimpleNamespace

import numpy as np
import ray
from slime.utils.misc import Box

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.step_plan import scheduled_steps
from trainer_hooks.frameworks.stored_batch import Put, redirected_puts, store_batch
from trainer_hooks.frameworks.trainer_protocols import Batch

#: The per-token columns that slime converts from lists to tensors, with an `array` type code that loses no precision.
_TYPE_CODES = {"tokens": "q", "loss_masks": "q", "rollout_log_probs": "d", "teacher_log_probs": "d"}


@dataclass(frozen=True)
class Splitter:
    """slime's method that splits a batch over data-parallel ranks, and the module whose functions that method calls."""

    module: ModuleType
    method: Callable[[object, Batch], Sequence[Box]]

    def split(self, args: Namespace, config: dict[str, int], batch: Batch) -> Sequence[Box]:
        """Split `batch` over the data-parallel ranks of one cell."""
        return self.method(SimpleNamespace(args=args, train_parallel_config=config), batch)

    def store(self, args: Namespace, batch: Batch) -> Batch:
        """Store the samples of `batch` as slime's own split converts them. See `store_batch`."""
        splitting = self.module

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

            with redirected_puts(splitting, put), ExitStack() as patches:
                params = "total_lengths", "global_batch_size"
                wrapper_of(splitting, "build_dp_schedule", params=params, until=patches)(separately)
                names = "tensorize_rollout_data_for_training", "_tensorize_rollout_data_for_training"
                if any(hasattr(splitting, name) for name in names):
                    wrapper_of(splitting, names, until=patches)(_tensorize_arrays)
                self.split(args, {"dp_size": len(rows)}, padded)

        return store_batch(batch, package, args, plan=lambda: scheduled_steps(splitting.build_dp_schedule, args, batch))

    def unsplit(self, args: Namespace, batch: Batch) -> list[Box]:
        """Store `batch`, and return it as the single entry that the driver gets in place of slime's shards for each rank."""
        return [Box(ray.put(self.store(args, batch)))]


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
