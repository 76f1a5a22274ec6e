"""Patch that makes the gloo process groups of a process share one device."""

from __future__ import annotations

import functools
import os
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

_address: ContextVar[str] = ContextVar("address", default="")


@functools.cache
def _gloo_devices(address: str = "") -> list[Any]:
    make = dist.ProcessGroupGloo.create_device
    if address:
        return [make(hostname=address)]
    names = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    return [make(interface=name) for name in names] or [dist.ProcessGroupGloo.create_default_device()]


class SharedGloo(dist.ProcessGroupGloo):
    """gloo's groups on one device. torch makes one for each, whose thread wakes up a hundred times a second, and a cell's
    process has dozens of groups: idle it took 4 % of a core."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        options = self._Options()
        options._devices = _gloo_devices(_address.get())
        options._threads = 2 * len(options._devices)
        options._timeout = timeout
        super().__init__(store, rank, size, options)


def gloo_listens_on(address: str) -> None:
    """Where the groups that this thread makes from now on listen; "": as torch chooses it."""
    distributed_c10d.ProcessGroupGloo = SharedGloo  # what every group is made of
    _address.set(address)
