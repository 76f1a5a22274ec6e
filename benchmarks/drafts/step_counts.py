"""Count what an engine's step asks of the simulated GPU: launches, the bytes that they move, and waits of the host."""

from __future__ import annotations

import contextlib
import functools
import math
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
import triton
from simulated_cuda import gpu, graphs, kernels, operators
from simulated_cuda.tensors import tensors_in

#: These operators touch only as many elements of their first argument as they return, or as they are given.
_GATHERS = ("index", "index_select", "gather", "embedding")
_SCATTERS = ("index_put_", "_index_put_impl_", "scatter_", "scatter_reduce_")
#: The arguments of which a kernel touches only a few rows. Their bytes are left out.
_LOOKED_UP = {
    "_draw": ("LOGITS",),
    "_draw_gumbel": ("LOGITS",),
    "_learn": ("LOGITS", "ENTRIES", "RECORD_TOKENS", "RECORD_LOGITS"),
    "_draft": ("ENTRIES", "RECORD_TOKENS", "RECORD_LOGITS"),
}


class Launch(NamedTuple):
    """A Triton kernel, a copy or one of torch's operators. A few of those are two kernels on a real GPU."""

    name: str
    bytes: int
    kernel: kernels.Kernel | None = None


def _bytes(tensor: torch.Tensor) -> int:
    return math.prod(n for n, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride) * tensor.itemsize


def _operator_bytes(name: str, inputs: list[torch.Tensor], outputs: list[torch.Tensor]) -> int:
    if name in _GATHERS:
        return sum(map(_bytes, inputs[1:])) + 2 * sum(map(_bytes, outputs))
    if name in _SCATTERS:
        return sum(map(_bytes, inputs[1:])) + _bytes(inputs[-1])
    if name == "copy_":
        return sum(map(_bytes, inputs))
    return sum(map(_bytes, inputs + outputs))


@functools.cache
def instructions(kernel: kernels.Kernel) -> int:
    """Return the machine instructions of a kernel up to its last exit, which leaves out subroutines for rare values."""
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.binary().asm["cubin"])
        file.flush()
        listing = subprocess.check_output([triton.knobs.nvidia.nvdisasm.path, "-c", file.name], text=True)
    return len(re.findall(r"^\s+/\*[0-9a-f]{4}\*/", listing[: listing.rindex("EXIT")], re.M))


class Counter:
    """Hooks into the simulated GPU. Create it before any graph is captured.

    Attributes:
        eager: The launches outside of graphs since `reset`.
        replayed: The graphs that were replayed. Each has the attribute `launches`.
        waits: How often the host has waited for the GPU.
        simulating_s: The time of the calling thread that the simulation itself has taken.
    """

    def __init__(self) -> None:
        self.reset()
        self._depth = 0
        self._after(operators, "_run_on_device", self._operator)
        self._after(operators, "copy", lambda target, *_: self._add(Launch("copy between host and GPU", target.nbytes)))
        self._after(kernels.Kernel, "run", self._kernel)
        self._after(graphs.Graph, "replay", lambda _, graph: self.replayed.append(graph))
        self._after(gpu, "wait_for", self._wait)
        self._after(operators.Operators, "__torch_dispatch__", lambda *_: None)

    def reset(self) -> None:
        self.eager: list[Launch] = []
        self.replayed: list[Any] = []
        self.waits = 0
        self.simulating_s = 0.0

    def _after(self, owner: Any, name: str, note: Callable[..., None]) -> None:
        """Call `note` with the result and the positional arguments after each call of a function."""
        original = getattr(owner, name)

        def hooked(*args: Any, **options: Any) -> Any:
            with self._simulating():
                result = original(*args, **options)
                note(result, *args)
            return result

        setattr(owner, name, hooked)

    @contextlib.contextmanager
    def _simulating(self) -> Iterator[None]:
        self._depth += 1
        start = time.thread_time()
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth:
                self.simulating_s += time.thread_time() - start

    def _add(self, launch: Launch) -> None:
        if gpu.thread.graph:
            vars(gpu.thread.graph).setdefault("launches", []).append(launch)
        else:
            self.eager.append(launch)

    def _wait(self, *_: Any) -> None:
        self.waits += 1

    def _operator(
        self, result: Any, func: Any, _operator: Any, _args: Any, _options: Any, inputs: Any, *_: Any
    ) -> None:
        name = func.overloadpacket.__name__
        if "empty" not in name:
            self._add(Launch(name, _operator_bytes(name, inputs, tensors_in([result]))))

    def _kernel(self, _result: None, kernel: kernels.Kernel, *arguments: Any) -> None:
        names = kernel.source.fn.arg_names
        given = zip(names, arguments[-len(names) :], strict=True)
        moved = [value for name, value in given if name not in _LOOKED_UP.get(kernel.name, ())]
        self._add(Launch(kernel.name, sum(map(_bytes, tensors_in(moved))), kernel))
