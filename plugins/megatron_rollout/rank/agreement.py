"""Make a server's ranks agree, before it starts, on every setting that affects scheduling.

Each rank runs its own scheduler, and NCCL does not check the sizes of messages. Ranks that build different batches would
therefore hang or return wrong tokens.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch.distributed as dist

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import raise_if
from megatron_rollout.distributed.parallel import from_all_ranks

#: A node derives these from the memory of its own GPUs, which differs even within one model of GPU.
_SIZES = ("buffer_size_gb", "max_requests", "max_tokens")


def with_smallest_sizes(engine: EngineConfig, group: dist.ProcessGroup) -> EngineConfig:
    """Return `engine` with each cache and batch size lowered to its minimum over the ranks. Collective over `group`."""
    sizes_by_rank = from_all_ranks({name: getattr(engine, name) for name in _SIZES}, group)
    smallest = {name: min(sizes[name] for sizes in sizes_by_rank) for name in _SIZES}
    return engine if smallest == sizes_by_rank[group.rank()] else replace(engine, **smallest)


def require_same(values: Mapping[str, object], group: dist.ProcessGroup) -> None:
    """Raise ConfigError on every rank unless all have the same `values`. Collective over `group`."""
    first, *others = from_all_ranks(dict(values), group)
    problems = {
        name: f"{name} is {value!r:.200} on rank 0, but {rank_values.get(name)!r:.200} on rank {rank}"
        for rank, rank_values in enumerate(others, 1)
        for name, value in first.items()
        if rank_values.get(name) != value
    }
    if problems:
        raise_if([*problems.values(), "give all nodes of a server the same flags, checkpoint and release"])
