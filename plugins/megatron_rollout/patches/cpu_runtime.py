"""Patches that let megatron-core run on the CPU, by giving the `torch.cuda` calls that it makes a CPU meaning."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
import torch.utils._device

from megatron_rollout.patches import patch, require
from megatron_rollout.patches.checked import Overlay

# fmt: off
_FACTORIES = (
    "tensor", "as_tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn", "randint",
    "zeros_like", "ones_like", "empty_like", "full_like", "empty_strided",
)
# fmt: on
_KV_BUFFER_BYTES_ASSUMED_FREE = 8 << 30  # megatron-core only checks that its KV buffer fits.


class Event(torch.cpu.Event):
    """A replacement for `torch.cuda.Event` that has always completed."""

    def __init__(self, *args: Any, **kwargs: Any) -> None: ...


class Stream(torch.cpu.Stream):
    """A replacement for `torch.cuda.Stream` that is always idle."""

    def __init__(self, *args: Any, **kwargs: Any) -> None: ...

    def synchronize(self) -> None: ...

    def record_event(self, event: Event | None = None) -> Event:  # type: ignore[override]
        return event or Event()


@functools.cache
def install_cpu_runtime() -> None:
    """Patch torch and megatron-core to run without a GPU. Call it once per process, and never in one that has a GPU."""
    import_uncompiled()
    _devices()
    _literals()
    _streams()
    _random_states()
    _megatron()


@functools.cache
def import_uncompiled() -> None:
    """Import megatron-core and leave its functions uncompiled. Loading the compiler would slow down every start."""

    def except_in_megatron(decorator: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(decorator)
        def decorate(*args: Any, **kwargs: Any) -> Any:
            if not sys._getframe(1).f_globals.get("__name__", "").startswith("megatron."):
                return decorator(*args, **kwargs)
            return args[0] if args else lambda function: function

        return decorate

    reason = "megatron-core does not load the compiler on the CPU."
    patch(torch, "compile", except_in_megatron(torch.compile), reason=reason)
    for name in ("disable", "assume_constant_result"):
        patch(torch.compiler, name, except_in_megatron(getattr(torch.compiler, name)), reason=reason)
    import megatron.core  # noqa: F401


def _devices() -> None:
    cpu = torch.device("cpu")
    for name, replacement in {
        "current_device": lambda: cpu,
        "set_device": lambda device: None,
        "synchronize": lambda *args, **kwargs: None,
        "memory_stats": lambda *args, **kwargs: defaultdict(int),
        "mem_get_info": lambda *args, **kwargs: (_KV_BUFFER_BYTES_ASSUMED_FREE,) * 2,
    }.items():
        patch(torch.cuda, name, replacement, reason="Answer CUDA device queries without a GPU.")
    patch(torch.Tensor, "cuda", lambda self, *args, **kwargs: self, reason="Keep data on the CPU.")
    patch(torch.nn.Module, "cuda", lambda self, *args, **kwargs: self, reason="Keep data on the CPU.")


def _is_cuda_literal(device: Any) -> bool:
    return device is not None and (device.type if isinstance(device, torch.device) else str(device)).startswith("cuda")


def _literals() -> None:
    """Redirect hard-coded "cuda" devices and pinned memory to the CPU."""

    def on_cpu(factory: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        @functools.wraps(factory, assigned=("__name__",))
        def create(*args: Any, **kwargs: Any) -> torch.Tensor:
            if _is_cuda_literal(kwargs.get("device")):
                kwargs["device"] = "cpu"
            if kwargs.get("pin_memory"):
                kwargs["pin_memory"] = False
            return factory(*args, **kwargs)

        return create

    # `with torch.device(...)` looks up the factories only once.
    require(torch.utils._device, "_device_constructors", reason="Cache the tensor factories before they are patched.")()
    for name in _FACTORIES:
        patch(torch, name, on_cpu(getattr(torch, name)), reason="Create CUDA and pinned tensors in plain CPU memory.")

    def to(self: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if args and not isinstance(args[0], (torch.dtype, torch.Tensor)) and _is_cuda_literal(args[0]):
            args = ("cpu", *args[1:])
        if _is_cuda_literal(kwargs.get("device")):
            kwargs["device"] = "cpu"
        return original_to(self, *args, **kwargs)

    def type_(self: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        # megatron-core's optimizers classify parameters by type names such as "torch.cuda.FloatTensor".
        kind = original_type(self, *args, **kwargs)
        return kind.replace("torch.", "torch.cuda.", 1) if isinstance(kind, str) and "cuda" not in kind else kind

    original_to = patch(torch.Tensor, "to", to, reason="Keep data on the CPU.")
    original_type = patch(torch.Tensor, "type", type_, reason="megatron-core's optimizers expect CUDA type names.")
    patch(torch.Tensor, "pin_memory", lambda self, *args, **kwargs: self, reason="Pinned memory needs a GPU.")


def _streams() -> None:
    single_stream = Stream()
    replacements: dict[str, Any] = {
        "Event": Event,
        "Stream": Stream,
        "current_stream": lambda *args, **kwargs: single_stream,
        "default_stream": lambda *args, **kwargs: single_stream,
        "is_current_stream_capturing": lambda: False,
        "stream": lambda *args, **kwargs: contextlib.nullcontext(),
    }
    for name, replacement in replacements.items():
        patch(torch.cuda, name, replacement, reason="CPU work is synchronous, so streams and events do nothing.")
    for name in ("range_push", "range_pop"):
        patch(torch.cuda.nvtx, name, lambda *args, **kwargs: 0, reason="NVTX needs CUDA.")


def _random_states() -> None:
    import megatron.core.tensor_parallel.random as tp_random

    def set_state(state: torch.Tensor, *args: Any, **kwargs: Any) -> None:
        torch.set_rng_state(state)

    reason = "Make megatron-core's RNG tracker use the CPU generator."
    for name, replacement in {
        "manual_seed": torch.default_generator.manual_seed,
        "manual_seed_all": lambda seed: None,  # Its caller, `torch.manual_seed`, already seeds the CPU generator.
        "get_rng_state": lambda *args, **kwargs: torch.get_rng_state(),
        "set_rng_state": set_state,
    }.items():
        patch(torch.cuda, name, replacement, reason=reason)
    patch(torch.cuda.random, "get_rng_state", torch.cuda.get_rng_state, reason=reason)
    patch(tp_random, "_set_cuda_rng_state", set_state, reason=reason)


def _megatron() -> None:
    import megatron.core.inference.communication_utils as communication
    import megatron.core.inference.contexts.dynamic_context as dynamic_context
    import megatron.core.models.common.embeddings.rotary_pos_embedding as rope

    patch(communication, "_is_cuda", lambda tensor: None, reason="Allow pipeline sends of CPU tensors.")
    patch(dynamic_context, "triton_append_key_value_cache", None, reason="Write the KV cache without Triton.")
    patch(rope, "torch", Overlay(torch, device=lambda *_: torch.device("cpu")), reason="Cache RoPE tables on the CPU.")
