"""Read Hugging Face checkpoints slice by slice, dequantizing weights and splitting fused MoE experts."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from megatron_rollout.model.quantization import (
    BLOCKS,
    EXPONENTS,
    PACKED,
    SCALES,
    Fp8Matrix,
    TensorInfo,
    check_tensors,
    config_problems,
    dequantize,
    expand_mxfp4,
    unpacked,
    weights_among,
)

INDEX = "model.safetensors.index.json"
SINGLE = "model.safetensors"
_FUSED = (".experts.gate_up_proj", ".experts.down_proj", ".experts.up_proj")
_DTYPES = {
    "F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "I64": torch.int64,
    "I32": torch.int32, "I8": torch.int8, "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2,
    "F8_E4M3FNUZ": torch.float8_e4m3fnuz, "F8_E5M2FNUZ": torch.float8_e5m2fnuz, "F8_E8M0": torch.float8_e8m0fnu,
}  # fmt: skip


def is_transposed(name: str, shape: Sequence[int], hidden_size: int) -> bool:
    """Return whether a checkpoint tensor holds fused experts as [experts, inputs, outputs], as in Qwen3-VL.

    The name is the same as for the usual [experts, outputs, inputs], so the shape decides.
    """
    if not name.endswith(_FUSED) or len(shape) != 3:
        return False
    usual_axis, swapped_axis = (shape[1], shape[2]) if name.endswith("down_proj") else (shape[2], shape[1])
    return usual_axis != hidden_size == swapped_axis


def fused_experts(name: str, shape: Sequence[int]) -> dict[str, tuple[int, slice]]:
    """Map each expert's weight name to its index in a fused tensor [experts, rows, columns]; {} for other tensors."""
    if not name.endswith(_FUSED) or len(shape) != 3:
        return {}
    experts, _, fused = name.rpartition(".")
    parts = fused.removesuffix("_proj").split("_")
    rows = shape[1] // len(parts)
    return {
        f"{experts}.{expert}.{part}_proj.weight": (expert, slice(position * rows, (position + 1) * rows))
        for expert in range(shape[0])
        for position, part in enumerate(parts)
    }


# -- files ------------------------------------------------------------------------------------------------------------


def _safe_open(path: Path) -> Any:
    """Open a safetensors file, adding its path to any error."""
    try:
        return safe_open(path, "pt")
    except SafetensorError as error:
        raise SafetensorError(f"{path}: {error}") from error


@contextlib.contextmanager
def _same_directory(directory: Path) -> Iterator[os.stat_result]:
    """Provide a directory's status, and raise FileNotFoundError if another directory takes its path meanwhile.

    The directory is held open, because a file system may otherwise give its inode number to a later version.
    """
    descriptor = os.open(directory, getattr(os, "O_PATH", os.O_RDONLY))
    try:
        yield os.fstat(descriptor)
        if not os.path.samestat(os.fstat(descriptor), directory.stat()):
            raise FileNotFoundError(f"{directory}: the checkpoint was replaced by another version while it was opened")
    finally:
        os.close(descriptor)


def stored_files(directory: Path) -> dict[str, str] | None:
    """Return the file of each tensor of a checkpoint, or None if the directory has only a configuration."""
    if (path := directory / INDEX).is_file():
        try:
            return dict(json.loads(path.read_text())["weight_map"])
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path}: not a valid safetensors index: {type(error).__name__}: {error}") from error
    if not (directory / SINGLE).is_file():
        return None
    with _safe_open(directory / SINGLE) as file:
        return dict.fromkeys(file.keys(), SINGLE)


