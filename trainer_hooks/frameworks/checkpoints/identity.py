"""Tell which driver has written a checkpoint, from its contents.

Each driver draws an identity and puts it into its options, which Megatron saves in every checkpoint. The identity stays with
a checkpoint that is moved or copied, and is lost when another program overwrites it. A LoRA adapter's checkpoint has
no options, so its identity stands in the file that completes it.
"""

from __future__ import annotations

import logging
import warnings
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import Any

from trainer_hooks.frameworks.checkpoints import adapters, directories
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.directory import run_name
from trainer_hooks.runs.folders import is_same_directory, tracked

logger = logging.getLogger(__name__)


def identity_of(directory: str, rollout: int) -> str | None:
    """Return the identity (ID) of the driver that wrote a checkpoint, or None if its options cannot be read.

    The identity is "" for a checkpoint of the framework alone, or of a release up to 24cfd57.
    """
    if directories.holds_adapter(directory, rollout):
        return _read(adapters.identity_of, path_of(directory, rollout))
    options = saved_options(directory, rollout)
    return None if options is None else Settings(options).checkpoint_identity


def identity_in(folder: Path) -> str | None:
    """Return the identity of the checkpoint in a folder of any trainer."""
    return (
        identity_of(str(folder.parent), int(folder.name[-7:])) if folder.name.startswith("iter_") else run_name(folder)
    )


def saved_options(directory: str, rollout: int) -> Namespace | None:
    """Return the options with which Megatron wrote a checkpoint, or None if it has none that can be read."""
    return common_state(directory, rollout).get("args")


def common_state(directory: str, rollout: int) -> dict[str, Any]:
    """Return the part of a checkpoint that is not sharded, or {} if it has none that can be read."""
    return _read(_common_state, path_of(directory, rollout)) or {}


def _read[T](reader: Callable[[Path], T], path: Path) -> T | None:
    try:
        return reader(path)
    except Exception as error:  # A save may have stopped anywhere. `damage.py` checks what a launch loads.
        logger.warning("Cannot tell which run has written %s: %r", path, error)
        return None


def loaded_rollout(args: Namespace) -> int | None:
    """Return the rollout of the training checkpoint that a role's options select, or None if they select only weights."""
    options = view(args)
    if (resumed := resumed_rollout(args, options.load)) is not None:
        return resumed
    latest = None if options.finetune else tracked(options.load)
    if latest is None:
        return None
    step = options.ckpt_step
    if step is None or (step == 0 and not directories.tracks_adapters(options.load)):  # Megatron takes 0 for no step.
        return latest
    return int(step)


def resumed_rollout(args: Namespace, directory: str | None) -> int | None:
    """Return the rollout whose checkpoint in `directory` this launch resumes or branches from, or None.

    The tracker file cannot tell, because it names that checkpoint only after the load.
    """
    chosen = filter(None, (Settings(args).resumes_from, *Settings(args).branch.values()))
    return next((rollout for path, rollout in chosen if is_same_directory(path, directory)), None)


def _common_state(path: Path) -> dict[str, Any]:
    """Read the part of a checkpoint that is not sharded, or return {} if there is none."""
    for file in (*path.glob("common.pt"), *path.glob("mp_rank_00*/model_optim_rng.pt")):
        import torch

        return dict(torch.load(file, map_location="cpu", weights_only=False, mmap=True))
    if (path / ".metadata").exists():  # Newer releases of megatron-core store it among the shards.
        from megatron.core.dist_checkpointing import load_common_state_dict
        from torch.distributed.checkpoint import CheckpointException

        try:
            with warnings.catch_warnings(action="ignore"):  # torch says that this process is in no process group.
                return dict(load_common_state_dict(str(path)))
        except CheckpointException as error:  # This class does not derive from Exception.
            raise next(iter(error.failures.values()))[0] from None
    return {}
