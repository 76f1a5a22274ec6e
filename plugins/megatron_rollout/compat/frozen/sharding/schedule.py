"""The schedule of a whole batch: micro-batches per step, cell and rank.

Pack first, then distribute: the samples of a step are packed into micro-batches, and whole micro-batches go to cells
and, inside a cell, to its data-parallel ranks. Cells share no collective within a micro-batch: each has its own count.
"""

from __future__ import annotations

import logging
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from megatron_rollout.compat.frozen.sharding.costs import BalanceOptions
from megatron_rollout.compat.frozen.sharding.micro_batches import (
    MicroBatch,
    MicroBatchOptions,
    distribute,
    pack_micro_batches,
    schedule_packed,
    schedule_ranks,
    split_to_multiple,
)
from megatron_rollout.compat.frozen.sharding.partitions import check_parts
from megatron_rollout.compat.frozen.sharding.steps import StepPlan, plan_steps

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class StepSchedule:
    """One optimizer step. `micro_batches[cell][rank][m]` lists global sample indices, and may be empty."""

    num_rollouts: int
    micro_batches: list[list[list[MicroBatch]]]

    @property
    def num_microbatches(self) -> list[int]:
        """The number of micro-batches per rank, indexed by cell."""
        return [len(cell[0]) for cell in self.micro_batches]