class HFReader:
    """Reads slices of the weights in a checkpoint directory. `files` maps each weight to its file.

    Fused experts are listed one by one, unless they have biases. Either way, the fused tensor can be read too.

    All files are opened at once, so later changes to the directory have no effect.

    Raises:
        FileNotFoundError: There are no safetensors files, or the directory was replaced while they were opened.
        ValueError: The index is invalid, or the weights are quantized in an unsupported format.
        KeyError: A requested tensor is missing.
    """

    def __init__(self, directory: str | Path) -> None:
        self.directory = Path(directory)
        with _same_directory(self.directory) as status:
            if (listing := stored_files(self.directory)) is None:
                raise FileNotFoundError(
                    f"{self.directory}: neither {SINGLE} nor {INDEX} is there, so it has no weights to load"
                )
            self._stored = listing
            self._open = {file: _safe_open(self.directory / file) for file in sorted(set(self._stored.values()))}
            self._check_quantization()
        #: Identifies this version of the directory on every host that shares it.
        self.identity = status.st_ino, status.st_mtime_ns
        self.files = {name: self._stored[stored] for name, stored in weights_among(self._stored)}
        # Maps a weight's name to its fused tensor and its index in that tensor.
        self._fused: dict[str, tuple[str, tuple[int, slice]]] = {}
        self._transposed = self._find_transposed()
        for stored in [name for name in self.files if name.endswith(_FUSED) and f"{name}_bias" not in self.files]:
            file = self.files.pop(stored)
            for name, index in fused_experts(stored, self._untransposed_shape(stored)).items():
                self.files[name], self._fused[name] = file, (stored, index)

    def _find_transposed(self) -> set[str]:
        """Return the fused tensors that are stored as [experts, inputs, outputs], as in Qwen3-VL checkpoints."""
        transposed = set()
        for gate_up in self._stored:
            if gate_up.endswith(_FUSED[0]) and (down := gate_up.replace(*_FUSED[:2])) in self._stored:
                *_, inputs, outputs = self._slice(down).get_shape()
                if self._slice(gate_up).get_shape()[1:] == [outputs, 2 * inputs]:
                    transposed |= {gate_up, down}
        return transposed

    def _check_quantization(self) -> None:
        tensors: dict[str, TensorInfo] = {}
        for file in self._open.values():
            for name in self._stored.keys() & file.keys():
                header = file.get_slice(name)
                tensors[name] = _DTYPES.get(header.get_dtype(), torch.uint8), header.get_shape()
        config = self.directory / "config.json"
        try:
            if config.is_file() and (problem := next(config_problems(json.loads(config.read_text())), None)):
                raise ValueError(problem)
            check_tensors(tensors)
        except json.JSONDecodeError as error:
            raise ValueError(f"{config}: not valid JSON: {error}") from error
        except ValueError as error:
            raise ValueError(f"{self.directory}: {error}") from error

    def __contains__(self, name: str) -> bool:
        return name in self.files or (name.endswith(_FUSED) and name in self._stored)

    def fused_in(self, name: str) -> str | None:
        """Return the name of the fused tensor that holds an expert's weight, or None for any other weight."""
        return self._fused[name][0] if name in self._fused else None

    def whole(self, name: str) -> torch.Tensor:
        """Return a complete weight, without slicing it. This also works for a scalar."""
        shape = self.shape(name)
        return self(name, 0, 0, shape[0]) if shape else self._open[self._stored[name]].get_tensor(name)

    def __call__(self, name: str, dim: int, start: int, stop: int) -> torch.Tensor:
        """Return the range [start, stop) along `dim` of a weight. A quantized weight is converted to float32."""
        piece = self.keeping_fp8(name, dim, start, stop)
        return piece.dequantize() if isinstance(piece, Fp8Matrix) else piece

    def keeping_fp8(
        self, name: str, dim: int, start: int, stop: int, *, device: torch.device | str = "cpu"
    ) -> torch.Tensor | Fp8Matrix:
        """Return the range [start, stop) along `dim` of a weight. An FP8 (E4M3) weight is not dequantized.

        Other quantized weights are dequantized on `device`, because one CPU thread would take minutes per model.
        """
        for values, scales, expand in ((PACKED, "_scale", unpacked), (BLOCKS, EXPONENTS, expand_mxfp4)):
            if f"{name}{values}" in self._stored:
                rows = slice(start, stop) if dim == 0 else slice(None)
                piece = expand(*(self._slice(f"{name}{end}")[rows].to(device) for end in (values, scales)))
                return piece if dim == 0 else piece[:, start:stop]
        stored, index = self._fused.get(name, (name, None))
        tensor = self._slice(stored)
        if index is not None:
            tensor = tensor[index[0], :, index[1]].T if stored in self._transposed else tensor[index]
        piece = tensor[start:stop] if dim == 0 else tensor[:, start:stop]
        for end in SCALES:
            if f"{name}{end}" in self._stored:
                convert = Fp8Matrix if piece.dtype == torch.float8_e4m3fn else dequantize
                return convert(piece.to(device), self._slice(f"{name}{end}")[...].to(device), dim, start)
        return piece

    def shape(self, name: str) -> tuple[int, ...]:
        """Return the shape of a weight without reading its values."""
        if f"{name}{PACKED}" in self._stored:
            rows, columns = self._slice(f"{name}{PACKED}").get_shape()
            return rows, 8 * columns
        if name in self._fused:
            stored, (_, part) = self._fused[name]
            return part.stop - part.start, self._untransposed_shape(stored)[-1]
        if f"{name}{BLOCKS}" in self._stored:
            experts, outputs, blocks, _ = self._slice(f"{name}{BLOCKS}").get_shape()
            return experts, 32 * blocks, outputs
        return tuple(self._slice(name).get_shape())

    def _untransposed_shape(self, name: str) -> tuple[int, ...]:
        shape = tuple(self._slice(name).get_shape())
        return (shape[0], shape[2], shape[1]) if name in self._transposed else shape

    def _slice(self, name: str) -> Any:
        if name not in self._stored:
            raise KeyError(f"{self.directory}: no tensor {name!r}")
        return self._open[self._stored[name]].get_slice(name)
