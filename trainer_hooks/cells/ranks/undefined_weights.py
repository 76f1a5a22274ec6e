"""Recognize weights that no training can have produced, so that they reach neither a checkpoint nor an export.

A GPU's memory that was released and mapped again holds zeros or leftovers, and reading it raises no error.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from trainer_hooks.cells.ranks.state import named_weights, weight_values


class UndefinedWeights(ValueError):
    """Weights are not finite, or their matrices are all zero."""


def checked_weights(
    weights: Iterable[tuple[str, Tensor]], part_of: Callable[[str], str]
) -> Iterator[tuple[str, Tensor]]:
    """Pass on named weights. Raise UndefinedWeights if one is not finite, or at the end if a part's matrices are all zero.

    `part_of` maps a weight's name to the name of its part. A single matrix may be zero, as LoRA's B is at the start.
    """
    matrices: Counter[str] = Counter()
    nonzero_parts = set()
    for name, weight in weights:
        values = weight_values(weight)
        if not all(tensor.isfinite().all() for tensor in values if tensor.element_size() > 1):  # Not the quantized data
            raise UndefinedWeights(f"the weight {name} is not finite")
        if weight.dim() > 1 and weight.is_floating_point():
            matrices[part := part_of(name)] += 1
            if part not in nonzero_parts and any(_has_nonzero(tensor) for tensor in values):
                nonzero_parts.add(part)
        yield name, weight
    for part, count in matrices.items():
        if count > 1 and part not in nonzero_parts:
            raise UndefinedWeights(f"all {count} matrices of {part} are zero")


def _has_nonzero(tensor: Tensor) -> bool:
    return bool((tensor.view(torch.uint8) if tensor.element_size() == 1 else tensor).any())


def check_model(chunks: Sequence[torch.nn.Module]) -> None:
    """Raise UndefinedWeights in all ranks of this world if the model of one has such weights. Collective.

    Trainable weights count separately, because they lie in Megatron's parameter buffer, and frozen ones do not.
    """
    weights = [pair for chunk in chunks for pair in named_weights(chunk)]
    trainable = {name for name, weight in weights if weight.requires_grad}
    problem = ""
    try:
        list(checked_weights(weights, lambda name: f"the {'trainable' if name in trainable else 'frozen'} weights"))
    except UndefinedWeights as error:
        problem = f"on rank {dist.get_rank()}, {error}"
    problems = [""] * dist.get_world_size()
    dist.all_gather_object(problems, problem)
    if any(problems):
        raise UndefinedWeights(next(filter(None, problems)))
