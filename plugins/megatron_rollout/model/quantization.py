"""FP8, INT4 and MXFP4 quantization: validate and convert the weights of checkpoints and weight updates.

FP8: the tensor NAME comes with NAME_scale_inv or NAME_scale, which holds one scale per 128 x 128 block or a single
one. On Blackwell, trainers send NAME_scale_inv as DeepGEMM takes it. Each scale is then a power of two and is repeated for
every row, and an int32 holds the float32 exponents of four blocks, the first in its lowest byte.

INT4, as compressed-tensors packs it: NAME_packed holds eight values of a row per int32, and NAME_scale one scale per
group of a row's values. NAME_shape is redundant.

MXFP4, as gpt-oss stores its experts: for NAME [experts, inputs, outputs], NAME_blocks [experts, outputs, inputs / 32, 16]
holds two E2M1 values per byte, and NAME_scales the exponent of each block of 32.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F

FP8_BLOCK = 128
PACKED, SCALES = "_packed", ("_scale_inv", "_scale")
BLOCKS, EXPONENTS = "_blocks", "_scales"
_E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
_SUPPORTED = (
    "supported are FP8 per tensor or in blocks of 128 x 128, symmetric INT4 in groups by compressed-tensors "
    "(slime's converter: --is-symmetric), and gpt-oss's MXFP4; otherwise use the weights in bfloat16"
)
#: Splits a tensor's name into the weight that it belongs to and a suffix such as "_scale".
_COMPONENT = re.compile(r"(.*\.(?:weight|experts\.(?:gate_up|down)_proj(?:_bias)?))(_\w+|)")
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
        return list(quantization.get("weight_block_size") or ()) in ([], [FP8_BLOCK, FP8_BLOCK])
    if quantization.get("quant_method") == "mxfp4":
        return True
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
    """Return what is wrong with the tensors of one weight, or None. `parts` has their dtypes and shapes by name suffix."""
    if not name.endswith(".weight") and parts.keys() & {BLOCKS, EXPONENTS}:
        return _mxfp4_problem(name, parts)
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
        fits = list(scale_shape) in ([], [1], [1, 1], [math.ceil(size / FP8_BLOCK) for size in shape])
    return None if fits else f"{name}{suffix} has shape {list(scale_shape)} for a weight of {[rows, columns]}"


def _mxfp4_problem(name: str, parts: Mapping[str, TensorInfo]) -> str | None:
    if parts.keys() != {BLOCKS, EXPONENTS}:
        return f"{name} cannot be read from {', '.join(name + suffix for suffix in parts)}"
    (dtype, shape), (exponent_dtype, exponent_shape) = parts[BLOCKS], parts[EXPONENTS]
    if (dtype, exponent_dtype, len(shape), list(shape)) != (torch.uint8, torch.uint8, 4, [*exponent_shape, 16]):
        return (
            f"{name}{BLOCKS} is {dtype} {list(shape)} and {name}{EXPONENTS} {exponent_dtype} {list(exponent_shape)}, "
            "but MXFP4 has uint8 [experts, outputs, blocks, 16] and [experts, outputs, blocks]"
        )
    return None


def weights_among(names: Iterable[str]) -> list[tuple[str, str]]:
    """Return (weight name, name of the tensor with its values) for each weight, leaving out scales and shapes."""
    weights = [(name.removesuffix(PACKED).removesuffix(BLOCKS), name) for name in names]
    others = {weight + end for weight, _ in weights for end in (*SCALES, EXPONENTS, "_shape")}
    return [(weight, name) for weight, name in weights if name not in others]


def unpack_scales(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert FP8 scales from DeepGEMM's packed int32 format to float32 block scales, and return them by name.

    Raises:
        ValueError: Packed scales do not fit their weight, or differ between the rows of a block.
    """
    scales, are_repeated = {}, []
    for name, packed in tensors.items():
        weight = tensors.get(name.removesuffix(SCALES[0])) if name.endswith(SCALES[0]) else None
        if weight is None or weight.ndim != 2 or packed.dtype != torch.int32:
            continue
        rows, blocks = len(weight), math.ceil(weight.shape[1] / FP8_BLOCK)
        if list(packed.shape) != (wanted := [rows, math.ceil(blocks / 4)]):
            raise ValueError(
                f"{name} has shape {list(packed.shape)}, but the packed scales of a weight of {list(weight.shape)} "
                f"have {wanted}; {_SUPPORTED}"
            )
        firsts = packed[::FP8_BLOCK]
        are_repeated.append((firsts.repeat_interleave(FP8_BLOCK, 0)[:rows] == packed).all())
        bits = torch.arange(0, 32, 8, dtype=torch.int32, device=packed.device)
        exponents = (firsts[..., None] >> bits & 255).flatten(1)[:, :blocks]
        scales[name] = (exponents << 23).contiguous().view(torch.float32)
    results = torch.stack(are_repeated).tolist() if scales else []  # This waits for the device only once.
    for name, is_repeated in zip(scales, results, strict=True):
        if not is_repeated:
            raise ValueError(f"the packed scales in {name} differ between the rows of a block; {_SUPPORTED}")
    return scales


