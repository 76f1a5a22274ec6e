"""Run torch's operators on CUDA tensors whose memory is on the CPU, with CUDA's rules for devices, copies and waits."""

from __future__ import annotations

import ctypes
import functools
import weakref

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from simulated_cuda import gpu
from simulated_cuda.gpu import DEVICE, Block, Fault, block_of

aten, C = torch.ops.aten, torch._C
_COMPOSITE = C.DispatchKey.CompositeImplicitAutograd
_EMPTY = {aten.empty, aten.empty_like, aten.empty_strided, aten.new_empty, aten.new_empty_strided}
_INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_PRODUCTS = {aten.mm, aten.bmm, aten.addmm, aten.baddbmm, aten.mv, aten.dot}
_NOT_IN_NCCL = {torch.int16, torch.uint16, torch.uint32, torch.uint64}
#: The names of the groups without gloo, and the communicators that exist: (group, whether for sends).
nccl_only: set[str] = set()
_connected: set[tuple[str, bool]] = set()


def view_of(storage: torch.UntypedStorage, dtype: torch.dtype, shape, stride, offset: int) -> Tensor:
    layout = dict(size=shape, stride=stride, dtype=dtype, storage_offset=offset, device=DEVICE)
    return C._construct_CUDA_Tensor_From_Storage_And_Metadata(layout, storage)


def on_device(tensor: Tensor, block: Block | None = None) -> Tensor:
    """Return a CUDA tensor that takes over the memory of a new CPU tensor."""
    host = tensor.untyped_storage()
    storage = C._construct_storage_from_data_pointer(host.data_ptr(), DEVICE, host.nbytes())
    storage.block = block or Block(host)
    return view_of(storage, tensor.dtype, tensor.shape, tensor.stride(), tensor.storage_offset())


def on_host(tensor: Tensor) -> Tensor:
    """Return a CPU view of a CUDA tensor. It does not keep the allocation alive."""
    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return view.set_(block_of(tensor).host, tensor.storage_offset(), tensor.shape, tensor.stride())


def pin(tensor: Tensor) -> Tensor:
    storage = tensor.untyped_storage()
    storage.pinned, size = True, storage.nbytes()
    gpu.memory["pinned"] += size
    weakref.finalize(storage, gpu.memory.subtract, pinned=size)
    return tensor


def is_pinned(tensor: Tensor) -> bool:
    return not tensor.is_cuda and hasattr(tensor.untyped_storage(), "pinned")


def require_arrived(tensor: Tensor) -> None:
    if gpu.counts["downloads"] and getattr(tensor.untyped_storage(), "arriving", 0):
        raise Fault("the host uses the target of a non-blocking copy before it has waited for it")


def _map(function, x):
    if isinstance(x, Tensor):
        return function(x)
    if isinstance(x, (list, tuple)):
        return type(x)([_map(function, item) for item in x]) if type(x) in (list, tuple) else _map(function, tuple(x))
    return {key: _map(function, item) for key, item in x.items()} if isinstance(x, dict) else x


def _tensors(x) -> list[Tensor]:
    _map((found := []).append, x)
    return found


def _bytes(tensor: Tensor) -> bytes:
    span = sum((n - 1) * stride for n, stride in zip(tensor.shape, tensor.stride(), strict=True)) + 1
    return ctypes.string_at(tensor.data_ptr(), span * tensor.itemsize * bool(tensor.numel()))


