"""Measure a trainer rank's GPU memory, from which `driver/step_advice.py` tells whether faster options would fit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch.nn import Module
from torch.utils.hooks import RemovableHandle


class GpuMemory(NamedTuple):
    """One rank's GPU memory, in bytes.

    Attributes:
        resident: What the trainer holds between rollouts, or would hold without --offload-train.
        peak: The most that it has held.
        activations: What one micro-batch would add to that without recomputation, or 0 if that was not measured.
    """

    capacity: int
    resident: int
    peak: int
    activations: int


class GpuMeter:
    """Records how much each layer allocates when it is recomputed, which is what it would otherwise keep."""

    def __init__(self) -> None:
        self._before = 0
        self._most_by_layer: dict[Module, int] = {}
        self._hooks: list[RemovableHandle] = []

    def watch(self, chunks: Sequence[Module]) -> None:
        """Watch the layers of a model with full recomputation, until `finish`. Without a GPU, do nothing."""
        from megatron.core.transformer.transformer_layer import TransformerLayer

        if not gpu_capacity():
            return
        for layer in (module for chunk in chunks for module in chunk.modules()):
            if isinstance(layer, TransformerLayer):
                self._hooks += layer.register_forward_pre_hook(self._begin), layer.register_forward_hook(self._end)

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
        if not (capacity := gpu_capacity()):
            return None
        activations = sum(self._most_by_layer.values())
        return GpuMemory(capacity, torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated(), activations)


def gpu_capacity() -> int:
    """Return the bytes of this rank's GPU, or 0 if it has none."""
    return (
        torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory if torch.cuda.is_available() else 0
    )
