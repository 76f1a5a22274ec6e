"""Releasable GPU memory for the KV cache and the weights, so that a colocated trainer can use it in between."""

from __future__ import annotations

import math
from typing import Any

import torch

from megatron_rollout.device import device, on_gpu, release_cached_memory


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
        """Return a view of the first bytes. It keeps this object alive, and must not be used while released."""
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
        model: The model whose parameters are managed.
        captured: Move the weights to `StaticMemory` for CUDA graphs. Do this before building the engine.
    """

    def __init__(self, model: torch.nn.Module, *, captured: bool = False) -> None:
        self._static = _moved(list(model.parameters())) if captured and on_gpu() else None
        storages = {p.untyped_storage().data_ptr(): p.untyped_storage() for p in model.parameters()}
        self._storages = list(storages.values())
        self._host: list[list[torch.Tensor]] = []  # The offloaded pieces of each storage.

    @property
    def resident(self) -> bool:
        """Whether the weights are on the device."""
        return not self._host

    def release(self, *, discard: bool = False) -> int:
        """Offload or discard the weights unless they are already released, and return their size in bytes."""
        if self.resident:
            keep = _zeros_for if discard else _on_host
            for storage in self._storages:
                self._host.append([keep(piece) for piece in _pieces(storage)])
                if self._static is None:
                    storage.resize_(0)
            if self._static is not None:
                self._static.release()
            release_cached_memory()
        return sum(len(piece) for host in self._host for piece in host)

    def restore(self) -> None:
        """Copy offloaded weights back to the device. The call is idempotent."""
        if self._static is not None:
            self._static.restore()
        for storage, host in zip(self._storages, self._host, strict=False):
            if self._static is None:
                storage.resize_(sum(map(len, host)))
            for piece, kept in zip(_pieces(storage), host, strict=True):
                piece.copy_(kept)
        self._host = []


def _moved(parameters: list[torch.nn.Parameter]) -> StaticMemory:
    starts, end = [], 0
    for parameter in parameters:
        starts.append(end)
        end += -(-parameter.nbytes // _ALIGNMENT) * _ALIGNMENT
        parameter.data = parameter.data.cpu()  # The device may have no room for a second copy.
    release_cached_memory()
    static = StaticMemory(end, device())
    memory = static.tensor((end,), torch.uint8)
    for parameter, start in zip(parameters, starts, strict=True):
        place = memory[start : start + parameter.nbytes].view(parameter.dtype).view(parameter.shape)
        parameter.data = place.copy_(parameter.data)
    return static


def _on_host(piece: torch.Tensor) -> torch.Tensor:
    return torch.empty(len(piece), dtype=torch.uint8, pin_memory=on_gpu()).copy_(piece)


def _zeros_for(piece: torch.Tensor) -> torch.Tensor:
    """Return a view of a single zero, which takes no memory."""
    return piece.new_zeros(1, device="cpu").expand(len(piece))


def _pieces(storage: torch.UntypedStorage) -> tuple[torch.Tensor, ...]:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).split(_PIECE)
