"""Pack one cell's samples into micro-batches, and assign those to its ranks.

A cell's ranks share collectives, so all run the same number of micro-batches. Empty micro-batches make up any
shortfall. Each runs one padding sequence with an all-zero loss mask, which joins the collectives but adds no loss or
gradient.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from megatron_rollout.compat.frozen.sharding.partitions import (
    check_parts,
    seqlen_balanced_partitions,
    strided_partitions,
)

#: Positions of the samples of a micro-batch, ascending.
MicroBatch = list[int]


@dataclass(frozen=True)
class MicroBatchOptions:
    """How a cell packs its samples into micro-batches.

    Attributes:
        micro_batch_size: Samples per micro-batch, if `max_tokens` is None.
        max_tokens: Tokens per micro-batch: --max-tokens-per-gpu times the context-parallel size.
        ranks: The data-parallel ranks of one cell.
        group: Each rank's number of micro-batches is a multiple of this, for virtual pipelining.
    """

    micro_batch_size: int = 1
    max_tokens: int | None = None
    ranks: int = 1
    group: int = 1

    @classmethod
    def from_args(cls, args: Any, train_parallel_config: Mapping[str, Any] | None = None) -> MicroBatchOptions:
        """Read the framework's options and parallel sizes, which default to 1. Raises ValueError with all problems."""
        config = dict(train_parallel_config or {})
        problems: list[str] = []

        def positive(name: str, value: Any) -> int:
            try:
                return check_parts(1 if value is None else value, name)
            except ValueError as error:
                problems.append(str(error))
                return 1

        ranks = positive("dp_size", config.get("dp_size"))
        context = positive("cp_size", config.get("cp_size"))
        virtual = positive("vpp_size", config.get("vpp_size"))
        group = positive("microbatch_group_size_per_vp_stage", config.get("microbatch_group_size_per_vp_stage"))
        size, max_tokens = 1, None
        if getattr(args, "use_dynamic_batch_size", False):
            cap = getattr(args, "max_tokens_per_gpu", None)
            if cap is None:
                problems.append("--use-dynamic-batch-size needs --max-tokens-per-gpu")
            else:
                max_tokens = positive("max_tokens_per_gpu", cap) * context
        else:
            size = positive("micro_batch_size", getattr(args, "micro_batch_size", None))
        if problems:
            raise ValueError("; ".join(problems))
        return cls(size, max_tokens, ranks, group if virtual > 1 else 1)


def pack_micro_batches(lengths: Sequence[int], options: MicroBatchOptions) -> list[MicroBatch]:
    """Pack samples with `lengths` [n] tokens into non-empty micro-batches of positions.

    A fixed size takes consecutive samples. A token cap uses best-fit decreasing, and gives a sample above the cap its
    own micro-batch. The result is deterministic.
    """
    n = len(lengths)
    if options.max_tokens is None:
        size = options.micro_batch_size
        return [list(range(at, min(at + size, n))) for at in range(0, n, size)]
    packed: list[MicroBatch] = []
    space: list[tuple[int, int]] = []  # (free tokens, micro-batch), ascending
    for i in sorted(range(n), key=lambda i: (-lengths[i], i)):
        at = bisect_left(space, (lengths[i], -1))
        if lengths[i] > options.max_tokens or at == len(space):
            free, target = options.max_tokens, len(packed)
            packed.append([])
        else:
            free, target = space.pop(at)
        packed[target].append(i)
        if lengths[i] <= options.max_tokens:
            insort(space, (free - lengths[i], target))
    return sorted(sorted(micro_batch) for micro_batch in packed)


def split_to_multiple(
    packed: list[MicroBatch], lengths: Sequence[int], options: MicroBatchOptions, multiple: int
) -> list[MicroBatch]:
    """Halve the largest micro-batches until their count is a multiple of `multiple`, or none can be split.

    Smaller micro-batches balance better than empty ones. Without a token cap, nothing is split.
    """
    if options.max_tokens is None:
        return packed
    missing = -len(packed) % multiple
    heap = [(-sum(lengths[i] for i in micro_batch), micro_batch) for micro_batch in packed if len(micro_batch) > 1]
    whole = [micro_batch for micro_batch in packed if len(micro_batch) == 1]
    heapq.heapify(heap)
    while missing and heap:
        _, largest = heapq.heappop(heap)
        for half in seqlen_balanced_partitions([lengths[i] for i in largest], 2):
            piece = [largest[at] for at in half]
            if len(piece) > 1:
                heapq.heappush(heap, (-sum(lengths[i] for i in piece), piece))
            else:
                whole.append(piece)
        missing -= 1
    return sorted(whole + [micro_batch for _, micro_batch in heap])


def distribute(
    packed: list[MicroBatch], costs: Sequence[float], k: int, *, balance: bool, sizes: str
) -> list[list[MicroBatch]]:
    """Assign whole micro-batches to k parts, balanced by cost or round-robin."""
    if balance:
        weights = [sum(costs[i] for i in micro_batch) for micro_batch in packed]
        parts = seqlen_balanced_partitions(weights, k, sizes=sizes)
    else:
        parts = strided_partitions(len(packed), k)
    return [[packed[at] for at in part] for part in parts]


def align(by_rank: list[list[MicroBatch]], options: MicroBatchOptions) -> list[list[MicroBatch]]:
    """Append empty micro-batches until all ranks have the same positive multiple of `options.group`."""
    count = max(1, *map(len, by_rank)) if by_rank else 1
    count = -(-count // options.group) * options.group
    return [rank + [[] for _ in range(count - len(rank))] for rank in by_rank]


def schedule_packed(
    packed: list[MicroBatch],
    lengths: Sequence[int],
    options: MicroBatchOptions,
    *,
    costs: Sequence[float],
    balance: bool,
) -> list[list[MicroBatch]]:
    """Distribute a cell's micro-batches so that all ranks get the same count, and return them by rank."""
    packed = split_to_multiple(packed, lengths, options, options.ranks * options.group)
    return align(distribute(packed, costs, options.ranks, balance=balance, sizes="equal"), options)


def schedule_cell(
    lengths: Sequence[int],
    options: MicroBatchOptions,
    *,
    costs: Sequence[float] | None = None,
    balance: bool = True,
) -> list[list[MicroBatch]]:
    """Pack one cell's samples of a step, and return their positions by rank and micro-batch.

    Every rank gets the same positive multiple of `options.group`, with empty micro-batches last.

    Args:
        lengths: The token counts [n] of the samples. A cell without samples still takes part in the step.
        costs: The values [n] by which ranks are balanced. The default is `lengths`.
        balance: If False, micro-batches are assigned round-robin.
    """
    packed = pack_micro_batches(lengths, options)
    return schedule_packed(packed, lengths, options, costs=lengths if costs is None else costs, balance=balance)


def schedule_ranks(
    parts: Sequence[Sequence[int]], lengths: Sequence[int], options: MicroBatchOptions
) -> list[list[MicroBatch]]:
    """Schedule micro-batches when `parts[rank]` already fixes the sample positions of each rank."""
    by_rank = []
    for part in parts:
        packed = pack_micro_batches([lengths[i] for i in part], options)
        by_rank.append([[part[at] for at in micro_batch] for micro_batch in packed])
    return align(by_rank, options)