def _copy(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """Copy between the host and the device. A pinned buffer belongs to the GPU until the host has waited for it."""
    upload, stream = target.is_cuda, gpu.current_stream()
    host, device = (source, target) if upload else (target, source)
    view, blocks = on_host(device), [block_of(device)]
    asynchronous = non_blocking and is_pinned(host)
    if not host.numel():
        return target
    if not asynchronous and (gpu.thread.graph or not (non_blocking and upload)):
        gpu.wait_for(stream.clock, "a copy between the host and the device", implicit=True)
    if upload:
        require_arrived(host)
        gpu.submit("an upload", lambda: view.copy_(host), [], blocks)
        if asynchronous and not gpu.thread.graph:
            before, where = _bytes(host), gpu.caller()

            def check() -> None:
                if _bytes(host) != before:
                    raise Fault(f"the host changed a pinned buffer while its upload at {where} may have been queued")

            gpu.when_finished(check)
    elif asynchronous and not gpu.thread.graph:
        storage, values = host.untyped_storage(), []
        gpu.submit("a download", lambda: values.append(view.clone()), blocks, [])
        storage.arriving = getattr(storage, "arriving", 0) + 1
        gpu.counts["downloads"] += 1
        if host.is_contiguous():  # This is what a NumPy view sees in the meantime.
            gpu.poison(host.data_ptr(), host.nbytes, host.is_floating_point())

        def arrive() -> None:
            storage.arriving -= 1
            gpu.counts["downloads"] -= 1
            with C._DisableTorchDispatch(), torch.inference_mode():
                host.copy_(values[0]) if values else host.zero_()

        gpu.when_finished(arrive)
    else:
        gpu.submit("a download", lambda: host.copy_(view), blocks, [])
    if not non_blocking:
        gpu.wait_for(stream.clock, "a copy")
    return target


def _product(op, *args, out=None, out_dtype=None, **options):
    """Multiply in float32, as tensor cores accumulate. A CPU is also much faster that way."""
    tensors = [x for x in args if isinstance(x, Tensor)]
    if len({x.dtype for x in tensors}) > 1 or not tensors[0].is_floating_point():
        raise Fault(f"CUDA has no {op} of {[x.dtype for x in tensors]}")
    dtype = out_dtype or next((x for x in args if isinstance(x, torch.dtype)), tensors[0].dtype)
    result = op(*(x if x.dtype == torch.float64 else x.float() for x in tensors), **options).to(dtype)
    return result if out is None else out.resize_(result.shape).copy_(result)


def _scaled_product(x, w, x_scale, w_scale, bias=None, scale_result=None, out_dtype=None, use_fast_accum=False):
    spread = w_scale.repeat_interleave(128, 0).repeat_interleave(128, 1)
    return ((x.float() * x_scale.repeat_interleave(128, 1)) @ (w.float() * spread)).to(out_dtype)


def _empty(func, *args, **kwargs):
    out = func(*args, **kwargs)
    if not out.is_meta:
        storage = out.untyped_storage()
        gpu.poison(storage.data_ptr(), storage.nbytes(), out.is_floating_point() or out.dtype == torch.uint8)
    return out


def _index_put(func, target, indices, values, *rest, **options):
    """CUDA does not say which of several writes to one place wins. A CPU keeps the last, so keep the first here."""
    given = [i for i in indices if i is not None]
    if len(given) == len(indices) and all(i.ndim == 1 and i.dtype != torch.bool for i in given):
        indices = [i.flip(0) for i in indices]
        if values.ndim == target.ndim - len(indices) + 1:
            values = values.view(torch.uint8).flip(0).view(values.dtype) if values.itemsize == 1 else values.flip(0)
    return func(target, indices, values, *rest, **options)


@functools.cache
def _describe(func):
    """Return whether `func` is built from other operators, how the CPU computes it, and which arguments it writes."""
    name, packet = func.name(), func.overloadpacket
    composite = C._dispatch_has_kernel_for_dispatch_key(name, _COMPOSITE)
    composite = composite and not C._dispatch_has_kernel_for_dispatch_key(name, "CUDA")
    compute = {aten._scaled_mm: _scaled_product}.get(packet, func)
    for packets, instead in (
        (_PRODUCTS, functools.partial(_product, packet)),
        (_EMPTY, functools.partial(_empty, func)),
        ({aten.index_put_}, functools.partial(_index_put, func)),
    ):
        compute = instead if packet in packets else compute
    written = [(i, a.name) for i, a in enumerate(func._schema.arguments) if a.alias_info and a.alias_info.is_write]
    return composite, compute, written


def _waits(func, args, kwargs) -> bool:
    """Return whether the host has to wait for the GPU in this operator."""
    if func.overloadpacket in _INDEXING:
        masks = [i for i in args[1] if i is not None and i.dtype in (torch.bool, torch.uint8)]
        scalar = func.overloadpacket is not aten.index and not args[2].is_cuda
        if scalar and len(masks) == len(_tensors(args[1])) == 1:  # This becomes `masked_fill`.
            return False
        return bool(masks) or scalar or not all(i.is_cuda for i in _tensors(args[1]))
    if func.overloadpacket is aten.repeat_interleave:
        return kwargs.get("output_size") is None
    if func.overloadpacket is aten._grouped_mm:  # Other types and GPUs loop over the groups on the host.
        return args[0].dtype != torch.bfloat16 or gpu.CAPABILITY < 90
    return torch.Tag.dynamic_output_shape in func.tags or torch.Tag.data_dependent_output in func.tags


def _collective(func, args, kwargs, tensors):
    """Run an NCCL operation over gloo, after checking that all ranks are in the same one."""
    group = dist.ProcessGroup.unbox(next(x for x in args if isinstance(x, torch.ScriptObject)))
    name, dtype = func.overloadpacket.__name__, tensors[0].dtype
    if not any(tensor.is_cuda for tensor in tensors):
        if group.group_name in nccl_only and name != "barrier":
            raise Fault(f"{name}: an NCCL group has no backend for CPU tensors")
        return func(*args, **kwargs)
    for tensor in tensors:
        if not (tensor.is_cuda and tensor.is_contiguous()) or tensor.dtype in _NOT_IN_NCCL:
            raise Fault(f"NCCL's {name} rejects a tensor: {tensor.device}, {tensor.dtype}, strides {tensor.stride()}")
    key = group.group_name, name in ("send", "recv_")
    if gpu.thread.graph and key not in _connected:
        raise Fault(f"{name} would create an NCCL communicator during the capture of a graph")
    _connected.add(key)
    views = _map(on_host, args)
    sizes = 0 if name == "alltoall_base_" else sum(tensor.nbytes for tensor in tensors)

    def work() -> None:
        if not key[1] and group.size() > 1:
            graph = gpu.Graph.replaying.number if gpu.Graph.replaying else None
            own, found = f"{name} of {sizes} bytes of {dtype} in graph {graph}", [None] * group.size()
            dist.all_gather_object(found, own, group)
            if len(set(found)) > 1:
                raise Fault(f"the ranks are in different collectives: {found}")
        result = func(*views, **kwargs)
        if (handle := result[-1] if isinstance(result, tuple) else result) is not None:
            dist.Work.unbox(handle).wait()

    gpu.submit(name, work, [], [block_of(tensor) for tensor in tensors])
    done = C._distributed_c10d.FakeWork().boxed()
    return (args[0], done) if len(func._schema.returns) > 1 else done


def _shapes_only(compute, args, kwargs, tensors):
    """Return CPU tensors of the shapes of a result. They hold zeros or real values, so that they can serve as indices."""
    if not gpu.DRY and all(tensor.numel() < 1 << 14 for tensor in tensors):
        try:
            return compute(*args, **kwargs)
        except (IndexError, RuntimeError):  # The inputs have not been computed.
            pass
    meta = lambda x: torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="meta")  # noqa: E731
    kwargs = _map(meta, kwargs) | ({"device": "meta"} if "device" in kwargs else {})
    kwargs.pop("generator", None)
    real = lambda x: torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="cpu")  # noqa: E731
    return _map(real, compute(*_map(meta, args), **kwargs))


