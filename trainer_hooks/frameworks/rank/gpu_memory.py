"""Measure a trainer rank's GPU memory, from which `driver/step_advice.py` tells whether faster options would fit."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch.nn import Module
from torch.utils.hooks import RemovableHandle


class GpuMemory(NamedTuple):
    """One rank's GPU memory, in bytes.

    Attributes:
        gpu: The name of the GPU's type.
        resident: What the trainer holds between rollouts, or would hold without --offload-train.
        peak: The most that it has held.
        activations: What one micro-batch would add to that without recomputation, or 0 if that was not measured.
        tokens: The rank's part of the longest micro-batch that was measured, with its padding.
    """

    gpu: str
    capacity: int
    resident: int
    peak: int
    activations: int
    tokens: int


class GpuMeter:
    """Records how much each layer of the model's `chunks` allocates when it is recomputed, which it would otherwise keep."""

    def __init__(self, chunks: Sequence[Module]) -> None:
        self._before = self._tokens = 0
        self._most_by_layer: dict[Module, int] = {}
        self._hooks: list[RemovableHandle] = []
        for chunk in chunks if _this_gpu() else ():
            self._hooks.append(chunk.register_forward_pre_hook(self._count_tokens, with_kwargs=True))
            for layer in (module for name, module in chunk.named_modules() if re.search(r"\.layers\.\d+$", name)):
                self._hooks += layer.register_forward_pre_hook(self._begin), layer.register_forward_hook(self._end)

    def _count_tokens(self, chunk: Module, inputs: object, named_inputs: Mapping[str, torch.Tensor]) -> None:
        if torch.is_grad_enabled() and (tokens := named_inputs.get("input_ids")) is not None:
            self._tokens = max(self._tokens, tokens.numel())

    def _begin(self, layer: Module, inputs: object) -> None:
        if torch.is_grad_enabled():
            self._before = torch.cuda.memory_allocated()

    def _end(self, layer: Module, inputs: object, output: object) -> None:
        if torch.is_grad_enabled():
            kept = torch.cuda.memory_allocated() - self._before
            self._most_by_layer[layer] = max(kept, self._most_by_layer.get(layer, 0))

    def finish(self) -> GpuMemory | None:
        """Stop watching, and return the measurement, or None without a GPU. Call this between rollouts."""
        while self._hooks:
            self._hooks.pop().remove()
        if not (gpu := _this_gpu()):
            return None
        allocated = torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()
        return GpuMemory(*gpu, *allocated, sum(self._most_by_layer.values()), self._tokens)


def _this_gpu() -> tuple[str, int] | None:
    """Return the name and the bytes of this rank's GPU, if it has one."""
    if not torch.cuda.is_available():
        return None
    properties = torch.cuda.get_device_properties(torch.cuda.current_device())
    return properties.name, properties.total_memory
