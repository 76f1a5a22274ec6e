"""Build a cell's micro-batches with the `build_dp_schedule` function of slime or Miles."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from megatron_rollout.patches import patched
from trainer_hooks.frameworks.stored_batch import StoredSamples
from trainer_hooks.frameworks.train_actor import CellData


class _Schedule(NamedTuple):
    """The rows and micro-batches of each data-parallel rank. See `CellData` for `counts` and `fillers`."""

    partitions: list[list[int]]
    micro_batches: list[list[list[int]]]
    counts: list[int]
    fillers: list[list[int]]


def schedule_cell(
    build: Callable[..., Any],
    args: Any,
    config: Mapping[str, Any],
    stored: StoredSamples,
    steps: Sequence[Sequence[int]],
    **entries: Any,
) -> CellData:
    """Schedule one cell's part of a stored batch, using only the lengths of the samples.

    Args:
        build: The framework's `build_dp_schedule`.
        config: The parallel sizes of a cell.
        steps: The rows that the cell trains in each step.
        **entries: Further entries of each rank's shard.
    """
    found = _schedule(build, args, config, stored.lengths, stored.rollout_ids, steps, len(stored.samples) - 1)
    shards = [
        stored.shard(rows, num_microbatches=found.counts, micro_batch_indices=micro_batches, **entries)
        for rows, micro_batches in zip(found.partitions, found.micro_batches, strict=True)
    ]
    return CellData(shards, found.counts, found.fillers)


def schedule_unstored(
    module: Any,
    split: Callable[[], Sequence[Any]],
    steps: Sequence[Sequence[int]],
    global_batch_sizes: Sequence[int],
    filler: int,
) -> CellData:
    """Run the framework's `split()`, which looks up the schedule in `module`, on these steps of an unstored batch."""
    counts: list[int] = []
    fillers: list[list[int]] = []

    def schedule(args: Any, config: Any, total_lengths: Any, *, rollout_indices: Any, **_: Any) -> Any:
        found = _schedule(build, args, config, total_lengths, rollout_indices, steps, filler)
        counts[:], fillers[:] = found.counts, found.fillers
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


def _schedule(
    build: Callable[..., Any],
    args: Any,
    config: Mapping[str, Any],
    total_lengths: Sequence[int],
    rollout_ids: Sequence[Any],
    steps: Sequence[Sequence[int]],
    filler: int,
) -> _Schedule:
    """Call the framework's schedule once per step, because it assumes that all steps have the same size."""
    ranks = range(config["dp_size"])
    found = _Schedule([[] for _ in ranks], [[] for _ in ranks], [], [])
    for rows in steps:
        ids = [rollout_ids[row] for row in rows]
        lengths = [total_lengths[row] for row in rows]
        options = _packing(args, config, len(rows))
        if options is not args:
            lengths = [config["cp_size"]] * len(rows)  # The framework multiplies the token budget by this.
        partitions, micro_batches, counts, _ = build(
            options, config, lengths, global_batch_size=len(set(ids)), rollout_indices=ids
        )
        for rank in ranks:
            start = len(found.partitions[rank])
            found.partitions[rank].extend(rows[i] for i in partitions[rank])
            found.micro_batches[rank].extend([start + i for i in one] for one in micro_batches[rank])
        found.counts.extend(counts)
        found.fillers.append([sum(rows[i] == filler for i in partition) for partition in partitions])
    return found


def _packing(args: Any, config: Mapping[str, Any], samples: int) -> Any:
    """Return `args`, or dynamic batching options that emulate a --micro-batch-size that does not divide `samples`."""
    ranks = config["dp_size"] * (config["microbatch_group_size_per_vp_stage"] if (config["vpp_size"] or 1) > 1 else 1)
    if args.use_dynamic_batch_size or samples % (args.micro_batch_size * ranks) == 0:
        return args
    options = copy.copy(args)
    options.use_dynamic_batch_size, options.max_tokens_per_gpu = True, args.micro_batch_size
    options.balance_by_flops = options.balance_data = False
    return options
