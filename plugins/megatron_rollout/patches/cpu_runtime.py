"""Patches that let megatron-core run on the CPU, by giving the `torch.cuda` calls that it makes a CPU meaning."""

from __future__ import annotations

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
import torch.utils._device

# fmt: off
_FACTORIES = (
    "tensor", "as_tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn", "randint",
    "zeros_like", "ones_like", "empty_like", "full_like", "empty_strided",
)
# fmt: on
_KV_BUFFER_BYTES_ASSUMED_FREE = 8 << 30  # megatron-core only compares its KV buffer with the free memory


class Event(torch.cpu.Event):
    """`torch.cuda.Event`: the CPU is always done with what was asked of it."""

    def __init__(self, *args: Any, **kwargs: Any) -> None: ...


class Stream(torch.cpu.Stream):
    """`torch.cuda.Stream`: one stream, always idle."""

    def __init__(self, *args: Any, **kwargs: Any) -> None: ...

    def synchronize(self) -> None: ...

    def record_event(self, event: Event | None = None) -> Event:  # type: ignore[override]
        return event or Event()


@functools.cache
def install_cpu_runtime() -> None:
    """Once a process."""
    import_uncompiled()
    _devices()
    _literals()
    _streams()
    _random_states()
    _megatron()


def import_uncompiled() -> None:
    """megatron-core hands functions to `torch.compile` while it is imported, which loads torch's compiler: nearly half
    of the time that a process takes to start. On the CPU those functions run as they are written."""
    compiler = torch.compile
    torch.compile = lambda model=None, **options: (lambda f: f) if model is None else model  # type: ignore[assignment]
    try:
        import megatron.core.jit  # keeps what it finds for all modules that are imported later  # noqa: F401
    finally:
        torch.compile = compiler  # type: ignore[assignment]


def _devices() -> None:
    cpu = torch.device("cpu")
    cuda: Any = torch.cuda
    cuda.current_device = lambda: cpu
    cuda.set_device = lambda device: None
    cuda.synchronize = lambda *args, **kwargs: None
    cuda.memory_stats = lambda *args, **kwargs: defaultdict(int)
    cuda.mem_get_info = lambda *args, **kwargs: (_KV_BUFFER_BYTES_ASSUMED_FREE,) * 2
    torch.Tensor.cuda = lambda self, *args, **kwargs: self  # type: ignore[assignment,method-assign]
    torch.nn.Module.cuda = lambda self, *args, **kwargs: self  # type: ignore[assignment,method-assign]


def _is_cuda_literal(device: Any) -> bool:
    return device is not None and (device.type if isinstance(device, torch.device) else str(device)).startswith("cuda")


def _literals() -> None:
    """`device="cuda"` and `pin_memory=True` in factory calls, `.to("cuda")`, `.pin_memory()`, `Tensor.type()`."""

    def on_cpu(factory: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        @functools.wraps(factory, assigned=("__name__",))
        def create(*args: Any, **kwargs: Any) -> torch.Tensor:
            if _is_cuda_literal(kwargs.get("device")):
                kwargs["device"] = "cpu"
            if kwargs.get("pin_memory"):
                kwargs["pin_memory"] = False
            return factory(*args, **kwargs)

        return create

    # `with torch.device(...)` looks its factories up once and remembers them: it must know the real ones
    torch.utils._device._device_constructors()
    for name in _FACTORIES:
        setattr(torch, name, on_cpu(getattr(torch, name)))
    original_to, original_type = torch.Tensor.to, torch.Tensor.type

    def to(self: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if args and not isinstance(args[0], (torch.dtype, torch.Tensor)) and _is_cuda_literal(args[0]):
            args = ("cpu", *args[1:])
        if _is_cuda_literal(kwargs.get("device")):
            kwargs["device"] = "cpu"
        return original_to(self, *args, **kwargs)

    def type_(self: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        # megatron-core's optimizers tell parameters apart by the string 'torch.cuda.FloatTensor'
        kind = original_type(self, *args, **kwargs)
        return kind.replace("torch.", "torch.cuda.", 1) if isinstance(kind, str) and "cuda" not in kind else kind

    torch.Tensor.to = to  # type: ignore[assignment,method-assign]
    torch.Tensor.type = type_  # type: ignore[assignment,method-assign]
    torch.Tensor.pin_memory = lambda self, *args, **kwargs: self  # type: ignore[assignment,method-assign]


def _streams() -> None:
    cuda: Any = torch.cuda
    cuda.Event, cuda.Stream = Event, Stream
    only = Stream()
    cuda.current_stream = cuda.default_stream = lambda *args, **kwargs: only
    cuda.stream = lambda stream: contextlib.nullcontext()
    cuda.nvtx.range_push = lambda *args, **kwargs: 0
    cuda.nvtx.range_pop = lambda *args, **kwargs: 0


def _random_states() -> None:
    """`torch.cuda`'s generator is torch's default one here; megatron-core's tracker forks that one."""
    import megatron.core.tensor_parallel.random as tp_random

    cuda: Any = torch.cuda
    cuda.manual_seed = torch.default_generator.manual_seed
    cuda.manual_seed_all = lambda seed: None  # `torch.manual_seed` calls it, and has seeded the only generator
    cuda.get_rng_state = cuda.random.get_rng_state = lambda *args, **kwargs: torch.get_rng_state()
    cuda.set_rng_state = lambda state, *args, **kwargs: torch.set_rng_state(state)
    module: Any = tp_random
    module._set_cuda_rng_state = lambda state, device=-1, graph_safe=False: torch.set_rng_state(state)


def _megatron() -> None:
    import megatron.core.inference.communication_utils as communication
    import megatron.core.inference.contexts.dynamic_context as dynamic_context

    communication._is_cuda = lambda tensor: None  # type: ignore[assignment]  # pipeline sends assert CUDA tensors
    dynamic_context.triton_append_key_value_cache = None  # the fallback writes the KV cache with index_put
