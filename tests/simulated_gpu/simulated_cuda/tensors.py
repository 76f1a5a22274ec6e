"""CUDA tensors whose memory is on the CPU, pinned memory, and the copies between the two."""

import ctypes
import weakref

import torch
from torch import Tensor

from simulated_cuda import devices, gpu
from simulated_cuda.gpu import Fault

_CPU = torch.device("cpu")


def block_of(tensor):
    return tensor.untyped_storage().block


def view_of(storage, dtype, shape, stride, offset):
    layout = dict(size=shape, stride=stride, dtype=dtype, storage_offset=offset, device=storage.device)
    return torch._C._construct_CUDA_Tensor_From_Storage_And_Metadata(layout, storage)


def on_device(tensor, index, block=None):
    """Return a tensor on GPU `index` that takes over the memory of a new CPU tensor."""
    host = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), torch.device("cuda", index), host.nbytes())
    storage.block = block or gpu.Block(host, index)
    return view_of(storage, tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset())


def on_host(tensor):
    """Return a CPU view of a CUDA tensor. It does not keep the allocation alive."""
    view = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    return view.set_(block_of(tensor).host, tensor.storage_offset(), tensor.shape, tensor.stride())


def resize(storage, size):
    """Free the memory of a CUDA storage, or allocate it again. As on a GPU, graphs do not follow."""
    host = storage.block.host
    if size not in (0, host.nbytes()):
        raise NotImplementedError(f"the simulated GPU resizes this storage only to 0 or {host.nbytes()} bytes")
    if size != storage.nbytes():
        storage.block = gpu.Block(host, storage.block.device, from_allocator=size > 0)
        storage.block.poison()
        storage.nbytes = storage.size = lambda: size
    return storage


def span(tensor):
    """Return the number of bytes from a tensor's first element to the end of its last."""
    if tensor.is_contiguous():
        return tensor.nbytes
    return (
        1 + sum((n - 1) * stride for n, stride in zip(tensor.shape, tensor.stride(), strict=True))
    ) * tensor.itemsize


def map_tensors(function, value):
    """Apply `function` to the tensors in nested lists, tuples and dicts."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, (list, tuple)):
        items = [map_tensors(function, item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, dict):
        return {key: map_tensors(function, item) for key, item in value.items()}
    return value


def tensors_in(values):
    """Return the tensors in nested lists and tuples."""
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, (list, tuple)):
            found += tensors_in(value)
    return found


def pin(tensor):
    storage = tensor.untyped_storage()
    if not devices.touched:  # torch allocates pinned memory in any context that exists.
        devices.touch()
    storage.pinned = True
    gpu.counts["pinned"] += storage.nbytes()
    weakref.finalize(storage, gpu.counts.subtract, pinned=storage.nbytes())
    return tensor


def is_pinned(tensor):
    return not tensor.is_cuda and hasattr(tensor.untyped_storage(), "pinned")


def require_arrived(tensor):
    if gpu.counts["downloads"] and getattr(tensor.untyped_storage(), "arriving", 0):
        raise Fault("the host uses the target of a non-blocking copy before it has waited for it")


def copy(target, source, non_blocking=False):
    """Copy between the host and the device. A pinned buffer belongs to the GPU until the host has waited for it."""
    upload = target.is_cuda
    host, device = (source, target) if upload else (target, source)
    if not host.numel():
        return target
    index = device.device.index
    clock = gpu.current_stream(index).clock
    asynchronous = non_blocking and is_pinned(host)
    staged = non_blocking and upload and not gpu.thread.graph  # The driver takes a copy of pageable memory at once.
    if not (asynchronous or staged):
        gpu.wait_for(clock, "a copy between the host and the device", implicit=True)
    view = on_host(device)
    blocks = [block_of(device)]
    in_background = asynchronous and not gpu.thread.graph
    if upload:
        require_arrived(host)
        gpu.submit("an upload", lambda: view.copy_(host), [], blocks, index)
        if in_background:
            _forbid_changes(host, index)
    elif in_background:
        _download_later(host, view, blocks, index)
    else:
        gpu.submit("a download", lambda: host.copy_(view), blocks, [], index)
    if not non_blocking:
        gpu.wait_for(clock, "a copy")
    return target


def copy_between_gpus(target, source):
    """Copy on the source's current stream. It and the target's wait for each other."""
    ours, theirs = (gpu.current_stream(tensor.device) for tensor in (source, target))
    ours.wait_stream(theirs)
    into, values = on_host(target), on_host(source)
    blocks = [block_of(source)], [block_of(target)]
    gpu.submit("a copy between GPUs", lambda: into.copy_(values), *blocks, ours.device_index, peer=theirs.device_index)
    theirs.wait_stream(ours)
    return target


def _forbid_changes(host, index):
    before = ctypes.string_at(host.data_ptr(), span(host))
    where = gpu.caller()

    def check():
        if ctypes.string_at(host.data_ptr(), span(host)) != before:
            raise Fault(f"the host changed a pinned buffer while its upload at {where} may have been queued")

    gpu.when_finished(check, index)


def _download_later(host, view, blocks, index):
    storage = host.untyped_storage()
    values = []
    gpu.submit("a download", lambda: values.append(view.clone()), blocks, [], index)
    storage.arriving = getattr(storage, "arriving", 0) + 1
    gpu.counts["downloads"] += 1
    if host.is_contiguous():  # This is what a NumPy view sees in the meantime.
        gpu.poison(host.data_ptr(), host.nbytes, host.is_floating_point())

    def arrive():
        storage.arriving -= 1
        gpu.counts["downloads"] -= 1
        with torch._C._DisableTorchDispatch(), torch.inference_mode():
            if gpu.DRY:
                host.zero_()
            else:
                host.copy_(values[0])

    gpu.when_finished(arrive, index)
