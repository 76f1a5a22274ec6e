"""Patch that makes the gloo process groups of a process share one device."""

from __future__ import annotations

import functools
import os
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from megatron_rollout.patches import patch

_address: ContextVar[str] = ContextVar("address", default="")


@functools.cache
def _gloo_devices(address: str = "") -> list[Any]:
    make = dist.ProcessGroupGloo.create_device
    if address:
        return [make(hostname=address)]
    names = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    return [make(interface=name) for name in names] or [dist.ProcessGroupGloo.create_default_device()]


class SharedGloo(dist.ProcessGroupGloo):
    """A gloo group on a shared device. torch creates one device and polling thread per group, and a rank has dozens."""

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
