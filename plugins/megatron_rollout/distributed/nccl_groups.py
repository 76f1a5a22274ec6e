"""The one function through which a rank creates torch's NCCL groups: its own, Megatron's and the framework's.

Unless it is told, torch takes a rank for the index of its GPU. The former backend does so in a barrier that is a group's
first operation, and the backend of torch 2.15 and later in every new group. But ranks begin at 0 in every cell.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from torch.distributed import distributed_c10d

from megatron_rollout.device import FORMER_NCCL, device, nccl_backend, on_gpu, release_cached_memory
from megatron_rollout.patches import patch


@functools.cache
def bind_groups_to_own_gpu(c10d: ModuleType = distributed_c10d) -> None:
    """Put each later NCCL group on the current GPU of the thread that creates it.

    `c10d` is torch's module, or one that has imported torch's function by name.
    """

    def create_group(size: int, rank: int, ranks: list[int], backend: str, *rest: Any, **options: Any) -> Any:
        is_nccl = on_gpu() and distributed_c10d.BackendConfig(backend).device_backend_map.get("cuda") == "nccl"
        if not is_nccl or options.get("device_id") is not None:
            return create(size, rank, ranks, backend, *rest, **options)
        # With `device_id`, the former backend would connect each of Megatron's many groups, used or not.
        if connects := nccl_backend() != FORMER_NCCL:
            release_cached_memory()  # NCCL allocates outside torch's cache.
            options["device_id"] = device()
        group, store = create(size, rank, ranks, backend, *rest, **options)
        if store is None:  # This rank is no member.
            return group, store
        if connects:
            # The backend keeps its GPU. torch would split every later group, even across worlds, from this one.
            group.bound_device_id = None
        else:
            nccl = group._get_backend(device())
            getattr(nccl, "wrapped_pg", nccl).bound_device_id = device()  # TORCH_DISTRIBUTED_DEBUG wraps it.
        return group, store

    create = patch(
        c10d,
        "_new_process_group_helper",
        create_group,
        reason="An NCCL group and its barriers use the rank's own GPU, and not the GPU whose index is the rank.",
    )
