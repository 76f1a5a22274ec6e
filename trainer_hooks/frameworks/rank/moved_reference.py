"""Keep the reference model across a resume, once --ref-update-interval has moved it. The frameworks do not save it.

Right after an update, it equals the actor. Otherwise each part of it is saved in the checkpoint's folder `reference`.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn import Module

from megatron_rollout.runtime.directories import replacing
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.record import weights_part
from trainer_hooks.frameworks.options.reference_updates import ACTOR, FOLDER, equals_actor
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings

type _Backups = Mapping[str, Mapping[str, Any]]


def save_reference(args: Namespace, rollout: int, chunks: Sequence[Module], backups: _Backups) -> None:
    """Write the moved reference model before the checkpoint of `rollout` is saved. Collective over the cell."""
    if "ref" not in backups or equals_actor(args, rollout):
        return
    file = _file(view(args).save, rollout, chunks)
    names = [""] * dist.get_world_size()
    dist.all_gather_object(names, file.name)
    if names.index(file.name) == dist.get_rank():  # Data-parallel ranks hold the same part.
        file.parent.mkdir(parents=True, exist_ok=True)
        with replacing(file) as output:
            torch.save(backups["ref"], output)


def saved_reference(args: Namespace, rollout: int, chunks: Sequence[Module], backups: _Backups) -> Mapping[str, Any]:
    """Return this rank's part of the reference model at the loaded checkpoint, or {} if --ref-load holds that model."""
    if (source := Settings(args).loaded_reference) != FOLDER:
        return backups["actor"] if source == ACTOR else {}
    if not (file := _file(load := view(args).load, rollout, chunks)).exists():
        raise CheckpointDamaged(
            f"{file.parent} holds the updated reference model for another model parallelism. Resume with the checkpoint's "
            "until --ref-update-interval has updated it again. Or delete that folder, and take the actor for it with "
            f"--ref-load {load}."
        )
    return dict(torch.load(file, map_location="cpu", weights_only=True, mmap=True))


def _file(directory: str, rollout: int, chunks: Sequence[Module]) -> Path:
    """Return the file for this rank's part. Its name has the actor's checksum, so that no other save's is found."""
    part, checksum = weights_part(chunks)
    return path_of(directory, rollout) / FOLDER / f"{part}-{checksum}.pt"
