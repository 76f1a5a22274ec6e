"""The integer inputs of a step, at fixed device addresses for CUDA graphs, uploaded with one asynchronous copy."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import torch

from megatron_rollout.runtime.device import device, on_gpu


class StepInputs(dict[str, torch.Tensor]):
    """Flat int32 device arrays by name. Only the used part of the last array is copied, so it should be the largest."""

    def __init__(self, capacities: dict[str, int]) -> None:
        *starts, total = accumulate(map(_aligned, capacities.values()), initial=0)
        self._starts = dict(zip(capacities, starts, strict=True))
        self._capacities = capacities
        self._device = torch.zeros(total, dtype=torch.int32, device=device())
        # The host writes the next step while the copy of the current one may still be queued.
        self._staging = [
            (torch.zeros(total, dtype=torch.int32, pin_memory=on_gpu()), torch.cuda.Event()) for _ in range(2)
        ]
        super().__init__({name: self._device[start : start + capacities[name]] for name, start in self._starts.items()})

    def stacked(self, *names: str) -> torch.Tensor:
        """Return a view [names, capacity] of several arrays, so that one copy sets them.

        Raises:
            ValueError: The arrays are not consecutive, or differ in capacity.
        """
        start, size = self._starts[names[0]], self._capacities[names[0]]
        for index, name in enumerate(names):
            if (self._starts[name], self._capacities[name]) != (start + index * _aligned(size), size):
                raise ValueError(f"the step inputs {names} must be consecutive and of equal capacity")
        return self._device.as_strided((len(names), size), (_aligned(size), 1), start)

    def upload(self, arrays: dict[str, np.ndarray]) -> None:
        """Copy `arrays` to the start of the device arrays with their names. All other contents become undefined."""
        self._staging.reverse()
        staging, copied = self._staging[0]
        copied.synchronize()
        host, end = staging.numpy(), 0
        for name, array in arrays.items():
            assert array.size <= self._capacities[name], name
            start = self._starts[name]
            host[start : start + array.size] = array.ravel()
            end = max(end, start + array.size)
        self._device[:end].copy_(staging[:end], non_blocking=True)
        copied.record()


def _aligned(size: int) -> int:
    return -(-size // 32) * 32


def padded(array: np.ndarray, length: int, value: int = 0) -> np.ndarray:
    """Return `array` with rows of `value` added up to `length`."""
    out = np.full((length, *array.shape[1:]), value, np.int32)
    out[: len(array)] = array
    return out
