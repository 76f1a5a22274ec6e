"""Build a cell's micro-batches with the `build_dp_schedule` function of slime or Miles."""

from __future__ import annotations

import copy
from argparse import Namespace
from collections.abc import Mapping, Sequence

from megatron_rollout.sharding.packing import pad_length
from trainer_hooks.frameworks.batches.cell_data import CellData
from trainer_hooks.frameworks.batches.stored_batch import StoredSamples
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import BuildDpSchedule, DpSchedule


class Schedule:
    """The rows and micro-batches of each data-parallel rank. See `CellData` for `counts` and `fillers`."""

    def __init__(self, ranks: int) -> None:
        self.partitions: list[list[int]] = [[] for _ in range(ranks)]
        self.micro_batches: list[list[list[int]]] = [[] for _ in range(ranks)]
        self.counts: list[int] = []
        self.fillers: list[list[int]] = []

    def add_step(self, by_rank: Sequence[Sequence[Sequence[int]]], filler: int) -> None:
        """Append a step, given the rows of each rank's micro-batches. Those with the padding sample come last."""
        for rows, micro_batches, rank_batches in zip(self.partitions, self.micro_batches, by_rank, strict=True):
            for micro_batch in sorted(rank_batches, key=lambda one: filler in one):
                micro_batches.append(list(range(len(rows), len(rows) + len(micro_batch))))
                rows.extend(micro_batch)
        self.counts.append(len(by_rank[0]))
        self.fillers.append(
            [sum(micro_batch.count(filler) for micro_batch in rank_batches) for rank_batches in by_rank]
        )


def schedule_cell(
    build: BuildDpSchedule,
    args: Namespace,
    config: Mapping[str, int],
    stored: StoredSamples,
    steps: Sequence[Sequence[int]],
    **entries: object,
) -> CellData:
    """Schedule one cell's part of a stored batch, using only the lengths of the samples.

    Args:
        build: The framework's `build_dp_schedule`.
        config: The parallel sizes of a cell.
        steps: The rows that the cell trains in each step.
        **entries: Further entries of each rank's shard.
    """
    filler = len(stored.samples) - 1
    schedule = _schedule(build, args, config, stored.lengths, stored.rollout_ids, steps, filler)
    shards = [
        stored.shard(rows, num_microbatches=schedule.counts, micro_batch_indices=micro_batches, **entries)
        for rows, micro_batches in zip(schedule.partitions, schedule.micro_batches, strict=True)
    ]
    return CellData(shards, schedule.counts, schedule.fillers)


def _schedule(
    build: BuildDpSchedule,
    args: Namespace,
    config: Mapping[str, int],
    total_lengths: Sequence[int],
    rollout_ids: Sequence[int],
    steps: Sequence[Sequence[int]],
    filler: int,
) -> Schedule:
    """Call the framework's schedule once per step, because it assumes that all steps have the same size."""

    def build_step(rows: Sequence[int]) -> DpSchedule:
        ids = [rollout_ids[row] for row in rows]
        lengths = [total_lengths[row] for row in rows]
        options = _packing(args, config, len(rows))
        if options is not args:
            lengths = [config["cp_size"]] * len(rows)  # The framework multiplies the token budget by this.
        return build(options, config, lengths, global_batch_size=len(set(ids)), rollout_indices=ids)

    ranks = range(config["dp_size"])
    schedule = Schedule(len(ranks))
    for rows in steps:
        try:
            partitions, micro_batches, *_ = build_step(rows)
        except AssertionError:
            # The framework splits micro-batches until all ranks have equally many, and may run out of samples to split.
            # That cannot happen if the sample count is a multiple of the alignment. Padding costs compute, so it is
            # added only now.
            missing = pad_length(len(rows), _alignment(config)) - len(rows)
            rows = [*rows, *[filler] * missing]
            partitions, micro_batches, *_ = build_step(rows)
        by_rank = [
            [[rows[partitions[rank][i]] for i in micro_batch] for micro_batch in micro_batches[rank]] for rank in ranks
        ]
        schedule.add_step(by_rank, filler)
    return schedule


def _alignment(config: Mapping[str, int]) -> int:
    """Return the number that must divide a step's micro-batch count."""
    interleaved = (config["vpp_size"] or 1) > 1
    return config["dp_size"] * (config["microbatch_group_size_per_vp_stage"] if interleaved else 1)


def _packing(args: Namespace, config: Mapping[str, int], samples: int) -> Namespace:
    """Return the options for packing `samples` samples into micro-batches.

    These are `args`, unless a fixed --micro-batch-size does not divide the samples evenly. Dynamic batching then
    emulates that size.
    """
    if view(args).use_dynamic_batch_size or samples % (view(args).micro_batch_size * _alignment(config)) == 0:
        return args
    options = copy.copy(args)
    options.use_dynamic_batch_size = True
    options.max_tokens_per_gpu = view(args).micro_batch_size
    options.balance_by_flops = False
    options.balance_data = False
    return options
