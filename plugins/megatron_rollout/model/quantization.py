"""FP8 and INT4 quantization: weights are dequantized when they are loaded."""

from __future__ import annotations

from collections.abc import Iterable

import torch

_FP8_BLOCK = 128
PACKED, SCALES = "_packed", ("_scale_inv", "_scale")


def weights_among(names: Iterable[str]) -> list[tuple[str, str]]:
    """(name, name of the tensor with its numbers) of each weight, without the tensors that only belong to one."""
    names = list(names)
    others = {name.removesuffix(PACKED) + end for name in names for end in (*SCALES, "_shape")}
    return [(name.removesuffix(PACKED), name) for name in names if name not in others]


def dequantised(weight: torch.Tensor, scale: torch.Tensor, dim: int = 0, start: int = 0) -> torch.Tensor:
    """FP8 weights as numbers. scale: one for all, or one for each block of the whole tensor, of which `weight` is the part
    from `start` on along `dim`."""
    if scale.numel() > 1:
        for axis, size in enumerate(weight.shape):
            first = start if axis == dim else 0
            scale = scale.repeat_interleave(_FP8_BLOCK, axis).narrow(axis, first, size)
    return weight.float() * scale


def unpacked(packed: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    """INT4 weights as numbers [rows, columns]. packed: [rows, columns / 8], the first number in the lowest bits, each 8 more
    than it is. scale: [rows, groups]."""
    bits = torch.arange(0, 32, 4, dtype=torch.int32, device=packed.device)
    weight = (packed[..., None] >> bits & 15).flatten(1) - 8
    return (weight.unflatten(1, (scale.shape[1], -1)) * scale[..., None].float()).flatten(1)
