"""Patches of how torch creates process groups: gloo's share one device, and NCCL's use the rank's own GPU.

By default, torch assumes that a process's rank is the index of its GPU. The older NCCL backend does so when a barrier
is a group's first operation, and the backend of torch 2.15 and later does so in every new group. That is wrong here,
because ranks begin at 0 in every cell.
"""

from __future__ import annotations

import functools
import os
from contextvars import ContextVar
from datetime import timedelta
from types import ModuleType
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from megatron_rollout.patches import Original, patch, wrapper_of
from megatron_rollout.runtime.device import FORMER_NCCL, device, nccl_backend, on_gpu, release_cached_memory

_address: ContextVar[str] = ContextVar("address", default="")


@functools.cache
def _gloo_devices(address: str = "") -> list[Any]:
    make = dist.ProcessGroupGloo.create_device
    if address:
        return [make(hostname=address)]
    names = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    return [make(interface=name) for name in names] or [dist.ProcessGroupGloo.create_default_device()]


class SharedGloo(dist.ProcessGroupGloo):
    """A gloo group that shares its device with other groups.

    By default, torch creates one device and polling thread per group, and a rank has dozens of groups.
    """

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta, **settings: object) -> None:
        options = self._Options()
        options._devices = _gloo_devices(_address.get())
        options._threads = 2 * len(options._devices)
        options._timeout = timeout
        for name, value in settings.items():  # Newer torch passes `enable_reconfigure`.
            setattr(options, name, value)
        super().__init__(store, rank, size, options)


def gloo_listens_on(address: str) -> None:
    """Set the address on which this thread's future gloo groups listen. "" selects torch's default."""
    patch(
        distributed_c10d, "ProcessGroupGloo", SharedGloo, reason="Share one device and its polling thread among groups."
    )
    _address.set(address)


@functools.cache
def bind_groups_to_own_gpu(c10d: ModuleType = distributed_c10d) -> None:
    """Bind every later NCCL group, including Megatron's and the framework's, to its creating thread's current GPU.

    `c10d` is the module to patch: torch's own, or one that has imported `_new_process_group_helper` by name.
    """

    @wrapper_of(c10d, "_new_process_group_helper")
    def create_group(
        create: Original, size: int, rank: int, ranks: list[int], backend: str, *rest: Any, **options: Any
    ) -> Any:
        """Make an NCCL group and its barriers use the rank's own GPU, and not the GPU whose index is the rank."""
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
