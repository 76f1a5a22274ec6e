"""Quantized weights: the one validation for checkpoints and updates, and dequantization.

FP8: the tensor NAME comes with NAME_scale_inv or NAME_scale, which holds one scale per 128 x 128 block or a single
one.

INT4, as compressed-tensors packs it: NAME_packed holds eight values of a row per int32, and NAME_scale one scale per
group of a row's values. NAME_shape is redundant.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

_FP8_BLOCK = 128
PACKED, SCALES = "_packed", ("_scale_inv", "_scale")
_SUPPORTED = (
    "supported are FP8 per tensor or in blocks of 128 x 128, and symmetric INT4 in groups by compressed-tensors "
    "(slime's converter: --is-symmetric); otherwise use the weights in bfloat16"
)
#: Splits a tensor's name into the weight that it belongs to and a suffix such as "_scale".
_COMPONENT = re.compile(r"(.*\.(?:weight|experts\.(?:gate_up|down)_proj))(_\w+|)")
_FP8 = (torch.float8_e4m3fn, torch.float8_e5m2, torch.float8_e4m3fnuz, torch.float8_e5m2fnuz)

#: A tensor's dtype and shape.
TensorInfo = tuple[torch.dtype, Sequence[int]]


def config_problems(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message if the `quantization_config` of a model config describes an unsupported format."""
    for level in (config, config.get("text_config") or {}):
        if (quantization := level.get("quantization_config")) and not _is_supported(quantization):
            yield f"quantization_config: this format of {quantization.get('quant_method')} is not supported; {_SUPPORTED}"


def _is_supported(quantization: Mapping[str, Any]) -> bool:
    if quantization.get("quant_method") == "fp8":
        return list(quantization.get("weight_block_size") or ()) in ([], [_FP8_BLOCK, _FP8_BLOCK])
    groups = [group.get("weights") or {} for group in quantization.get("config_groups", {}).values()]
    return quantization.get("format") == "pack-quantized" and all(
        (weights.get("type"), weights.get("num_bits"), weights.get("symmetric")) == ("int", 4, True)
        and weights.get("group_size")
        and weights.get("actorder") in (None, False, "weight", "static")  # The others permute the columns.
        and not quantization.get("transform_config")
        for weights in groups
    )


def check_tensors(tensors: Mapping[str, TensorInfo]) -> None:
    """Raise ValueError, naming the first few offenders, unless every weight is plain or in a supported format."""
    weights: dict[str, dict[str, TensorInfo]] = {}
    for name, info in tensors.items():
        if match := _COMPONENT.fullmatch(name):
            weights.setdefault(match[1], {})[match[2]] = info
    if problems := [problem for name, parts in weights.items() if (problem := _weight_problem(name, parts))]:
        more = f" (and {len(problems) - 3} more)" if len(problems) > 3 else ""
        raise ValueError(f"{'; '.join(problems[:3])}{more}; {_SUPPORTED}")


def _weight_problem(name: str, parts: Mapping[str, TensorInfo]) -> str | None:
    """Check the tensors of one weight, given by their suffixes."""
    if unknown := sorted(parts.keys() - {"", PACKED, *SCALES, "_shape"}):
        return f"{name}{unknown[0]} belongs to an unsupported quantization format"
    values, scales = parts.keys() & {"", PACKED}, parts.keys() & set(SCALES)
    if len(values) != 1 or len(scales) > 1:
        return f"{name} cannot be read from {', '.join(name + suffix for suffix in parts)}"
    packed = PACKED in parts
    dtype, shape = parts[values.pop()]
    if not packed and dtype.is_floating_point and dtype.itemsize > 1:
        return f"{name} has a scale but is not quantized ({dtype})" if scales else None
    if dtype not in ((torch.int32,) if packed else _FP8):
        return f"{name} has the unsupported dtype {dtype}"
    if not scales or (packed and "_scale" not in scales):
        return f"{name} is quantized, but {name}{'_scale' if packed else '_scale_inv'} is missing"
    if len(shape) != 2:
        return f"{name} has shape {list(shape)}, but a quantized tensor must be one matrix (one per expert)"
    (suffix,), (rows, columns) = scales, shape
    scale_dtype, scale_shape = parts[suffix]
    if not scale_dtype.is_floating_point:
        return f"{name}{suffix} has the unsupported dtype {scale_dtype}"
    if packed:
        columns *= 8
        fits = len(scale_shape) == 2 and scale_shape[0] == rows and scale_shape[1] > 0 and columns % scale_shape[1] == 0
    else:
        fits = list(scale_shape) in ([], [1], [1, 1], [math.ceil(size / _FP8_BLOCK) for size in shape])
    return None if fits else f"{name}{suffix} has shape {list(scale_shape)} for a weight of {[rows, columns]}"


def weights_among(names: Iterable[str]) -> list[tuple[str, str]]:
    """Return (weight name, name of the tensor with its values) for each weight, leaving out scales and shapes."""
    names = list(names)
    others = {name.removesuffix(PACKED) + end for name in names for end in (*SCALES, "_shape")}
    return [(name.removesuffix(PACKED), name) for name in names if name not in others]


def dequantize(weight: torch.Tensor, scale: torch.Tensor, dim: int = 0, start: int = 0) -> torch.Tensor:
    """Dequantize FP8 to float32. `weight` may be the slice from `start` on along `dim`; `scale` is always whole."""
    scale = scale.float()
    if scale.numel() > 1:
        for axis, size in enumerate(weight.shape):
            first = start if axis == dim else 0
            scale = scale.repeat_interleave(_FP8_BLOCK, axis).narrow(axis, first, size)
    return weight.float() * scale


def unpacked(packed: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    """Dequantize INT4 to float32 [rows, columns].

    Args:
        packed: [rows, columns / 8]. Values are offset by 8, and the first is in the lowest bits.
        scale: [rows, groups].
    """
    bits = torch.arange(0, 32, 4, dtype=torch.int32, device=packed.device)
    weight = (packed[..., None] >> bits & 15).flatten(1) - 8
    return (weight.unflatten(1, (scale.shape[1], -1)) * scale[..., None].float()).flatten(1)
