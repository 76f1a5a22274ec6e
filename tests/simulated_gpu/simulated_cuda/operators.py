"""Run torch's operators on simulated CUDA tensors, with CUDA's rules for devices and for waits."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from simulated_cuda import collectives, devices, gpu
from simulated_cuda.gpu import Fault
from simulated_cuda.tensors import (
    block_of,
    copy,
    copy_between_gpus,
    is_pinned,
    map_tensors,
    on_device,
    on_host,
    pin,
    require_arrived,
    tensors_in,
    view_of,
)

aten = torch.ops.aten
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_VIEWS = {aten._unsafe_view, aten.squeeze_, aten.unsqueeze_, aten.t_, aten.detach_}
_EMPTY = {aten.empty, aten.empty_like, aten.empty_strided, aten.new_empty, aten.new_empty_strided}
_INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_PRODUCTS = {aten.mm, aten.bmm, aten.addmm, aten.baddbmm, aten.mv, aten.dot}


class Operators(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        packet = func.overloadpacket
        operator = _describe(func)
        if operator.is_view and not operator.is_composite:
            return func(*args, **kwargs)
        if packet is aten.is_pinned:
            return is_pinned(args[0])
        if packet is aten._pin_memory:
            return pin(args[0].clone())
        tensors = tensors_in((*args, *kwargs.values()))
        from_cuda = any(tensor.is_cuda for tensor in tensors)
        to_cuda = from_cuda if kwargs.get("device") is None else kwargs["device"].type == "cuda"
        if operator.is_composite and (from_cuda or to_cuda or packet in (aten.to, aten.pin_memory)):
            with self:
                return func._op_dk(_COMPOSITE, *args, **kwargs)
        if operator.is_view:
            return func(*args, **kwargs)
        if func.namespace == "c10d" and tensors:
            return collectives.run(func, args, kwargs, tensors)
        if not (from_cuda or to_cuda):
            return _run_on_host(func, args, kwargs, tensors)
        if packet is aten.copy_ and args[0].is_cuda != args[1].is_cuda:
            return copy(*args, **kwargs)
        if packet is aten.copy_ and args[0].device != args[1].device:
            return copy_between_gpus(*args[:2])
        source = next((tensor.device.index for tensor in tensors if tensor.is_cuda), None)
        index = devices.index_of(kwargs["device"]) if to_cuda and kwargs.get("device") is not None else source
        if packet is aten._to_copy and (not to_cuda or index != source):
            return _move(args[0], index if to_cuda else None, kwargs.get("dtype"), kwargs.get("non_blocking", False))
        if func in (aten.set_.source_Storage, aten.set_.source_Storage_storage_offset):
            return _set_storage(*args)
        return _run_on_device(func, operator, args, kwargs, tensors, index)


def _run_on_host(func, args, kwargs, tensors):
    for tensor in tensors:
        require_arrived(tensor)
    if kwargs.get("pin_memory"):
        return pin(func(*args, **kwargs | {"pin_memory": False}))
    return func(*args, **kwargs)


def _move(source, index, dtype, non_blocking):
    """Return a copy on GPU `index`, or with None on the host."""
    if not source.is_cuda:
        return copy(on_device(torch.empty_like(source, dtype=dtype), index), source, non_blocking)
    target = torch.empty_like(on_host(source), dtype=dtype)
    if index is not None:
        return copy_between_gpus(on_device(target, index), source)
    return copy(pin(target) if non_blocking else target, source, non_blocking)


def _set_storage(tensor, storage, offset=0, shape=None, stride=None):
    if storage.device != tensor.device:
        raise Fault(f"a tensor on {tensor.device} cannot be set to a storage on {storage.device}")
    shape = (storage.nbytes() // tensor.itemsize,) if shape is None else shape
    stride = stride or torch.empty(shape, device="meta").stride()
    tensor.data = view_of(storage, tensor.dtype, shape, stride, offset)
    return tensor


def _run_on_device(func, operator, args, kwargs, tensors, index):
    targets = tensors_in(args[i] if i < len(args) else kwargs.get(name) for i, name in operator.written)
    read = [block_of(tensor) for tensor in tensors if tensor.is_cuda]
    if 0 < len(read) < len(tensors):
        _check_devices(func, args, tensors, targets)
    if kwargs.get("device") is not None and not targets:  # Such as `zeros_like`, which reads only the shape.
        read = [block for block in read if block.device == index]
    stream = gpu.current_stream(index)
    place = functools.partial(on_device, index=index)
    waits = _waits(func, operator, args, kwargs)
    if waits:
        gpu.wait_for(stream.clock, operator.name, implicit=True)
    # A scalar on the host is passed by value.
    views, options = map_tensors(lambda x: on_host(x) if x.is_cuda else x.clone(), (args, kwargs))
    if "device" in options:
        options["device"] = torch.device("cpu")

    def compute():
        return operator.compute(*views, **options)

    if targets:
        gpu.submit(operator.name, compute, read, [block_of(target) for target in targets], index)
        outs = tensors_in(options.get(name) for _, name in operator.written)
        for target, view in zip(targets, outs, strict=False):
            if view.shape != target.shape:  # An `out` argument was resized.
                target.data = place(view.clone())
        return _returned(targets[: len(func._schema.returns)])
    if gpu.thread.graph or (gpu.DRY and not waits):
        return _postpone(operator, compute, _shapes_only(operator, views, options), read, index)
    results = []
    gpu.submit(operator.name, lambda: results.append(compute()), read, [], index)
    if waits:
        gpu.wait_for(stream.clock, operator.name)
    result = compute() if gpu.DRY else results.pop()
    if kwargs.get("device") is not None and kwargs["device"].type != "cuda":
        return map_tensors(torch.clone, result)
    result = map_tensors(place, result)
    for tensor in tensors_in([result]):
        block = block_of(tensor)
        block.written[stream] = block.used[stream] = stream.clock[stream]
    return result


def _returned(tensors):
    return tuple(tensors) if len(tensors) > 1 else next(iter(tensors), None)


def _check_devices(func, args, tensors, targets):
    """Beside CUDA tensors, only indices and scalars that are read may be on the host."""
    indices = tensors_in(args[1]) if func.overloadpacket in _INDEXING and args[0].is_cuda else []
    for tensor in tensors:
        if tensor.is_cuda or any(tensor is index for index in indices):
            continue
        if tensor.ndim or any(tensor is target for target in targets):
            raise Fault(f"{func}: expected all tensors to be on the same device, but found cuda and cpu")


def _waits(func, operator, args, kwargs):
    """Return whether the host has to wait for the GPU in this operator."""
    packet = func.overloadpacket
    if packet in _INDEXING:
        indices = tensors_in(args[1])
        masks = [index for index in indices if index.dtype in (torch.bool, torch.uint8)]
        writes_scalar = packet is not aten.index and not args[2].is_cuda
        if writes_scalar and len(masks) == len(indices) == 1:  # This becomes `masked_fill`.
            return False
        return bool(masks) or writes_scalar or not all(index.is_cuda for index in indices)
    if packet is aten.repeat_interleave:
        return kwargs.get("output_size") is None
    if packet is aten._grouped_mm:  # Other types and GPUs loop over the groups on the host.
        return args[0].dtype != torch.bfloat16 or gpu.CAPABILITY < 90
    return operator.depends_on_data


def _postpone(operator, compute, places, read, index):
    """Return the CPU tensors `places` as CUDA tensors, into which each replay of the graph computes."""
    result = map_tensors(functools.partial(on_device, index=index), places)

    def work():
        for place, value in zip(tensors_in([places]), tensors_in([compute()]), strict=True):
            place.copy_(value)

    gpu.submit(operator.name, work, read, [block_of(tensor) for tensor in tensors_in([result])], index)
    return result


def _shapes_only(operator, args, kwargs):
    """Return CPU tensors of the shapes of a result."""
    if not gpu.DRY and all(tensor.numel() < 1 << 14 for tensor in tensors_in((*args, *kwargs.values()))):
        try:
            return operator.compute(*args, **kwargs)  # On small tensors, this is faster than the meta device.
        except (IndexError, RuntimeError):  # The inputs have not been computed.
            pass

    def like(tensor, device):
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)

    args, kwargs = map_tensors(functools.partial(like, device="meta"), (args, kwargs))
    if "device" in kwargs:
        kwargs["device"] = "meta"
    kwargs.pop("generator", None)
    return map_tensors(functools.partial(like, device="cpu"), operator.compute(*args, **kwargs))


class _Operator(NamedTuple):
    name: str
    compute: Callable  # On CPU tensors.
    is_view: bool
    is_composite: bool  # Whether it is built from other operators on CUDA.
    depends_on_data: bool
    written: list[tuple[int, str]]  # The positions and names of the arguments that it writes.


@functools.cache
def _describe(func):
    packet = func.overloadpacket
    if packet in _PRODUCTS:
        compute = functools.partial(_product, packet)
    elif packet in _EMPTY:
        compute = functools.partial(_empty, func)
    elif packet is aten._fused_rms_norm_backward:  # The CPU lacks it.
        compute = torch._decomp.decomposition_table[func]
    else:
        compute = {aten._scaled_mm: _scaled_product, aten.index_put_: _index_put, aten.zeros: _zeros}.get(packet, func)
    has_kernel = functools.partial(torch._C._dispatch_has_kernel_for_dispatch_key, func.name())
    arguments = enumerate(func._schema.arguments)
    return _Operator(
        name=str(func),
        compute=compute,
        is_view=func.is_view or packet in _VIEWS,
        is_composite=has_kernel(_COMPOSITE) and not has_kernel("CUDA"),
        depends_on_data=torch.Tag.dynamic_output_shape in func.tags or torch.Tag.data_dependent_output in func.tags,
        written=[(i, one.name) for i, one in arguments if one.alias_info and one.alias_info.is_write],
    )


def _product(packet, *args, out=None, out_dtype=None, **options):
    """Multiply in float32, as tensor cores accumulate. A CPU is also much faster that way."""
    tensors = [x for x in args if isinstance(x, Tensor)]
    if len({x.dtype for x in tensors}) > 1 or not tensors[0].is_floating_point():
        raise Fault(f"CUDA has no {packet} of {[x.dtype for x in tensors]}")
    dtype = out_dtype or next((x for x in args if isinstance(x, torch.dtype)), tensors[0].dtype)
    result = packet(*(x if x.dtype == torch.float64 else x.float() for x in tensors), **options).to(dtype)
    return result if out is None else out.resize_(result.shape).copy_(result)


def _scaled_product(x, w, x_scale, w_scale, bias=None, scale_result=None, out_dtype=None, use_fast_accum=False):
    """Multiply FP8 matrices with scales for groups of 1 x 128 and for blocks of 128 x 128."""
    x_scale = x_scale.repeat_interleave(128, 1)
    w_scale = w_scale.repeat_interleave(128, 0).repeat_interleave(128, 1)
    return ((x.float() * x_scale) @ (w.float() * w_scale)).to(out_dtype)


def _empty(func, *args, **kwargs):
    out = func(*args, **kwargs)
    if not out.is_meta:
        storage = out.untyped_storage()
        gpu.poison(storage.data_ptr(), storage.nbytes(), out.is_floating_point() or out.dtype == torch.uint8)
    return out


def _zeros(size, **options):
    """Let a large tensor take memory only where it is used."""
    out = aten.empty(size, **options)
    if out.is_meta or out.nbytes < 1 << 30:
        return out.zero_()
    return torch.from_numpy(np.zeros(out.nbytes, np.uint8)).view(out.dtype).view(size)


def _index_put(target, indices, values, *rest, **options):
    """CUDA does not say which of several writes to one place wins. A CPU keeps the last, so keep the first here."""
    if all(index is not None and index.ndim == 1 and index.dtype != torch.bool for index in indices):
        indices = [index.flip(0) for index in indices]
        if values.ndim == target.ndim - len(indices) + 1:
            values = values.view(torch.uint8).flip(0).view(values.dtype) if values.itemsize == 1 else values.flip(0)
    return aten.index_put_(target, indices, values, *rest, **options)
