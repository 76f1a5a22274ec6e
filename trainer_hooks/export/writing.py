"""Write a Hugging Face model into a new directory, which appears only when it is complete."""

from __future__ import annotations

import json
import os
import re
import shutil
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from megatron_rollout.model.checkpoint import INDEX, HFReader
from megatron_rollout.model.config_summary import changed_settings, summarize_config
from megatron_rollout.model.weights import copy_description
from trainer_hooks.cells.ranks.undefined_weights import UndefinedWeights, checked_weights

type Tensors = Iterable[tuple[str, torch.Tensor]]

_SHARD_BYTES = 4 << 30
#: A model with tied embeddings may store this copy of them, which training has outdated.
_HEAD = "lm_head.weight"


def check_new(directory: Path) -> None:
    """Raise ValueError unless `new_directory` can take this path."""
    if os.path.ismount(directory):
        raise ValueError(f"{directory} is a mount point, which cannot be replaced; name a new directory inside it")
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ValueError(f"{directory} is not an empty directory, and an export replaces nothing; name a new one")


@contextmanager
def new_directory(directory: Path) -> Iterator[Path]:
    """Provide a folder that becomes `directory` after the block, or is deleted if the block raises."""
    partial = directory.with_name(f".{directory.name}.partial-{uuid.uuid4().hex[:8]}")
    partial.mkdir(parents=True)
    try:
        yield partial
        for file in partial.iterdir():
            file.chmod(partial.stat().st_mode & 0o666)  # safetensors ignores the umask.
            with open(file, "rb") as written:
                os.fsync(written.fileno())
        check_new(directory)
        partial.rename(directory)  # This fails too if another process has put a file there.
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def open_base(directory: str | None, settings: Mapping[str, Any]) -> HFReader:
    """Open the model with which a run began. `settings` is the summary of its config that the checkpoint has recorded."""
    remedy = "name the Hugging Face model with which the run began in --hf-checkpoint"
    if directory is None:
        raise ValueError(f"this checkpoint does not say where its base model is; {remedy}")
    if not Path(directory, "config.json").is_file():
        raise ValueError(f"the base model {directory} has no config.json; {remedy}")
    if changes := changed_settings(settings, summarize_config(directory)):
        raise ValueError(f"{directory} is another model, since the run had {', '.join(changes)}; {remedy}")
    return HFReader(directory)


def write_model(trained: Tensors, base: HFReader, directory: Path) -> str:
    """Write the trained tensors, and the other tensors, the config and the tokenizer of `base`. Return a summary."""
    files: dict[str, str] = {}
    sizes: Counter[torch.dtype] = Counter()

    def write(tensors: Tensors) -> None:
        for shard in _shards(tensors):
            name = f"model-{len(set(files.values())) + 1:05d}.safetensors"
            save_file(shard, directory / name, metadata={"format": "pt"})
            files.update(dict.fromkeys(shard, name))
            for tensor in shard.values():
                sizes[tensor.dtype] += tensor.nbytes
            shard.clear()

    write(checked(trained))
    summary, dtype = f"{len(files)} tensors from the checkpoint", max(sizes, key=sizes.__getitem__)
    others = [
        name for name in base.files if not (name in files or base.fused_in(name) in files or name.endswith(_HEAD))
    ]
    write((name, base.whole(name)) for name in others)
    index = {"metadata": {"total_size": sizes.total()}, "weight_map": files}
    (directory / INDEX).write_text(json.dumps(index, indent=1, sort_keys=True))
    copy_description(base.directory, directory, dtype)
    return summary + (
        f", and {len(others)} untrained ones, such as {others[0]}, from {base.directory}" if others else ""
    )


def checked(trained: Tensors) -> Tensors:
    """Pass on a checkpoint's tensors, and raise ValueError if one is not finite or all matrices of a layer are zero.

    A checkpoint does not show which rank has written a matrix, but a rank that has lost its weights has lost whole layers.
    """

    def layer_of(name: str) -> str:
        return layer[0] if (layer := re.match(r".*?\blayers\.\d+", name)) else "the embeddings and the output layer"

    try:
        yield from checked_weights(trained, layer_of)
    except UndefinedWeights as error:
        raise ValueError(
            f"the checkpoint does not hold a trained model, because {error}. Export an earlier one, or see "
            '"Faults that may have harmed a stored run" in CHANGELOG.md'
        ) from None


def _shards(tensors: Tensors) -> Iterator[dict[str, torch.Tensor]]:
    """Group copies of the tensors by file. safetensors takes no views."""
    shard, size = {}, 0
    for name, tensor in tensors:
        shard[name] = tensor.clone(memory_format=torch.contiguous_format)
        if (size := size + tensor.nbytes) >= _SHARD_BYTES:
            yield shard
            shard, size = {}, 0
    if shard:
        yield shard
