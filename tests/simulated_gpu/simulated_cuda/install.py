"""A CUDA GPU in software, for testing code that runs only on one. Call `install` before anything asks for a GPU."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import mmap
import os
import threading
import weakref
from collections import defaultdict
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.nn.functional as F

from simulated_cuda import gpu, kernels, operators
from simulated_cuda.gpu import Fault

#: By compute capability: the multiprocessors, the shared memory of one in KB, and the memory in GB.
_GPUS = {80: (108, 164, 80), 89: (142, 100, 48), 90: (132, 228, 140), 100: (148, 228, 180)}
_regions: dict[int, gpu.Block] = {}


@functools.cache
def install() -> None:
    _runtime()
    _virtual_memory()
    _libraries()
    _no_compiler()
    kernels.install()
    torch._C._ensureCUDADeviceGuardSet()
    _enter_thread()
    start, stop = threading.Thread._bootstrap_inner, threading.Thread._delete
    threading.Thread._bootstrap_inner = lambda self: (_enter_thread(), start(self))
    # Otherwise a C++ destructor would need the interpreter after the thread has left it.
    threading.Thread._delete = lambda self: (torch._C._pop_torch_dispatch_stack(None), stop(self))


def _no_compiler() -> None:
    """Leave functions uncompiled, because Inductor would generate and tune kernels for a real GPU."""

    def unchanged(function=None, *args, **options):
        return function or (lambda function: function)

    torch.compile = functools.partial(unchanged)
    torch.compiler.disable = functools.partial(unchanged)
    torch.compiler.assume_constant_result = functools.partial(unchanged)


def _enter_thread() -> None:
    torch._C._set_only_lift_cpu_tensors(True)  # `torch.tensor(..., device="cuda")` then uploads through the dispatcher.
    torch._C._push_on_torch_dispatch_stack(operators.Operators())


class _Generator(torch.Generator):
    def __new__(cls, device: object = "cpu"):
        return super().__new__(cls)

    graphsafe_get_state = clone_state = lambda self: self
    graphsafe_set_state = lambda self, state: None  # noqa: E731


def _nothing():
    return lambda *args, **kwargs: None  # Dynamo wants each of torch's functions to be another object.


def _runtime() -> None:
    multiprocessors, shared, gigabytes = _GPUS[gpu.CAPABILITY]
    if not gpu.DRY:  # Few workers share the keys of tiny models as many share those of real ones.
        multiprocessors = int(os.environ.get("SIMULATED_CUDA_SMS", 6))
    major, minor = divmod(gpu.CAPABILITY, 10)
    properties = SimpleNamespace(
        name="Simulated GPU", major=major, minor=minor, uuid=os.getpid, total_memory=gigabytes << 30,
        multi_processor_count=multiprocessors, shared_memory_per_multiprocessor=shared << 10,
        shared_memory_per_block_optin=shared - 1 << 10,
    )  # fmt: skip
    memory, generator = gpu.memory, _Generator()
    vars(torch.cuda).update(
        is_available=lambda: True, _lazy_init=_nothing(), init=_nothing(), is_initialized=lambda: True,
        device_count=lambda: 8, current_device=lambda: 0, set_device=_nothing(), device=contextlib.nullcontext,
        get_device_properties=lambda device=None: properties, get_device_name=lambda device=None: properties.name,
        get_device_capability=lambda device=None: (major, minor), is_bf16_supported=lambda *args: True,
        Stream=gpu.Stream, Event=gpu.Event, stream=gpu.on_stream, synchronize=gpu.synchronize,
        current_stream=gpu.current_stream, default_stream=lambda device=None: gpu.default_stream,
        set_stream=lambda stream: setattr(gpu.thread, "stream", stream),
        CUDAGraph=gpu.Graph, graph=gpu.capturing, graph_pool_handle=weakref.WeakSet,
        is_current_stream_capturing=lambda: gpu.thread.graph is not None,
        set_sync_debug_mode=lambda mode: setattr(gpu.thread, "sync_debug", mode in ("error", 2)),
        empty_cache=_nothing(), memory_stats=lambda device=None: defaultdict(int),
        memory_allocated=lambda device=None: memory["allocated"], memory_reserved=lambda device=None: memory["allocated"],
        max_memory_allocated=lambda device=None: memory["peak"],
        reset_peak_memory_stats=lambda device=None: memory.__setitem__("peak", memory["allocated"]),
        mem_get_info=lambda device=None: ((gigabytes << 30) - memory["allocated"] - memory["mapped"], gigabytes << 30),
        host_memory_stats=lambda: {"allocated_bytes.current": memory["pinned"]},
        default_generators=(generator,), manual_seed=torch.default_generator.manual_seed, manual_seed_all=_nothing(),
        get_rng_state=lambda *args: torch.get_rng_state(), set_rng_state=lambda state, *args: torch.set_rng_state(state),
    )  # fmt: skip
    torch.cuda.random.get_rng_state = torch.cuda.get_rng_state
    torch.cuda.nvtx.range_push, torch.cuda.nvtx.range_pop, torch._C._host_emptyCache = (
        _nothing(),
        _nothing(),
        _nothing(),
    )
    torch.Generator = _Generator
    torch.Tensor.record_stream = lambda self, stream: setattr(gpu.block_of(self), "recorded", True)

    def once_arrived(read):
        return lambda self, *args, **kwargs: (operators.require_arrived(self), read(self, *args, **kwargs))[1]

    torch.Tensor.tolist, torch.Tensor.numpy = once_arrived(torch.Tensor.tolist), once_arrived(torch.Tensor.numpy)


def _virtual_memory() -> None:
    """Provide the driver calls with which the KV cache and the weights keep their addresses during sleep."""
    from cuda.bindings import driver

    success = driver.CUresult.CUDA_SUCCESS

    def reserve(size, *_):
        pages = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000)  # This is MAP_NORESERVE.
        block = gpu.Block(torch.frombuffer(pages, dtype=torch.uint8).untyped_storage(), counted=False)
        block.pages, block.mapped = pages, False
        _regions[block.host.data_ptr()] = block
        return success, block.host.data_ptr()

    def map_(address, size, *_):
        _regions[address].mapped = True
        gpu.memory["mapped"] += size
        gpu.poison(address, min(size, 1 << 28))
        return (success,)

    def unmap(address, size):
        block = _regions[address]
        if any(at > gpu._finished.get(stream, 0) for stream, at in block.used.items()):
            raise Fault("memory is unmapped while the GPU may still use it")
        block.mapped = False
        block.pages.madvise(mmap.MADV_DONTNEED)
        gpu.memory["mapped"] -= size
        return (success,)

    vars(driver).update(
        cuMemGetAllocationGranularity=lambda *_: (success, 2 << 20), cuMemCreate=lambda *_: (success, 1),
        cuMemAddressReserve=reserve, cuMemMap=map_, cuMemUnmap=unmap, cuMemSetAccess=lambda *_: (success,),
        cuMemRelease=lambda *_: (success,), cuMemAddressFree=lambda address, size: _regions.pop(address) and (success,),
    )  # fmt: skip
    as_tensor, zero = torch.as_tensor, torch.Tensor.zero_

    def from_interface(data, *args, **kwargs):
        if isinstance(data, torch.Tensor) or not hasattr(data, "__cuda_array_interface__"):
            return as_tensor(data, *args, **kwargs)
        block = _regions[data.__cuda_array_interface__["data"][0]]
        with torch._C._DisableTorchDispatch():
            tensor = operators.on_device(torch.empty(0, dtype=torch.uint8, device="cpu").set_(block.host), block)
        tensor.untyped_storage().owner = data
        return tensor

    def zero_lazily(self):
        """Let a KV cache of real size take memory only where it is used."""
        if not (self.is_cuda and self.data_ptr() in _regions and self.nbytes > 1 << 26 and self.is_contiguous()):
            return zero(self)
        block, whole = gpu.block_of(self), self.nbytes // mmap.PAGESIZE * mmap.PAGESIZE
        gpu.submit("zero_", lambda: block.pages.madvise(mmap.MADV_DONTNEED, 0, whole), [], [block])
        ctypes.memset(self.data_ptr() + whole, 0, self.nbytes - whole)
        return self

    torch.as_tensor, torch.Tensor.zero_ = from_interface, zero_lazily


def _libraries() -> None:
    """Replace NCCL by gloo, and torch's fused attention by its definition."""
    from torch.nn.attention import varlen

    create = dist.distributed_c10d._new_process_group_helper

    def over_gloo(size, rank, ranks, backend, *args, **kwargs):
        kwargs["backend_options"] = None
        group, store = create(size, rank, ranks, dist.Backend("gloo"), *args, **kwargs)
        if backend == "nccl" and store is not None:
            operators.nccl_only.add(group.group_name)
        return group, store

    dist.distributed_c10d._new_process_group_helper = over_gloo

    def attention(q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
        k, v = (x.repeat_interleave(q.shape[-3] // x.shape[-3], -3) for x in (k, v))
        scores = q.float() @ k.float().mT * (scale or q.shape[-1] ** -0.5)
        if is_causal:
            attn_mask = scores.new_ones(scores.shape[-2:], dtype=torch.bool).tril()
        if attn_mask is not None:
            scores = scores.masked_fill(~attn_mask, -torch.inf) if attn_mask.dtype == torch.bool else scores + attn_mask
        return (scores.softmax(-1) @ v.float()).to(q.dtype)

    def packed(q, k, v, q_bounds, k_bounds, *_, scale=None, window_size=(-1, -1)):
        parts = []
        for (a, b), (c, d) in zip(*(itertools.pairwise(x.tolist()) for x in (q_bounds, k_bounds)), strict=True):
            mask = q.new_ones(b - a, d - c, dtype=torch.bool).tril(d - c - b + a)
            mask = mask if window_size[0] < 0 else mask.triu(d - c - b + a - window_size[0])
            parts.append(attention(*(x.transpose(0, 1) for x in (q[a:b], k[c:d], v[c:d])), mask, scale=scale))
        return torch.cat(parts, 1).transpose(0, 1).contiguous()

    fused = F.scaled_dot_product_attention
    F.scaled_dot_product_attention = lambda q, *args, **kwargs: (attention if q.is_cuda else fused)(q, *args, **kwargs)
    varlen.varlen_attn = packed
