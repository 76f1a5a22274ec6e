"""The functions of `torch.cuda`."""

import weakref
from collections import defaultdict
from types import SimpleNamespace

import torch
import torch.utils._device

from simulated_cuda import devices, gpu, graphs
from simulated_cuda.tensors import block_of, map_tensors, on_host, require_arrived, resize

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
    activities = {torch.profiler.ProfilerActivity.CPU, torch.profiler.ProfilerActivity.CUDA}
    torch.autograd.profiler._supported_activities = _constant(activities)  # A profile of the GPU has no kernels.
    torch._C._host_emptyCache = _constant(None)
    torch._C._cuda_hasPrimaryContext = lambda index: devices.number_of(index) in devices.touched
    torch.Generator = _Generator
    torch.Tensor.record_stream = lambda tensor, stream: setattr(block_of(tensor), "shared", True)
    torch.Tensor.tolist = _once_arrived(torch.Tensor.tolist)
    torch.Tensor.numpy = _once_arrived(torch.Tensor.numpy)
    torch.Tensor.__repr__ = _with_values(torch.Tensor.__repr__)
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


def _with_values(describe):
    """torch prints a tensor with the dispatch mode turned off."""

    def text(tensor, **options):
        if not tensor.is_cuda:
            return describe(tensor, **options)
        with torch._C._DisableTorchDispatch():
            return f"{describe(on_host(tensor), **options)[:-1]}, device='{tensor.device}')"

    return text


def _properties(device=None):
    multiprocessors, shared_kb, gigabytes = _GPUS[gpu.CAPABILITY]
    return SimpleNamespace(
        name="Simulated GPU",
        major=gpu.CAPABILITY // 10,
        minor=gpu.CAPABILITY % 10,
        uuid=devices.uuid(devices.number_of(device)),
        total_memory=gigabytes << 30,
        multi_processor_count=multiprocessors if gpu.DRY else _FEW_MULTIPROCESSORS,
        shared_memory_per_multiprocessor=shared_kb << 10,
        shared_memory_per_block_optin=(shared_kb - 1) << 10,
    )


def _device():
    return dict(
        is_available=lambda: bool(devices.visible()),
        is_initialized=_constant(True),
        is_bf16_supported=_constant(True),
        init=_constant(None),
        _lazy_init=_constant(None),
        device_count=devices.count,
        current_device=devices.current,
        set_device=devices.set_device,
        device=devices.Device,
        get_device_properties=_properties,
        get_device_name=lambda device=None: _properties(device).name,
        get_device_capability=_constant(divmod(gpu.CAPABILITY, 10)),
    )


def _streams():
    return dict(
        Stream=gpu.Stream,
        Event=gpu.Event,
        stream=gpu.on_stream,
        current_stream=gpu.current_stream,
        default_stream=gpu.default_stream,
        set_stream=gpu.set_stream,
        synchronize=gpu.synchronize,
        set_sync_debug_mode=lambda mode: setattr(gpu.thread, "forbids_waits", mode in ("error", 2)),
        CUDAGraph=graphs.Graph,
        graph=graphs.capturing,
        graph_pool_handle=weakref.WeakSet,
        is_current_stream_capturing=lambda: gpu.thread.graph is not None,
    )


def _memory():
    def of(device):
        return gpu.memory[devices.index_of(device)]

    def mem_get_info(device=None):
        total = _properties(devices.touch(device)).total_memory
        return total - of(device)["allocated"] - of(device)["mapped"], total

    return dict(
        empty_cache=lambda: gpu.counts.update(["emptied caches"]),
        memory_stats=lambda device=None: defaultdict(int),
        memory_allocated=lambda device=None: of(device)["allocated"],
        memory_reserved=lambda device=None: of(device)["allocated"],
        max_memory_allocated=lambda device=None: of(device)["peak"],
        reset_peak_memory_stats=lambda device=None: of(device).__setitem__("peak", of(device)["allocated"]),
        mem_get_info=mem_get_info,
        host_memory_stats=lambda: {"allocated_bytes.current": gpu.counts["pinned"]},
    )


def _random_numbers():
    """The CPU's generator draws for the GPU too."""
    return dict(
        default_generators=(_Generator(),) * devices.COUNT,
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
