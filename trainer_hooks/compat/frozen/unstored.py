"""Scheduling of a batch whose samples are not stored by reference. Runs now use `schedule_cell`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType

from megatron_rollout.patches import patched
from trainer_hooks.frameworks.cell_data import CellData
from trainer_hooks.frameworks.driver.schedule import _schedule
from trainer_hooks.frameworks.trainer_protocols import DpSchedule


def schedule_unstored(
    module: ModuleType,
    split: Callable[[], Sequence[object]],
    steps: Sequence[Sequence[int]],
    global_batch_sizes: Sequence[int],
    filler: int,
) -> CellData:
    """Run the framework's `split()`, which looks up the schedule in `module`, on these steps of an unstored batch."""
    counts: list[int] = []
    fillers: list[list[int]] = []

    def schedule(
        args: Namespace, config: Mapping[str, int], total_lengths: list[int], *, rollout_indices: list[int], **_: object
    ) -> DpSchedule:
        found = _schedule(build, args, config, total_lengths, rollout_indices, steps, filler)
        counts[:] = found.counts
        fillers[:] = found.fillers
        return found.partitions, found.micro_batches, counts, list(global_batch_sizes)

    with patched(
        module,
        "build_dp_schedule",
        schedule,
        params=("total_lengths", "global_batch_size"),
        reason="A cell's steps differ in size.",
    ) as build:
        boxes = split()
    return CellData(boxes, counts, fillers)
