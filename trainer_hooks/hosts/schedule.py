"""Build a cell's micro-batches with the `build_dp_schedule` function of slime or Miles."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from megatron_rollout.patches import patched
from trainer_hooks.hosts.rank import CellData


def cut(
    module: Any,
    split: Callable[[], Sequence[Any]],
    steps: Sequence[Sequence[int]],
    global_batch_sizes: Sequence[int],
    filler: int,
) -> CellData:
    """Run the framework's `split()`, which looks up the schedule in `module`, on these steps. See `HostCells.cut`."""
    counts: list[int] = []
    fillers: list[list[int]] = []

    def schedule(args: Any, config: Any, total_lengths: Any, *, rollout_indices: Any, **_: Any) -> Any:
        """Call the framework's schedule once per step, because it assumes that all steps have the same size."""
        partitions: list[list[int]] = [[] for _ in range(config["dp_size"])]
        batches: list[list[list[int]]] = [[] for _ in partitions]
        for rows in steps:
            ids = [rollout_indices[row] for row in rows]
            lengths = [total_lengths[row] for row in rows]
            options = _packing(args, config, len(rows))
            if options is not args:
                lengths = [config["cp_size"]] * len(rows)  # The framework multiplies the token budget by this.
            mine, own, num, _ = build(options, config, lengths, global_batch_size=len(set(ids)), rollout_indices=ids)
            for partition, batch, some, micro_batches in zip(partitions, batches, mine, own, strict=True):
                start = len(partition)
                partition.extend(rows[i] for i in some)
                batch.extend([start + i for i in one] for one in micro_batches)
            counts.extend(num)
            fillers.append([sum(rows[i] == filler for i in some) for some in mine])
        return partitions, batches, counts, list(global_batch_sizes)

    with patched(
        module,
        "build_dp_schedule",
        schedule,
        params=("total_lengths", "global_batch_size"),
        reason="A cell's steps differ in size.",
    ) as build:
        boxes = split()
    return CellData(boxes, counts, fillers)


def _packing(args: Any, config: Mapping[str, Any], samples: int) -> Any:
    """Return `args`, or dynamic batching options that emulate a --micro-batch-size that does not divide `samples`."""
    ranks = config["dp_size"] * (config["microbatch_group_size_per_vp_stage"] if (config["vpp_size"] or 1) > 1 else 1)
    if args.use_dynamic_batch_size or samples % (args.micro_batch_size * ranks) == 0:
        return args
    options = copy.copy(args)
    options.use_dynamic_batch_size, options.max_tokens_per_gpu = True, args.micro_batch_size
    options.balance_by_flops = options.balance_data = False
    return options
