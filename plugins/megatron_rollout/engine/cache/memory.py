"""Releasable GPU memory for the KV cache and the weights, so that a colocated trainer can use it in between."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch

from megatron_rollout.runtime.device import device, on_gpu, release_cached_memory


def _checked(result: tuple[Any, ...]) -> Any:
    """Unpack the (status, value) result of a CUDA driver call, and raise on an error."""
    from cuda.bindings import driver

    status, *values = result
    if status != driver.CUresult.CUDA_SUCCESS:
        if status == driver.CUresult.CUDA_ERROR_OUT_OF_MEMORY:
            raise torch.OutOfMemoryError("no device memory is left for the weights or the KV cache")
        _, text = driver.cuGetErrorString(status)
        raise RuntimeError(f"CUDA: {text.decode()}")
    return values[0] if values else None


class StaticMemory:
    """`size` bytes of GPU memory whose virtual address survives `release` and `restore`, so CUDA graphs stay valid.

    Allocation raises torch.OutOfMemoryError if the GPU is full.
    """

    def __init__(self, size: int, device: torch.device) -> None:
        from cuda.bindings import driver

        self._driver = driver
        self._handle: Any = None
        self._address = 0
        self.device = device
        torch.zeros(1, device=device)  # Create the CUDA context before calling the driver.
        where = driver.CUmemLocation()
        where.type = driver.CUmemLocationType.CU_MEM_LOCATION_TYPE_DEVICE
        where.id = device.index or 0
        self._properties = driver.CUmemAllocationProp()
        self._properties.type = driver.CUmemAllocationType.CU_MEM_ALLOCATION_TYPE_PINNED
        self._properties.location = where
        self._access = driver.CUmemAccessDesc()
        self._access.location = where
        self._access.flags = driver.CUmemAccess_flags.CU_MEM_ACCESS_FLAGS_PROT_READWRITE
        minimum = driver.CUmemAllocationGranularity_flags.CU_MEM_ALLOC_GRANULARITY_MINIMUM
        unit = _checked(driver.cuMemGetAllocationGranularity(self._properties, minimum))
        self.size = -(-size // unit) * unit
        self._address = int(_checked(driver.cuMemAddressReserve(self.size, 0, 0, 0)))
        self.restore()

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return {"shape": (self.size,), "typestr": "|u1", "data": (self._address, False), "version": 3}

    def tensor(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """Return the start of this memory as a tensor. It keeps this object alive, and must not be used while released."""
        count = math.prod(shape) * dtype.itemsize
        return torch.as_tensor(self, device=self.device)[:count].view(dtype).view(shape)

    def release(self) -> None:
        """Wait for pending GPU work, then free the physical memory. The call is idempotent."""
        if self._handle is None:
            return
        torch.cuda.synchronize(self.device)
        _checked(self._driver.cuMemUnmap(self._address, self.size))
        _checked(self._driver.cuMemRelease(self._handle))
        self._handle = None

    def restore(self) -> None:
        """Map new, uninitialized physical memory at the address. The call is idempotent."""
        if self._handle is not None:
            return
        handle = _checked(self._driver.cuMemCreate(self.size, self._properties, 0))
        try:
            _checked(self._driver.cuMemMap(self._address, self.size, 0, handle, 0))
            _checked(self._driver.cuMemSetAccess(self._address, self.size, [self._access], 1))
        except BaseException:
            self._driver.cuMemRelease(handle)
            raise
        self._handle = handle

    def __del__(self) -> None:
        if self._address and not torch._C._cuda_isInBadFork():
            try:
                self.release()
                self._driver.cuMemAddressFree(self._address, self.size)
            except (RuntimeError, TypeError, AttributeError):  # The interpreter or the CUDA context is shutting down.
                return


_ALIGNMENT = 256  # The CUDA allocator guarantees the same alignment in bytes.
_PIECE = 1 << 28  # Bytes per CPU buffer. torch rounds pinned allocations up to a power of two.


class WeightMemory:
    """Offload a model's weights to CPU memory and back. Views of them stay valid, but are unreadable while offloaded.

    Args:
        captured: Move the weights to `StaticMemory` for CUDA graphs. Do this before building the engine.
        loaded: Whether the parameters have values yet. If not, moving them needs no host memory.
        kept: Parameters that are offloaded even when the others are discarded.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        *,
        captured: bool = False,
        loaded: bool = True,
        kept: Iterable[torch.nn.Parameter] = (),
    ) -> None:
        kept = set(kept)
        parameters = sorted(model.parameters(), key=lambda p: p not in kept)  # The kept ones begin a shared storage.
        self._static = _moved(parameters, loaded) if captured and on_gpu() else None
        storages: dict[int, _Storage] = {}
        for parameter in parameters:
            memory = parameter.untyped_storage()
            storage = storages.setdefault(memory.data_ptr(), _Storage(memory, memory.nbytes()))
            if parameter in kept:
                end = parameter.storage_offset() * parameter.itemsize + parameter.nbytes
                storage.kept = storage.size if self._static is None else end
        self._storages = list(storages.values())
        self._host: list[list[torch.Tensor]] = []  # The offloaded pieces of each storage.

    @property
    def resident(self) -> bool:
        """Whether the weights are on the device."""
        return not self._host

    def release(self, *, discard: bool = False) -> int:
        """Offload or discard the weights unless they are already released, and return their size in bytes.

        Discarded weights take no host memory, and their values are undefined after `restore`.
        """
        if self.resident:
            for storage in self._storages:
                pieces = storage.pieces(storage.kept if discard else storage.size)
                self._host.append([_on_host(piece) for piece in pieces])
                if self._static is None:
                    storage.memory.resize_(0)
            if self._static is not None:
                self._static.release()
            release_cached_memory()
        return sum(storage.size for storage in self._storages)

    def restore(self) -> None:
        """Copy offloaded weights back to the device, and free the host copy. The call is idempotent."""
        if self.resident:
            return
        if self._static is not None:
            self._static.restore()
        self._copy_back()
        self._host = []
        free_pinned_memory()

    def _copy_back(self) -> None:
        for storage, host in zip(self._storages, self._host, strict=False):
            if self._static is None:
                storage.memory.resize_(storage.size)
            for piece, kept in zip(storage.pieces(sum(map(len, host))), host, strict=True):
                piece.copy_(kept)


