"""Export a checkpoint of slime or Miles with the framework's own conversion of tensors."""

from __future__ import annotations

import importlib.util
import resource
from argparse import Namespace
from contextlib import ExitStack
from pathlib import Path

from megatron_rollout.model.checkpoint import HFReader
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.export.distributed_checkpoint import INDEX, DistributedCheckpoint
from trainer_hooks.export.writing import Tensors, open_base, write_model
from trainer_hooks.frameworks.checkpoints.same_model import config_settings
from trainer_hooks.frameworks.seam.adapter import Adapter, frameworks, installed_adapter, use_adapter
from trainer_hooks.frameworks.seam.settings import Settings

_REMEDY = "Let the trainer export it instead: add `--num-rollout 0 --save-hf DIR` to the run's command"


def export_model(checkpoint: Path, base_model: str | None, directory: Path) -> str:
    """Write the model in the folder `iter_N` into `directory`, and return a summary."""
    if not (checkpoint / INDEX).exists():
        raise ValueError(f"{checkpoint} has no {INDEX}, so it is not in Megatron's format torch_dist. {_REMEDY}")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # Each rank has written its own files.
    with ExitStack() as files:
        stored = DistributedCheckpoint(checkpoint, files)
        options = stored.options
        adapter = use_adapter(_adapter_for(checkpoint, options))
        base_model = base_model or getattr(options, adapter.saved_base_option)
        base = open_base(base_model, config_settings(Settings(options).model or {}))
        options.hf_checkpoint = base_model
        converted = _explained(adapter, adapter.convert_to_hf(options, stored.parameters()))
        return write_model(_like(base, converted), base, directory)


def _adapter_for(checkpoint: Path, options: Namespace) -> Adapter:
    """Return the adapter of the framework that has written a checkpoint, because they lay out some models differently."""
    for adapter in map(installed_adapter, frameworks()):
        if any(mark in options for mark in adapter.saved_marks):
            if importlib.util.find_spec(adapter.package):
                return adapter
            remedy = "run this command in the run's own environment"
            raise ValueError(f"converting {checkpoint} needs {adapter.release}; {remedy}")
    raise ValueError(f"no supported release of a framework has written {checkpoint}; use its own converter")


def _explained(adapter: Adapter, converted: Tensors) -> Tensors:
    try:
        yield from converted
    except (OSError, CheckpointDamaged):
        raise
    except Exception as error:  # The converters assert, and read options that only a live trainer has.
        problem = f"{adapter.package} cannot convert this checkpoint here: {type(error).__name__}: {error}"
        raise ValueError(f"{problem}. {_REMEDY}") from error


def _like(base: HFReader, converted: Tensors) -> Tensors:
    """Pass on the tensors if each replaces one of the base model, which could otherwise pass as untrained."""
    for name, tensor in converted:
        shape = list(base.shape(name)) if name in base else None
        if shape != list(tensor.shape):
            difference = "which lacks it" if shape is None else f"where it has {shape}"
            raise ValueError(
                f"the checkpoint's {name} of the shape {list(tensor.shape)} does not fit {base.directory}, {difference}; "
                "export an actor, and name the model with which its run began in --hf-checkpoint"
            )
        yield name, tensor
