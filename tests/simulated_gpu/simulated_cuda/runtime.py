"""The functions of `torch.cuda`."""

import contextlib
import weakref
from collections import defaultdict
from types import SimpleNamespace

import torch
import torch.utils._device

from simulated_cuda import gpu, graphs
from simulated_cuda.gpu import memory
from simulated_cuda.tensors import block_of, map_tensors, require_arrived, resize

#: By compute capability: the multiprocessors, the shared memory of one in KB, and the memory in GB.
_GPUS = {80: (108, 164, 80), 89: (142, 100, 48), 90: (132, 228, 140), 100: (148, 228, 180)}
#: Few workers share the keys of a tiny model as many share those of a real one.
_FEW_MULTIPROCESSORS = 6


def install():
    if gpu.CAPABILITY not in _GPUS:
        raise ValueError(f"SIMULATED_CUDA must be one of {', '.join(map(str, _GPUS))}, got {gpu.CAPABILITY}")
    torch._C._ensureCUDADeviceGuardSet()
    vars(torch.cuda).update(_device() | _streams() | _memory() | _random_numbers())
    torch.cuda.random.get_rng_state = torch.cuda.get_rng_state
    torch.cuda.nvtx.range_push = _constant(None)
    torch.cuda.nvtx.range_pop = _constant(None)
    torch._C._host_emptyCache = _constant(None)
    torch._C._cuda_hasPrimaryContext = lambda index: gpu.counts["allocations"] > 0
    torch.Generator = _Generator
    torch.Tensor.record_stream = lambda tensor, stream: setattr(block_of(tensor), "shared", True)
    torch.Tensor.tolist = _once_arrived(torch.Tensor.tolist)
    torch.Tensor.numpy = _once_arrived(torch.Tensor.numpy)
    torch.utils._device._device_constructors()  # `with torch.device(...)` must know torch's own functions.
    torch.tensor = _reading_scalars_first(torch.tensor)
    resize_on_cpu = torch.UntypedStorage.resize_
    torch.UntypedStorage.resize_ = lambda storage, size: (resize if storage.is_cuda else resize_on_cpu)(storage, size)


def _constant(value):
    """Return a new function each time, because Dynamo wants each of torch's functions to be another object."""
    return lambda *args, **options: value


def _reading_scalars_first(create):
    """`torch.tensor` reads a list of tensors with the dispatch mode turned off."""

    def tensor(data, *args, **options):
        first = data
        while isinstance(first, (list, tuple)) and first:
            first = first[0]
        if first is not data and isinstance(first, torch.Tensor):
            data = map_tensors(torch.Tensor.cpu, data)
        return create(data, *args, **options)

    return tensor


def _once_arrived(read):
    """Guard a method that reads a tensor's memory without an operator."""

    def checked(tensor, *args, **options):
        require_arrived(tensor)
        return read(tensor, *args, **options)

    return checked


def _properties():
    multiprocessors, shared_kb, gigabytes = _GPUS[gpu.CAPABILITY]
    return SimpleNamespace(
        name="Simulated GPU",
        major=gpu.CAPABILITY // 10,
        minor=gpu.CAPABILITY % 10,
        uuid="simulated",
        total_memory=gigabytes << 30,
        multi_processor_count=multiprocessors if gpu.DRY else _FEW_MULTIPROCESSORS,
        shared_memory_per_multiprocessor=shared_kb << 10,
        shared_memory_per_block_optin=(shared_kb - 1) << 10,
    )


def _device():
    properties = _properties()
    return dict(
        is_available=_constant(True),
        is_initialized=_constant(True),
        is_bf16_supported=_constant(True),
        init=_constant(None),
        _lazy_init=_constant(None),
        device_count=_constant(8),
        current_device=_constant(0),
        set_device=_constant(None),
        device=contextlib.nullcontext,
        get_device_properties=_constant(properties),
        get_device_name=_constant(properties.name),
        get_device_capability=_constant((properties.major, properties.minor)),
    )


def _streams():
    return dict(
        Stream=gpu.Stream,
        Event=gpu.Event,
        stream=gpu.on_stream,
        current_stream=gpu.current_stream,
        default_stream=_constant(gpu.default_stream),
        set_stream=lambda stream: setattr(gpu.thread, "stream", stream),
        synchronize=gpu.synchronize,
        set_sync_debug_mode=lambda mode: setattr(gpu.thread, "forbids_waits", mode in ("error", 2)),
        CUDAGraph=graphs.Graph,
        graph=graphs.capturing,
        graph_pool_handle=weakref.WeakSet,
        is_current_stream_capturing=lambda: gpu.thread.graph is not None,
    )


def _memory():
    total = _properties().total_memory
    return dict(
        empty_cache=_constant(None),
        memory_stats=lambda device=None: defaultdict(int),
        memory_allocated=lambda device=None: memory["allocated"],
        memory_reserved=lambda device=None: memory["allocated"],
        max_memory_allocated=lambda device=None: memory["peak"],
        reset_peak_memory_stats=lambda device=None: memory.__setitem__("peak", memory["allocated"]),
        mem_get_info=lambda device=None: (total - memory["allocated"] - memory["mapped"], total),
        host_memory_stats=lambda: {"allocated_bytes.current": memory["pinned"]},
    )


def _random_numbers():
    """The CPU's generator draws for the GPU too."""
    return dict(
        default_generators=(_Generator(),),
        manual_seed=torch.default_generator.manual_seed,
        manual_seed_all=_constant(None),
        get_rng_state=lambda *args: torch.get_rng_state(),
        set_rng_state=lambda state, *args: torch.set_rng_state(state),
    )


class _Generator(torch.Generator):
    def __new__(cls, device="cpu"):
        return super().__new__(cls)

    def graphsafe_get_state(self):
        return self

    def graphsafe_set_state(self, state): ...

    def clone_state(self):
        return self
