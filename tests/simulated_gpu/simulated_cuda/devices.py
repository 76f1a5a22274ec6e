"""The eight GPUs of the node: which ones a process sees, which one is current, and which ones it has touched.

A GPU's number is its place in the node, and its index is its place in CUDA_VISIBLE_DEVICES.
"""

import json
import os
import sys
import threading
from pathlib import Path

import torch

COUNT = 8
#: The numbers of the GPUs on which this process has a context, each with the line that created it.
touched: dict[int, str] = {}
_fixed: list[list[int]] = []  # The visible GPUs, once the driver has read them.


class Fault(RuntimeError):
    """This would raise, hang or give undefined results on a GPU."""


class _ThreadState(threading.local):
    index = 0  # A thread does not inherit its device.


_thread = _ThreadState()
os.register_at_fork(after_in_child=lambda: (touched.clear(), _fixed.clear()))


def caller():
    """Return the innermost line that is neither in torch, nor in Triton, nor in this package."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("torch", "triton", __package__):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def uuid(number):
    return f"simulated-{number}"


def _listed():
    """Read CUDA_VISIBLE_DEVICES as the driver does, up to its first invalid entry."""
    numbers = {name: number for number in range(COUNT) for name in (str(number), f"GPU-{uuid(number)}")}
    found = []
    for entry in os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(COUNT)))).split(","):
        if entry.strip() not in numbers:
            break
        found.append(numbers[entry.strip()])
    return found if len(set(found)) == len(found) else []


def visible():
    """Return the numbers of the visible GPUs. Later changes of CUDA_VISIBLE_DEVICES have no effect."""
    if not _fixed:
        _fixed.append(_listed())
    return _fixed[0]


def count():
    """Count the visible GPUs without initializing the driver, as torch does."""
    return len(_fixed[0] if _fixed else _listed())


def current():
    return _thread.index


def index_of(device=None):
    """Return the index that one of torch's ways to name a GPU stands for."""
    if isinstance(device, (str, torch.device)):
        device = torch.device(device).index
    return _thread.index if device is None else device


def number_of(device=None):
    index = index_of(device)
    if not 0 <= index < len(visible()):
        raise Fault(f"invalid device ordinal: cuda:{index} is not among the {len(visible())} visible GPUs")
    return visible()[index]


def touch(device=None):
    """Create this process's context on a GPU, which takes memory there until the process ends. Return its index."""
    number = number_of(device)
    if number not in touched:
        touched[number] = caller()
        if directory := os.environ.get("SIMULATED_CUDA_REPORT"):
            with Path(directory, f"{os.getpid()}.jsonl").open("a") as report:
                print(json.dumps({"gpu": number, "where": touched[number]}), file=report)
    return index_of(device)


def select(index):
    """Make a GPU the current one of this thread, without creating a context."""
    _thread.index = index
    torch._C._accelerator_setDeviceIndex(index)  # torch's C++ code reads "cuda" as this one.


def set_device(device):
    if index_of(device) >= 0:
        select(touch(device))


class Device:
    """Stands in for `torch.cuda.device`."""

    def __init__(self, device):
        self.idx = index_of(device)

    def __enter__(self):
        self._before = current()
        set_device(self.idx)

    def __exit__(self, *error):
        select(self._before)


def identity(index):
    """Return the name by which NCCL tells this GPU from those of a group's other ranks."""
    return f"GPU {number_of(index)}" + f" of process {os.getpid()}" * (os.environ.get("SIMULATED_CUDA_SHARED") == "1")


def require_distinct(identities):
    if len(set(identities)) < len(identities):
        raise Fault(f"NCCL rejects two ranks of a group on one GPU, and its ranks are on {', '.join(identities)}")
