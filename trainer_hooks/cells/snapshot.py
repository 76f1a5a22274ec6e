"""Write a rank's training state to a file with a checksum, and read it back."""

from __future__ import annotations

import hashlib
import io
import os
from pathlib import Path
from typing import Any

import torch

from megatron_rollout.fault_injection import fault_point
from trainer_hooks.compat.stored_runs import migrate_rank_state


class CheckpointDamaged(RuntimeError):
    """A file of a checkpoint is not the one that was written; the message names it."""


class Snapshot:
    """A copy in host memory: a checkpoint costs the trainer the time of that copy, and the memory until it is written."""

    def __init__(self, state: Any) -> None:
        self._file = io.BytesIO()
        torch.save(state, self._file)

    def write(self, path: Path) -> str:
        """Write the file whole, or not at all; returns its digest. Raises OSError, CheckpointDamaged."""
        partial = path.with_name(path.name + ".partial")
        # a buffer that an error's traceback keeps can crash Python 3.12.1's garbage collection
        with open(partial, "wb") as file, self._file.getbuffer() as data:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            written = hashlib.blake2b(data, digest_size=16).hexdigest()
        fault_point("checkpoint")
        digest = _digest(partial)
        if digest != written:
            raise CheckpointDamaged(f"{partial} does not hold what was written to it")
        os.replace(partial, path)
        return digest


def check_digest(path: Path, digest: str) -> None:
    """Raise `CheckpointDamaged` if the file is missing or differs from what was written."""
    try:
        found = _digest(path)
    except OSError as cause:
        raise CheckpointDamaged(f"{path}: {cause.strerror}") from cause
    if found != digest:
        raise CheckpointDamaged(f"{path} is damaged: it has digest {found}, it was written with {digest}")


def read_state(path: Path, digest: str) -> Any:
    """Verify and load a file that `Snapshot.write` wrote, in this or an earlier release."""
    check_digest(path, digest)
    return migrate_rank_state(torch.load(path, map_location="cpu", weights_only=True))


def _digest(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()