@dataclass
class _Storage:
    """Device memory of `size` bytes, of which the first `kept` are never discarded."""

    memory: torch.UntypedStorage
    size: int
    kept: int = 0

    def pieces(self, size: int) -> tuple[torch.Tensor, ...]:
        whole = torch.empty(0, dtype=torch.uint8, device=self.memory.device).set_(self.memory)
        return whole[:size].split(_PIECE) if size else ()


def _moved(parameters: list[torch.nn.Parameter], loaded: bool) -> StaticMemory:
    starts, end = [], 0
    for parameter in parameters:
        starts.append(end)
        end += -(-parameter.nbytes // _ALIGNMENT) * _ALIGNMENT
        # The device may have no room for a second copy.
        parameter.data = parameter.data.cpu() if loaded else parameter.new_empty(1).expand(parameter.shape)
    release_cached_memory()
    static = StaticMemory(end, device())
    memory = static.tensor((end,), torch.uint8)
    for parameter, start in zip(parameters, starts, strict=True):
        view = memory[start : start + parameter.nbytes].view(parameter.dtype).view(parameter.shape)
        parameter.data = view.copy_(parameter.data) if loaded else view
    return static


def _on_host(piece: torch.Tensor) -> torch.Tensor:
    return torch.empty(len(piece), dtype=torch.uint8, pin_memory=on_gpu()).copy_(piece)


def free_pinned_memory() -> None:
    """Return unused pinned memory to the system. torch would keep it, but a colocated trainer needs it to offload."""
    if on_gpu():
        torch._C._host_emptyCache()
