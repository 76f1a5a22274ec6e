"""Hugging Face checkpoints, read slice by slice. Quantised weights, also those that a trainer sends, become numbers.

FP8: beside the tensor NAME there is NAME_scale_inv, a scale for each block of 128 x 128, or NAME_scale, one for all. INT4,
as the package compressed-tensors packs it: NAME_packed has eight numbers of a row in each int32, and NAME_scale a scale for
each group of a row's numbers. NAME_shape comes with it and says nothing new.

Each expert has tensors of its own here, also where a checkpoint or a trainer has those of a layer fused.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from megatron_rollout.model.quantization import PACKED, SCALES, dequantised, unpacked, weights_among

INDEX = "model.safetensors.index.json"
SINGLE = "model.safetensors"
_FUSED = (".experts.gate_up_proj", ".experts.down_proj")


def fused_experts(name: str, shape: Sequence[int]) -> dict[str, tuple[int, slice]]:
    """{name of one expert's weight: its index} in a tensor of all of them, [experts, rows, columns]; empty for any other."""
    if not name.endswith(_FUSED) or len(shape) != 3:
        return {}
    experts, _, fused = name.rpartition(".")
    parts = fused.removesuffix("_proj").split("_")
    rows = shape[1] // len(parts)
    return {
        f"{experts}.{expert}.{part}_proj.weight": (expert, slice(place * rows, (place + 1) * rows))
        for expert in range(shape[0])
        for place, part in enumerate(parts)
    }


# -- files ------------------------------------------------------------------------------------------------------------


def _safe_open(path: Path) -> Any:
    """safetensors' own errors do not say which file they are about."""
    try:
        return safe_open(path, "pt")
    except SafetensorError as error:
        raise SafetensorError(f"{path}: {error}") from error


def _read_index(path: Path) -> dict[str, str]:
    """{tensor: file}."""
    try:
        return dict(json.loads(path.read_text())["weight_map"])
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{path}: no index of tensors: {type(error).__name__}: {error}") from error


class HFReader:
    """Slices of the weights of a Hugging Face checkpoint directory, those of quantised ones as numbers.

    files: {weight: its file}.

    Every file is open from the beginning on: what becomes of the directory later does not matter. Raises FileNotFoundError
    without safetensors files, or if the directory was replaced while they were being opened; ValueError for an index that is
    none, KeyError for a missing tensor. All name the directory.
    """

    def __init__(self, directory: str | Path) -> None:
        self.directory = Path(directory)
        before = self.directory.stat()
        if (self.directory / INDEX).is_file():
            self._stored = _read_index(self.directory / INDEX)
        elif (self.directory / SINGLE).is_file():
            with _safe_open(self.directory / SINGLE) as file:
                self._stored = dict.fromkeys(file.keys(), SINGLE)
        else:
            raise FileNotFoundError(f"{self.directory}: neither {SINGLE} nor {INDEX} is there")
        self._open = {file: _safe_open(self.directory / file) for file in sorted(set(self._stored.values()))}
        self.files = {name: self._stored[stored] for name, stored in weights_among(self._stored)}
        self._fused: dict[str, tuple[str, tuple[int, slice]]] = {}  # {weight: the tensor that it is in, and where}
        for stored in [name for name in self.files if name.endswith(_FUSED)]:
            if any(f"{stored}{end}" in self._stored for end in SCALES):
                raise ValueError(f"{self.directory}: {stored}: quantised experts need tensors of their own")
            file = self.files.pop(stored)
            for name, index in fused_experts(stored, self.shape(stored)).items():
                self.files[name], self._fused[name] = file, (stored, index)
        after = self.directory.stat()
        if (before.st_dev, before.st_ino) != (after.st_dev, after.st_ino):
            raise FileNotFoundError(f"{self.directory}: it was replaced by another version")
        #: of the directory, the same on every host that shares it
        self.identity = after.st_ino, after.st_mtime_ns

    def __contains__(self, name: str) -> bool:
        return name in self.files

    def __call__(self, name: str, dim: int, start: int, stop: int) -> torch.Tensor:
        if f"{name}{PACKED}" in self._stored:
            rows = slice(start, stop) if dim == 0 else slice(None)
            piece = unpacked(self._slice(f"{name}{PACKED}")[rows], self._slice(f"{name}_scale")[rows])
            return piece if dim == 0 else piece[:, start:stop]
        stored, index = self._fused.get(name, (name, None))
        tensor = self._slice(stored) if index is None else self._slice(stored)[index]
        piece = tensor[start:stop] if dim == 0 else tensor[:, start:stop]
        for end in SCALES:
            if f"{name}{end}" in self._stored:
                return dequantised(piece, self._slice(f"{name}{end}")[...], dim, start)
        return piece

    def shape(self, name: str) -> tuple[int, ...]:
        if f"{name}{PACKED}" in self._stored:
            rows, columns = self._slice(f"{name}{PACKED}").get_shape()
            return rows, 8 * columns
        if name in self._fused:
            stored, (_, part) = self._fused[name]
            return part.stop - part.start, self.shape(stored)[-1]
        return tuple(self._slice(name).get_shape())

    def _slice(self, name: str) -> Any:
        if name not in self._stored:
            raise KeyError(f"{self.directory}: no tensor {name!r}")
        return self._open[self._stored[name]].get_slice(name)
