"""Finds out whether work fits into the device's free memory, so that a request that does not fit can fail alone.

A rank that runs out of memory in the middle of a collective leaves the others waiting. So if there are several ranks,
they first try the allocation and agree on the result. Only a single rank can recover from running out of memory.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from megatron_rollout.runtime.device import device


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed. On the CPU, torch raises a plain RuntimeError for that."""
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or "can't allocate memory" in str(error)


def all_ranks_have_room(sizes: Sequence[int], *groups: dist.ProcessGroup) -> list[bool]:
    """Return for each size in bytes whether every rank of `groups` can allocate it. This is a collective on the CPU."""
    if all(group.size() == 1 for group in groups):
        return [True] * len(sizes)
    fits = torch.tensor([_can_allocate(size) for size in sizes], dtype=torch.int32)
    for group in groups:
        if group.size() > 1:
            dist.all_reduce(fits, dist.ReduceOp.MIN, group=group)
    return fits.bool().tolist()


def _can_allocate(size: int) -> bool:
    try:
        torch.empty(size, dtype=torch.uint8, device=device())  # torch's allocator keeps it for the work that follows.
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        return False
    return True