@dataclass(frozen=True)
class DpSchedule:
    """All optimizer steps of a batch. A part is one rank of one cell, numbered `cell * ranks + rank`.

    Attributes:
        dropped: The samples of a trimmed partial step.
        oversized: Pairs of sample and token count above the cap. Each has its own micro-batch.
        notes: The warnings that were logged.
    """

    steps: list[StepSchedule]
    dropped: tuple[int, ...] = ()
    oversized: tuple[tuple[int, int], ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def global_batch_sizes(self) -> list[int]:
        """The number of rollouts in each step."""
        return [step.num_rollouts for step in self.steps]

    @property
    def num_microbatches(self) -> list[list[int]]:
        """The number of micro-batches per rank, indexed by step and cell."""
        return [step.num_microbatches for step in self.steps]

    @property
    def partitions(self) -> list[list[int]]:
        """Each part's global sample indices over all steps, in execution order."""
        return [[i for micro_batch in part for i in micro_batch] for part in self._parts()]

    @property
    def micro_batch_indices(self) -> list[list[list[int]]]:
        """Each part's micro-batches over all steps, as consecutive row numbers within the part."""
        indices = []
        for part in self._parts():
            start, rows = 0, []
            for micro_batch in part:
                rows.append(list(range(start, start + len(micro_batch))))
                start += len(micro_batch)
            indices.append(rows)
        return indices

    def _parts(self) -> list[list[MicroBatch]]:
        cells, ranks = len(self.steps[0].micro_batches), len(self.steps[0].micro_batches[0])
        return [
            [micro_batch for step in self.steps for micro_batch in step.micro_batches[cell][rank]]
            for cell in range(cells)
            for rank in range(ranks)
        ]


def build_dp_schedule(
    args: Any,
    train_parallel_config: Mapping[str, Any] | None,
    total_lengths: Sequence[int],
    *,
    global_batch_size: int,
    rollout_indices: Sequence[Hashable] | None = None,
    num_cells: int | None = None,
    partitions: Sequence[Sequence[int]] | None = None,
) -> DpSchedule:
    """Assign each sample to one step, cell, rank and micro-batch, unless it is dropped with a partial step.

    The samples of a rollout stay in one step. The ranks of a cell run equally many micro-batches, but cells may differ.

    Args:
        args: The framework's batching and balancing options. `disable_rollout_trim_samples` and
            `use_dynamic_global_batch_size` keep a partial last step.
        train_parallel_config: The parallel sizes of one cell, and `num_cells` unless that is passed.
        total_lengths: The token counts [n] of the samples.
        global_batch_size: Rollouts per step.
        rollout_indices: The rollout [n] of each sample. By default, each sample is its own rollout.
        partitions: Fixed global indices for each cell, or for each rank in cell-major order.

    Raises:
        ValueError: A length, an option or `partitions` is invalid, or the rollouts do not fill one step.
    """
    options = MicroBatchOptions.from_args(args, train_parallel_config)
    balance = BalanceOptions.from_args(args)
    config = train_parallel_config or {}
    cells = check_parts(config.get("num_cells", 1) if num_cells is None else num_cells, "num_cells")
    lengths = _checked_lengths(total_lengths)
    n = len(lengths)
    if rollout_indices is not None and len(rollout_indices) != n:
        raise ValueError(f"columns of different lengths: {len(rollout_indices)} rollout_indices, {n} total_lengths")
    placed = None if partitions is None else _placed(partitions, n, cells, options.ranks)
    plan = plan_steps(
        range(n) if rollout_indices is None else rollout_indices,
        global_batch_size,
        keep_partial=bool(
            getattr(args, "disable_rollout_trim_samples", False)
            or getattr(args, "use_dynamic_global_batch_size", False)
        ),
    )
    costs = balance.costs(args, lengths) if balance.data else lengths
    steps = []
    for samples, num_rollouts in zip(plan.steps, plan.num_rollouts, strict=True):
        if placed is None:
            micro_batches = _pack_then_distribute(samples, lengths, costs, options, balance, cells)
        else:
            micro_batches = _pack_in_place(samples, lengths, costs, options, balance, placed)
        steps.append(StepSchedule(num_rollouts, micro_batches))
    return _reported(steps, plan, lengths, options)


def _pack_then_distribute(
    samples: Sequence[int],
    lengths: Sequence[int],
    costs: Sequence[float],
    options: MicroBatchOptions,
    balance: BalanceOptions,
    cells: int,
) -> list[list[list[MicroBatch]]]:
    packed = _globally(pack_micro_batches([lengths[i] for i in samples], options), samples)
    packed = split_to_multiple(packed, lengths, options, cells * options.ranks)
    by_cell = distribute(packed, costs, cells, balance=balance.data, sizes=balance.sizes)
    return [schedule_packed(cell, lengths, options, costs=costs, balance=balance.data) for cell in by_cell]


def _pack_in_place(
    samples: Sequence[int],
    lengths: Sequence[int],
    costs: Sequence[float],
    options: MicroBatchOptions,
    balance: BalanceOptions,
    placed: list[list[set[int]]],
) -> list[list[list[MicroBatch]]]:
    """Pack preassigned samples. `placed[cell]` has one set per rank, or one for the whole cell."""
    schedules = []
    for cell in placed:
        parts = [[i for i in samples if i in part] for part in cell]
        if len(parts) == options.ranks > 1:
            schedules.append(schedule_ranks(parts, lengths, options))
            continue
        packed = _globally(pack_micro_batches([lengths[i] for i in parts[0]], options), parts[0])
        schedules.append(schedule_packed(packed, lengths, options, costs=costs, balance=balance.data))
    return schedules


def _globally(packed: list[MicroBatch], samples: Sequence[int]) -> list[MicroBatch]:
    return [[samples[at] for at in micro_batch] for micro_batch in packed]


def _checked_lengths(total_lengths: Sequence[int]) -> list[int]:
    lengths = [int(length) for length in total_lengths]
    negative = [f"sample {i}: {length}" for i, length in enumerate(lengths) if length < 0]
    if negative:
        raise ValueError(f"column 'total_lengths' has negative lengths: {', '.join(negative[:8])}")
    return lengths


def _placed(partitions: Sequence[Sequence[int]], n: int, cells: int, ranks: int) -> list[list[set[int]]]:
    """Group the partitions by cell, and check that they contain each sample exactly once."""
    if len(partitions) not in (cells, cells * ranks):
        raise ValueError(
            f"{len(partitions)} partitions given, {cells} (one per cell) or {cells * ranks} (one per rank) expected"
        )
    owner: dict[int, int] = {}
    for part, members in enumerate(partitions):
        for i in members:
            if not 0 <= i < n:
                raise ValueError(f"partition {part} holds sample {i}, the batch has {n}")
            if i in owner:
                raise ValueError(f"sample {i} is in partition {owner[i]} and in partition {part}")
            owner[i] = part
    missing = [i for i in range(n) if i not in owner]
    if missing:
        raise ValueError(f"samples {missing[:8]} are in no partition")
    per_cell = len(partitions) // cells
    sets = [set(members) for members in partitions]
    return [sets[cell * per_cell : (cell + 1) * per_cell] for cell in range(cells)]


def _reported(
    steps: list[StepSchedule], plan: StepPlan, lengths: Sequence[int], options: MicroBatchOptions
) -> DpSchedule:
    notes = [plan.note] if plan.note else []
    oversized: tuple[tuple[int, int], ...] = ()
    if options.max_tokens is not None:
        cap = options.max_tokens
        oversized = tuple((i, lengths[i]) for i in sorted(chain.from_iterable(plan.steps)) if lengths[i] > cap)
    if oversized:
        told = ", ".join(f"sample {i} of {length}" for i, length in oversized[:8])
        more = f" and {len(oversized) - 8} more" if len(oversized) > 8 else ""
        note = f"above the cap of {options.max_tokens} tokens, each alone in a micro-batch: {told}{more}"
        logger.warning("%s", note)
        notes.append(note)
    return DpSchedule(steps, plan.dropped, oversized, tuple(notes))
