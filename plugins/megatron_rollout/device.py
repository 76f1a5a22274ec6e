"""The one place that knows whether this process computes on a GPU or on the CPU.

Everything else asks here (or is inside `engine/`), so that one code path serves both. megatron-core does not: it asks
`torch.cuda` for the current device, streams, events and random states, and passes "cuda" as a literal device. In a process
without CUDA `setup_process` gives each of these its CPU meaning, so that megatron-core runs there unchanged.
"""

from __future__ import annotations

import contextlib
import ctypes
import os

import torch

from megatron_rollout.patches.cpu_runtime import install_cpu_runtime


def on_gpu() -> bool:
    return torch.cuda.is_available()


def gpu_count() -> int:
    """GPUs that this process sees."""
    return torch.cuda.device_count() if on_gpu() else 0


def runs_triton() -> bool:
    """Whether Triton's kernels run here: on a GPU, or in its interpreter on the CPU (tests)."""
    return on_gpu() or os.environ.get("TRITON_INTERPRET") == "1"


def device() -> torch.device:
    """The device this process computes on: its current CUDA device, else the CPU."""
    if on_gpu():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def synchronize() -> None:
    """Wait for everything that this process has asked of its GPU."""
    if on_gpu():
        torch.cuda.synchronize()


def enter_thread(of: torch.device) -> None:
    """Make `of` the device of the calling thread. CUDA's current device and stream belong to a thread.

    The thread gets a stream of its own: megatron-core captures CUDA graphs on whatever stream is current, which must
    not be the default one.
    """
    if of.type == "cuda":
        torch.cuda.set_device(of)
        torch.cuda.set_stream(torch.cuda.Stream(of))


def collective_backend() -> str:
    """Backend of a cell's own world. CUDA tensors go over NCCL, control messages over gloo."""
    return "cpu:gloo,cuda:nccl" if on_gpu() else "gloo"


def total_memory() -> int:
    """Bytes of this process' first GPU."""
    return int(torch.cuda.get_device_properties(0).total_memory)


def nccl_version() -> int | None:
    """Of the library that torch has loaded, which need not be the one that it was built with: 22809 is 2.28.9."""
    version = ctypes.c_int()
    with contextlib.suppress(OSError):  # a torch without it
        ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD).ncclGetVersion(ctypes.byref(version))
    return version.value or None


def release_cached_memory() -> None:
    torch.cuda.empty_cache()  # nothing without a GPU


def setup_process(*, threads: int = 1, local_rank: int = 0, deterministic: bool = False) -> None:
    """Prepare a process that will run a Megatron model. Call before megatron-core builds anything.

    threads: torch threads on the CPU. deterministic: only repeatable kernels; on CUDA also the workspace setting
    that cuBLAS needs for it.
    """
    torch.set_num_threads(threads)
    if deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True, warn_only=not on_gpu())
    if on_gpu():
        torch.cuda.set_device(local_rank)
    else:
        install_cpu_runtime()
