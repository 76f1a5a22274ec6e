"""Find the files of a checkpoint that are missing or cut short, as an interrupted copy or a purge leaves them.

Only the checkpoint's index and the ends of its other files are read. An I/O error proves no damage, so it yields nothing:
the ranks then meet it too, and the launcher waits for the storage as in any outage.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pickle
from collections.abc import Iterator
from pathlib import Path

from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import (
    holds_adapter,
    open_samples_file,
    path_of,
    refresh,
    saved_position,
)
from trainer_hooks.runs.folders import MARK

#: torch's list of the byte ranges in which the shards hold each tensor.
_INDEX = ".metadata"
#: `torch.save` writes a ZIP archive. These are its first bytes, and those of the record of 22 bytes that ends it.
_ZIP_START, _ZIP_END, _ZIP_END_BYTES = b"PK\x03\x04", b"PK\x05\x06", 22


def damage_of_checkpoint(directory: str, rollout: int, *, with_optimizer: bool) -> list[str]:
    """Describe each damaged file of a checkpoint. Unless `with_optimizer`, the optimizer's shards need not be there."""
    refresh(directory, rollout)
    checkpoint = path_of(directory, rollout)
    with contextlib.suppress(OSError):
        archives = {*checkpoint.glob("*.pt"), *checkpoint.glob("*/*.pt")}
        found = [problem for file in sorted(archives) for problem in _cut_archive(file)]
        if holds_adapter(directory, rollout):
            return [*found, *_missing_adapter_states(checkpoint)]
        return [*found, *_damaged_shards(checkpoint, with_optimizer)]
    return []


def damage_of_position(directory: str, rollout: int) -> list[str]:
    """Describe each damaged file of a dataset position. The caller decides whether the position may be missing."""
    found: list[str] = []
    with contextlib.suppress(OSError):
        found += _cut_archive(saved_position(directory, rollout))
        if _last_bytes(file := open_samples_file(directory, rollout), 1) != pickle.STOP:
            found.append(f"{file} is cut short")
    return found


def _damaged_shards(checkpoint: Path, with_optimizer: bool) -> Iterator[str]:
    """Compare a distributed checkpoint's files with its index. Other formats have nothing to compare them with."""
    # A name counts as missing only if its folder can be listed. A link into storage that is not mounted is listed too.
    names = set(os.listdir(checkpoint))
    try:
        if json.loads((checkpoint / MARK).read_bytes()).get("sharded_backend") != "torch_dist":
            return
    except ValueError:
        yield f"{checkpoint / MARK} is cut short"
        return
    if _INDEX not in names:
        yield f"{checkpoint / _INDEX} is missing"
        return
    from torch.distributed.checkpoint import FileSystemReader

    try:
        ranges = FileSystemReader(checkpoint).read_metadata().storage_data
    except (EOFError, pickle.UnpicklingError):
        yield f"{checkpoint / _INDEX} is cut short"
        return
    sizes: dict[str, int] = {}
    for index, stored in ranges.items():
        if with_optimizer or "optimizer." not in index.fqn:
            sizes[stored.relative_path] = max(sizes.get(stored.relative_path, 0), stored.offset + stored.length)
    if not any(index.fqn.startswith("common_state") for index in ranges):  # Newer releases put it among the shards.
        sizes["common.pt"] = 0
    for name, expected in sorted(sizes.items()):
        if name not in names:
            yield f"{checkpoint / name} is missing"
        elif (size := _size(checkpoint / name)) < expected:
            yield f"{checkpoint / name} has only {size:,} of its {expected:,} bytes"


def _missing_adapter_states(checkpoint: Path) -> Iterator[str]:
    """Name the ranks' files that a LoRA checkpoint lacks."""
    with contextlib.suppress(ValueError):  # The adapter explains a damaged manifest.
        for name in adapters.digests_of(adapters.read_manifest(checkpoint)):
            steps = itertools.accumulate(Path(name).parts, Path.joinpath, initial=checkpoint)
            if any(entry.name not in os.listdir(folder) for folder, entry in itertools.pairwise(steps)):
                yield f"{checkpoint / name} is missing"


def _cut_archive(path: Path) -> Iterator[str]:
    """Name a file that begins as `torch.save` writes it, or with nothing or zeros, and lacks the archive's end."""
    with open(path, "rb") as file:
        is_archive = _ZIP_START.startswith(file.read(len(_ZIP_START)).rstrip(b"\0"))
    if is_archive and not _last_bytes(path, _ZIP_END_BYTES).startswith(_ZIP_END):
        yield f"{path} is cut short"


def _size(path: Path) -> int:
    """Return a file's size. Opening it makes NFS ask the server, whereas `stat` may answer from the time of the save."""
    with open(path, "rb") as file:
        return file.seek(0, os.SEEK_END)


def _last_bytes(path: Path, count: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - count))
        return file.read()
