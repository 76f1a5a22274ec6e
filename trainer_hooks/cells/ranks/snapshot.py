"""Write a rank's state to a checkpoint file in the background, and verify the file when reading it."""

from __future__ import annotations

import hashlib
import io
import os
from pathlib import Path
from typing import Any

import torch

from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.migrations.built_in import migrate_rank_state


class CheckpointDamaged(RuntimeError):
    """A checkpoint file is missing or differs from what was written."""


class Snapshot:
    """A serialized copy of a rank's state in CPU memory, so that training can continue while it is written."""

    def __init__(self, state: Any) -> None:
        self._file = io.BytesIO()
        torch.save(state, self._file)

    def write(self, path: Path) -> str:
        """Write the file atomically and return its digest. Raise OSError or CheckpointDamaged on failure."""
        partial = path.with_name(path.name + ".partial")
        # Release the buffer explicitly. If a traceback keeps it, Python 3.12.1's garbage collector can crash.
        with open(partial, "wb") as file, self._file.getbuffer() as data:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            written = hashlib.blake2b(data, digest_size=16).hexdigest()
        fault_point("checkpoint")
        if file_digest(partial) != written:
            raise CheckpointDamaged(f"{partial} is damaged: reading it back gave other data than was just written")
        os.replace(partial, path)
        return written


def check_digest(path: Path, digest: str) -> None:
    """Raise `CheckpointDamaged` if the file is missing or differs from what was written."""
    try:
        actual = file_digest(path)
    except OSError as cause:
        raise CheckpointDamaged(f"{path}: {cause.strerror}") from cause
    if actual != digest:
        raise CheckpointDamaged(f"{path} is damaged: it has digest {actual}, it was written with {digest}")


def read_state(path: Path, digest: str) -> Any:
    """Load a file written by `Snapshot.write`. Raise CheckpointDamaged if it is missing or its digest differs."""
    check_digest(path, digest)
    return migrate_rank_state(torch.load(path, map_location="cpu", weights_only=True))


def file_digest(path: Path) -> str:
    """Return the digest that `check_digest` expects."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()