def dequantize(weight: torch.Tensor, scale: torch.Tensor, dim: int = 0, start: int = 0) -> torch.Tensor:
    """Dequantize FP8 to float32. `weight` may be the slice from `start` on along `dim`; `scale` is always whole."""
    scale = scale.float()
    if scale.numel() > 1:
        for axis, size in enumerate(weight.shape):
            first = start if axis == dim else 0
            scale = scale.repeat_interleave(FP8_BLOCK, axis).narrow(axis, first, size)
    return weight.float() * scale


@dataclass(frozen=True)
class Fp8Matrix:
    """An E4M3 matrix, or a slice of one, that has not been dequantized.

    Attributes:
        values: The part of the matrix from `start` on along `dim`.
        scale: The scales of the whole matrix: one per 128 x 128 block, or a single one.
    """

    values: torch.Tensor
    scale: torch.Tensor
    dim: int = 0
    start: int = 0

    @classmethod
    def quantize(cls, weight: torch.Tensor, start: int = 0) -> Fp8Matrix:
        """Quantize the rows from `start` on of a matrix. The largest magnitude in each block becomes E4M3's maximum."""
        rows, columns = weight.shape
        padded = F.pad(weight, (0, -columns % FP8_BLOCK, start, -(start + rows) % FP8_BLOCK))
        blocks = padded.unflatten(1, (-1, FP8_BLOCK)).unflatten(0, (-1, FP8_BLOCK))
        scale = blocks.abs().amax((1, 3)).float().clamp(min=1e-10) / torch.finfo(torch.float8_e4m3fn).max
        values = (blocks / scale[:, None, :, None]).to(torch.float8_e4m3fn).reshape(padded.shape)
        return cls(values[start : start + rows, :columns], scale, 0, start)

    @property
    def shape(self) -> torch.Size:
        return self.values.shape

    def narrow(self, dim: int, start: int, length: int) -> Fp8Matrix:
        """Slice a whole matrix, like `torch.narrow`."""
        return Fp8Matrix(self.values.narrow(dim, start, length), self.scale, dim, start)

    def dequantize(self) -> torch.Tensor:
        """Return the values in float32."""
        return dequantize(self.values, self.scale, self.dim, self.start)

    def scale_every(self, rows: int) -> torch.Tensor:
        """Return one scale per `rows` rows and 128 columns of the slice, which must begin at such a boundary."""
        scale, size = self.scale.float(), (math.ceil(self.shape[0] / rows), self.shape[1] // FP8_BLOCK)
        if scale.numel() == 1:
            return scale.expand(size)
        if rows < FP8_BLOCK:
            scale = scale.repeat_interleave(FP8_BLOCK // rows, 0)
        scale = scale[self.start // rows :] if self.dim == 0 else scale[:, self.start // FP8_BLOCK :]
        return scale[: size[0], : size[1]]


def unpacked(packed: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    """Dequantize INT4 to float32 [rows, columns].

    Args:
        packed: [rows, columns / 8]. Values are offset by 8, and the first is in the lowest bits.
        scale: [rows, groups].
    """
    bits = torch.arange(0, 32, 4, dtype=torch.int32, device=packed.device)
    weight = (packed[..., None] >> bits & 15).flatten(1) - 8
    return (weight.unflatten(1, (scale.shape[1], -1)) * scale[..., None].float()).flatten(1)


def expand_mxfp4(blocks: torch.Tensor, exponents: torch.Tensor) -> torch.Tensor:
    """Convert MXFP4 to bfloat16 [experts, inputs, outputs], which is exact. A byte's low half is its first value."""
    values = torch.tensor([*_E2M1, *(-value for value in _E2M1)], dtype=torch.bfloat16, device=blocks.device)
    pairs = torch.cartesian_prod(values, values).flip(1)  # The two values of each byte.
    out = values.new_empty(*blocks.shape[:-1], 32)
    # One expert at a time bounds the memory of the indices.
    for expert, expert_blocks, exponent in zip(out, blocks, exponents, strict=True):
        expert.copy_(pairs[expert_blocks.int()].flatten(-2) * exponent.view(torch.float8_e8m0fnu).bfloat16()[..., None])
    return out.flatten(-2).mT
