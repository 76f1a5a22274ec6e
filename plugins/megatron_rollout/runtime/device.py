"""Device helpers that let the same code run on a GPU and on the CPU.

megatron-core assumes CUDA. In a process without it, `setup_process` installs `patches.cpu_runtime`.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import os

import torch

from megatron_rollout.patches.cpu_runtime import install_cpu_runtime

#: torch's names for its NCCL backends before and since 2.15. They cannot connect to each other.
FORMER_NCCL, NEW_NCCL = "nccl-legacy", "nccl2"


def on_gpu() -> bool:
    return torch.cuda.is_available()


def gpu_count() -> int:
    return torch.cuda.device_count() if on_gpu() else 0


def runs_triton() -> bool:
    """Return whether Triton kernels can run, either on a GPU or in Triton's CPU interpreter."""
    return on_gpu() or os.environ.get("TRITON_INTERPRET") == "1"


def device() -> torch.device:
    if on_gpu():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def synchronize() -> None:
    """Wait for all queued GPU work of this process."""
    if on_gpu():
        torch.cuda.synchronize()


def to_device(tensor: torch.Tensor, target: torch.device) -> torch.Tensor:
    """Upload a host tensor without waiting for the work that is queued on the GPU."""
    return tensor.pin_memory().to(target, non_blocking=True) if target.type == "cuda" else tensor


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Start copying a tensor to pinned host memory. The result is valid once the current stream has finished the copy."""
    return tensor.to("cpu", non_blocking=True)


def enter_thread(of: torch.device) -> None:
    """Make `of` the current device of the calling thread, and give the thread its own CUDA stream.

    megatron-core captures CUDA graphs on the current stream, which must not be the default stream.
    """
    if of.type == "cuda":
        torch.cuda.set_device(of)
        torch.cuda.set_stream(torch.cuda.Stream(of))


def collective_backend() -> str:
    """Return the `torch.distributed` backend of a cell: NCCL for CUDA tensors and gloo for control messages."""
    return "cpu:gloo,cuda:nccl" if on_gpu() else "gloo"


def total_memory() -> int:
    """Return the memory of the first visible GPU in bytes."""
    return int(torch.cuda.get_device_properties(0).total_memory)


def nccl_version() -> int | None:
    """Return the version of the loaded NCCL library (22809 is 2.28.9), which may differ from torch's build version."""
    version = ctypes.c_int()
    with contextlib.suppress(OSError):  # This torch build has no NCCL.
        ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD).ncclGetVersion(ctypes.byref(version))
    return version.value or None


def nccl_backend() -> str:
    """Return which of torch's two NCCL backends, `FORMER_NCCL` or `NEW_NCCL`, the name "nccl" selects in this process."""
    torch.distributed.BackendConfig("nccl")  # Newer releases register a backend on its first use.
    plugin = torch.distributed.Backend._plugins.get("NCCL")
    return NEW_NCCL if plugin and NEW_NCCL in plugin.creator_fn.__name__ else FORMER_NCCL


def release_cached_memory() -> None:
    """Return the unused memory of torch's CUDA allocator to the driver."""
    torch.cuda.empty_cache()  # A no-op without a GPU.


def gpu_contexts() -> list[int]:
    """Return the GPUs on which this process has a CUDA context, which takes several hundred MB. This call creates none."""
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


def holds_gpu_memory() -> bool:
    """Return whether this process has a CUDA context."""
    return bool(gpu_contexts())


def preload(*modules: str) -> None:
    """Import modules that use megatron-core before `setup_process` has selected a GPU."""
    if not on_gpu():
        install_cpu_runtime()
    for module in modules:
        importlib.import_module(module)


def setup_process(*, threads: int = 1, local_rank: int = 0, deterministic: bool = False) -> None:
    """Prepare this process to run a Megatron model. Call it before megatron-core builds anything.

    Args:
        local_rank: Index of the GPU to use.
        deterministic: Allow only deterministic kernels, and configure cuBLAS accordingly.
    """
    torch.set_num_threads(threads)
    if deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True, warn_only=not on_gpu())
    if on_gpu():
        torch.cuda.set_device(local_rank)
    else:
        install_cpu_runtime()
