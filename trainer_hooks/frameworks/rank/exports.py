"""Let the framework write its --save-hf into a hidden folder, so that an interrupted export never looks like a model."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import torch.distributed as dist

from trainer_hooks.frameworks.checkpoints.destinations import EXPORT_MARKS, staging_folders
from trainer_hooks.runs.folders import is_same_directory

logger = logging.getLogger(__name__)


@contextlib.contextmanager
def staged_export(folder: str, hf_checkpoint: str) -> Iterator[Path]:
    """On all ranks, provide the folder for an export that rank 0 moves to `folder` after the block.

    The block must wait for the writes of all ranks. If it raises, an earlier export in `folder` stays as it is.
    """
    if is_same_directory(folder, hf_checkpoint):
        raise ValueError(f"--save-hf {folder} is --hf-checkpoint, which it would replace; name a new directory")
    beside, inside = staging_folders(folder)
    is_publisher = dist.get_rank() == 0
    for leftover in (beside, inside) if is_publisher else ():
        shutil.rmtree(leftover, ignore_errors=True)
    choice = [inside if os.path.isdir(folder) else beside]  # An existing folder may be a mount point.
    dist.broadcast_object_list(choice, src=0)
    (staging,) = choice
    try:
        yield staging
        if is_publisher:
            _publish(staging, Path(folder))
            logger.info("The export is now in %s.", folder)
    finally:
        if is_publisher:
            shutil.rmtree(staging, ignore_errors=True)


def _publish(staging: Path, folder: Path) -> None:
    """Rename the export, or move its files into a folder that exists. That one may also hold files of the user."""
    for file in filter(Path.is_file, staging.rglob("*")):
        with open(file, "rb") as written:
            os.fsync(written.fileno())
    if not folder.exists():
        staging.rename(folder)
        return
    names = {path.name for path in staging.iterdir()}
    outdated = names | {path.name for path in folder.glob("model*.safetensors*")}
    # Renaming is instant, whereas a kill during the deletion of a large model would leave neither export.
    (replaced := staging / "replaced").mkdir()
    for name in sorted(filter(lambda name: os.path.lexists(folder / name), outdated), key=_is_mark, reverse=True):
        (folder / name).rename(replaced / name)
    for name in sorted(names, key=_is_mark):
        (staging / name).rename(folder / name)


def _is_mark(name: str) -> bool:
    """Return whether a reader may take this file for the sign of a complete model. A framework's own marker is hidden."""
    return name in EXPORT_MARKS or name.startswith(".")
