"""Read the weights and the options in one of Megatron's `torch_dist` checkpoints, one layer at a time.

This imports no Megatron, whose Transformer Engine needs a GPU's driver.
"""

from __future__ import annotations

import io
import itertools
import pickle
import re
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import MetadataIndex, TensorStorageMetadata

from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged

#: torch's list of the byte ranges in which the shards hold each tensor.
INDEX = ".metadata"
_NO_WEIGHT = re.compile(r"(^|\.)(optimizer|_extra_state|rng_state|rerun_state_machine_state)\b")
#: Megatron stacks equal layers, and then a layer's experts, along leading axes. These are the marks of that in a key.
_STACKED_LAYERS = re.compile(r"\.layers\.(?!\d)")
_STACKED_EXPERTS = ".experts.experts."


class _Foreign(Namespace):
    """Stands for an object of a class from Megatron, the framework or the user, and keeps its attributes."""

    def __init__(self, *_: object, **__: object) -> None: ...

    def __setstate__(self, state: object) -> None:
        vars(self).update(state if isinstance(state, dict) else {})

    __hash__ = object.__hash__  # type: ignore[assignment]


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        is_known = module.partition(".")[0] in {"torch", "__builtin__", "copy_reg", *sys.stdlib_module_names}
        return super().find_class(module, name) if is_known else _Foreign


class DistributedCheckpoint:
    """A checkpoint whose files stay open `until` that stack closes, so that a live run may delete it meanwhile.

    Raises:
        OSError: A file is missing.
        CheckpointDamaged: A file is damaged.
    """

    def __init__(self, path: Path, until: ExitStack) -> None:
        self._path = path
        try:
            index = _Unpickler(io.BytesIO((path / INDEX).read_bytes())).load()
        except (EOFError, pickle.UnpicklingError) as error:
            raise CheckpointDamaged(f"{path / INDEX} is damaged: {error}") from error
        self._shapes: dict[str, TensorStorageMetadata] = {
            key: entry
            for key, entry in index.state_dict_metadata.items()
            if isinstance(entry, TensorStorageMetadata) and not _NO_WEIGHT.search(key)
        }
        # Newer releases of megatron-core store the options among the shards.
        common = next((part for part in index.storage_data if part.fqn.startswith("common_state")), None)
        self._ranges = {
            part: at for part, at in index.storage_data.items() if part.fqn in self._shapes or part is common
        }
        names = {at.relative_path for at in self._ranges.values()}
        self._files = {name: until.enter_context(open(path / name, "rb")) for name in names}  # noqa: SIM115
        state = self._read(common)[0] if common else _parsed(path / "common.pt", (path / "common.pt").read_bytes())
        #: The options with which Megatron has written the checkpoint.
        self.options = Namespace(**vars(state["args"]))

    def parameters(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield each whole parameter under its name in a model without parallelism, whose experts are grouped."""
        for key, entry in self._shapes.items():
            has_layers, has_experts = bool(_STACKED_LAYERS.search(key)), _STACKED_EXPERTS in key
            axes = has_layers + has_experts
            chunks = defaultdict(list)
            for chunk in entry.chunks:
                chunks[tuple(chunk.offsets[:axes])].append(chunk)
            for position in itertools.product(*map(range, entry.size[:axes])):
                name = _STACKED_LAYERS.sub(f".layers.{position[0]}.", key, 1) if has_layers else key
                if has_experts:
                    name = f"{name.replace(_STACKED_EXPERTS, '.experts.')}{position[-1]}"
                yield name, self._joined(key, chunks[position], axes)

    def _joined(self, key: str, chunks: list[Any], axes: int) -> torch.Tensor:
        """Join the ranks' chunks of one parameter. Their first `axes` axes have the size 1."""
        entry = self._shapes[key]
        whole = torch.empty(entry.size[axes:], dtype=entry.properties.dtype)
        if sum(chunk.sizes.numel() for chunk in chunks) != whole.numel():
            raise CheckpointDamaged(
                f"{self._path}: the stored parts of {key} do not add up to its shape, {list(entry.size)}"
            )
        for chunk in chunks:
            ranges = zip(chunk.offsets[axes:], chunk.sizes[axes:], strict=True)
            part = whole[tuple(slice(start, start + size) for start, size in ranges)]
            part.copy_(self._read(MetadataIndex(key, chunk.offsets)).reshape(part.shape))
        return whole

    def _read(self, part: MetadataIndex) -> Any:
        at = self._ranges[part]
        file = self._files[at.relative_path]
        file.seek(at.offset)
        return _parsed(self._path / at.relative_path, file.read(at.length))


def _parsed(path: Path, data: bytes) -> Any:
    pickles = SimpleNamespace(Unpickler=_Unpickler, load=pickle.load, __name__=__name__)
    try:
        return torch.load(io.BytesIO(data), map_location="cpu", weights_only=False, pickle_module=pickles)
    except Exception as error:  # A damaged archive can raise almost anything.
        raise CheckpointDamaged(f"{path} is damaged ({error!r:.100}); export an earlier checkpoint") from error
