"""Export a checkpoint of the built-in trainer, whose files hold the state of one rank each."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.weights import WeightMap
from trainer_hooks.cells.ranks.snapshot import check_digest
from trainer_hooks.export.writing import Tensors, open_base, write_model
from trainer_hooks.trainer.checkpoint_files import mapped_rank, read_state, weight_mismatches
from trainer_hooks.trainer.task import task_files

#: The model's state dict on each TP rank of a pipeline stage.
type _Stage = Sequence[Mapping[str, torch.Tensor]]


def export_model(checkpoint: Path, base_model: str | None, directory: Path) -> str:
    """Write the actor in the folder `rollout-N` into `directory`, and return a summary."""
    state = read_state(checkpoint)
    task = task_files(checkpoint.parents[1] / "task")["hf_checkpoint"]  # The built-in task's model moves with its run.
    recorded = state.get("hf_checkpoint")  # Releases up to 0.7.0 lack it.
    is_moved_task = Path(task).exists() and not (recorded and Path(recorded).exists())
    base = open_base(base_model or (task if is_moved_task else recorded), state.get("configs", {}))
    digests = state["files"]["actor"]
    names, (tp, pp, ranks) = sorted(digests), map(int, re.findall(r"\d+", state["shards"]))

    def weights_of(rank: int) -> Mapping[str, torch.Tensor]:
        check_digest(file := checkpoint / "actor" / names[rank], digests[file.name])
        return dict(mapped_rank(file)["model"])

    stages = [[weights_of(first + rank) for rank in range(tp)] for first in range(0, ranks, ranks // pp)]
    architecture = read_architecture(base.directory)
    if mismatch := next(weight_mismatches([stage[0] for stage in stages], architecture, tp), None):
        raise ValueError(f"{checkpoint} has {mismatch}; name the model with which the run began in --hf-checkpoint")
    return write_model(_whole_tensors(architecture, stages), base, directory)


def _whole_tensors(architecture: Architecture, stages: Sequence[_Stage]) -> Tensors:
    first_layer = 0
    for stage in stages:
        for name in stage[0]:
            if architecture.tied_embeddings and name == "output_layer.weight":
                continue
            whole: dict[str, torch.Tensor] = {}
            for rank, weights in enumerate(stage):
                for part in WeightMap(architecture, len(stage), rank, first_layer).slices(name, weights[name]):
                    tensor = whole.setdefault(part.name, part.view.new_empty(part.shape))
                    tensor.narrow(part.dim, part.start, part.stop - part.start).copy_(part.view.reshape(part.own_shape))
            yield from whole.items()
        first_layer += len({name.split(".")[2] for name in stage[0] if name.startswith("decoder.layers.")})