class Operators(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs, packet = kwargs or {}, func.overloadpacket
        tensors, wanted = _tensors((args, kwargs)), kwargs.get("device")
        composite, compute, written = _describe(func)
        inputs = [tensor for tensor in tensors if tensor.is_cuda]
        to_cuda = bool(inputs) if wanted is None else wanted.type == "cuda"
        if packet is aten.is_pinned:
            return is_pinned(args[0])
        if packet is aten._pin_memory:
            return pin(args[0].clone())
        if composite and (inputs or to_cuda or packet in (aten.to, aten.pin_memory)):
            with self:
                return func._op_dk(_COMPOSITE, *args, **kwargs)
        if func.is_view or packet in (aten._unsafe_view, aten.squeeze_, aten.unsqueeze_, aten.t_, aten.detach_):
            return func(*args, **kwargs)
        if func.namespace == "c10d" and tensors:
            return _collective(func, args, kwargs, tensors)
        if not (inputs or to_cuda):
            for tensor in tensors:
                require_arrived(tensor)
            if kwargs.get("pin_memory"):
                return pin(func(*args, **kwargs | {"pin_memory": False}))
            return func(*args, **kwargs)
        if packet is aten.copy_ and len(inputs) == 1:
            return _copy(*args, **kwargs)
        if packet is aten._to_copy and to_cuda != bool(inputs):
            source, non_blocking = args[0], kwargs.get("non_blocking", False)
            out = torch.empty_like(on_host(source) if inputs else source, dtype=kwargs.get("dtype"))
            return _copy(on_device(out) if to_cuda else pin(out) if non_blocking else out, source, non_blocking)
        if func is aten.set_.source_Storage:
            args[0].data = view_of(args[1], args[0].dtype, (args[1].nbytes() // args[0].itemsize,), (1,), 0)
            return args[0]
        return self._compute(func, compute, args, kwargs, tensors, inputs, written, to_cuda)

    def _compute(self, func, compute, args, kwargs, tensors, inputs, written, to_cuda):
        targets = _tensors([args[i] if i < len(args) else kwargs.get(name) for i, name in written])
        indices = _tensors(args[1]) if func.overloadpacket in _INDEXING and args[0].is_cuda else []
        for tensor in tensors:
            if tensor.is_cuda or any(tensor is i for i in indices):
                continue
            if inputs and (tensor.ndim or any(tensor is t for t in targets)):
                raise Fault(f"{func}: expected all tensors to be on the same device, but found cuda:0 and cpu")
        if waits := _waits(func, args, kwargs):
            gpu.wait_for(gpu.current_stream().clock, str(func), implicit=True)
        # A scalar on the host is passed by value.
        views, options = _map(lambda x: on_host(x) if x.is_cuda else x.clone(), (args, kwargs))
        if "device" in options:
            options = options | {"device": torch.device("cpu")}
        read, changed, results = [block_of(x) for x in inputs], [block_of(x) for x in targets], []
        if targets:
            gpu.submit(str(func), lambda: compute(*views, **options), read, changed)
            for target, view in zip(targets, _tensors([options.get(name) for _, name in written]), strict=False):
                if view.shape != target.shape:  # An `out` argument was resized.
                    target.data = on_device(view.clone())
            returned = tuple(targets[: len(func._schema.returns)])
            return returned if len(returned) > 1 else returned[0] if returned else None
        if gpu.thread.graph or (gpu.DRY and not waits):
            result = _shapes_only(compute, views, options, tensors)
            places, out = _tensors(result), _map(on_device, result)

            def replay() -> None:
                for place, value in zip(places, _tensors(compute(*views, **options)), strict=True):
                    place.copy_(value)

            gpu.submit(str(func), replay, read, [block_of(x) for x in _tensors(out)])
            return out
        gpu.submit(str(func), lambda: results.append(compute(*views, **options)), read, [])
        result = results[0] if results else compute(*views, **options)
        if waits:
            gpu.wait_for(gpu.current_stream().clock, str(func))
        if not to_cuda:
            return _map(torch.clone, result)
        out, stream = _map(on_device, result), gpu.current_stream()
        for tensor in _tensors(out):
            block = block_of(tensor)
            block.written[stream] = block.used[stream] = stream.clock[stream]
        return out
