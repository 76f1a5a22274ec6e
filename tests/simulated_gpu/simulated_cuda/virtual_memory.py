"""The driver calls with which the KV cache and the weights keep their addresses during sleep.

A region takes memory only where it is used, so a KV cache can have its real size.
"""

import ctypes
import mmap

import torch
from cuda.bindings import driver

from simulated_cuda import devices, gpu
from simulated_cuda.tensors import block_of, on_device

_SUCCESS = driver.CUresult.CUDA_SUCCESS
_MAP_NORESERVE = 0x4000
_POISONED_BYTES = 1 << 26  # This much of a new mapping holds NaN.
_regions = {}  # By address.


class _Region(gpu.Block):
    def __init__(self, size):
        self.pages = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)
        host = torch.frombuffer(self.pages, dtype=torch.uint8).untyped_storage()
        super().__init__(host, devices.current(), from_allocator=False)  # Its mapping decides its GPU.

    def zero(self, size):
        whole = size // mmap.PAGESIZE * mmap.PAGESIZE
        self.pages.madvise(mmap.MADV_DONTNEED, 0, whole)
        ctypes.memset(self.host.data_ptr() + whole, 0, size - whole)


def install():
    vars(driver).update(
        cuMemGetAllocationGranularity=lambda *_: (_SUCCESS, 2 << 20),
        cuMemCreate=lambda size, properties, flags: (_SUCCESS, devices.touch(properties.location.id)),  # As the handle.
        cuMemSetAccess=_set_access,
        cuMemRelease=lambda *_: (_SUCCESS,),
        cuMemAddressReserve=_reserve,
        cuMemAddressFree=_free,
        cuMemMap=_map,
        cuMemUnmap=_unmap,
    )
    as_tensor = torch.as_tensor
    zero = torch.Tensor.zero_

    def as_tensor_or_region(data, *args, **options):
        if isinstance(data, torch.Tensor) or not hasattr(data, "__cuda_array_interface__"):
            return as_tensor(data, *args, **options)
        region = _regions[data.__cuda_array_interface__["data"][0]]
        with torch._C._DisableTorchDispatch():
            tensor = on_device(torch.empty(0, dtype=torch.uint8, device="cpu").set_(region.host), region.device, region)
        tensor.untyped_storage().owner = data
        return as_tensor(tensor, *args, **options)

    def zero_lazily(tensor):
        if not (tensor.is_cuda and tensor.data_ptr() in _regions and tensor.is_contiguous()):
            return zero(tensor)
        region = block_of(tensor)
        size = tensor.nbytes
        gpu.submit("zero_", lambda: region.zero(size), [], [region], region.device)
        return tensor

    torch.as_tensor = as_tensor_or_region
    torch.Tensor.zero_ = zero_lazily


def _reserve(size, *_):
    region = _Region(size)
    _regions[region.host.data_ptr()] = region
    return _SUCCESS, region.host.data_ptr()


def _free(address, size):
    del _regions[address]
    return (_SUCCESS,)


def _set_access(address, size, accesses, count):
    if _regions[address].device not in [access.location.id for access in accesses]:
        raise gpu.Fault(f"memory of cuda:{_regions[address].device} is not made accessible to that GPU")
    return (_SUCCESS,)


def _map(address, size, offset, handle, flags):
    _regions[address].mapped = True
    _regions[address].device = handle
    gpu.memory[handle]["mapped"] += size
    gpu.poison(address, min(size, _POISONED_BYTES))
    return (_SUCCESS,)


def _unmap(address, size):
    region = _regions[address]
    if region.in_use():
        raise gpu.Fault("memory is unmapped while the GPU may still use it")
    region.mapped = False
    region.zero(size)
    gpu.memory[region.device]["mapped"] -= size
    return (_SUCCESS,)
