"""Compare the weights in a checkpoint's rank files with the model that is about to load them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

import torch

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.weights import WeightMap, hf_shapes


def weight_mismatches(
    stages: Sequence[Mapping[str, torch.Tensor]], model: Architecture, tp: int, *, critic: bool = False
) -> Iterator[str]:
    """Describe how saved weights differ from `model`. `stages` has the state dict of one rank per pipeline stage."""
    layers = [len({name.split(".")[2] for name in stage if name.startswith("decoder.layers.")}) for stage in stages]
    if sum(layers) != model.num_layers:
        yield f"num_layers {sum(layers)} (now {model.num_layers})"
        return
    if model.tied_embeddings and not critic and "output_layer.weight" in stages[0]:
        yield "untied embeddings (now tied)"
    missing = hf_shapes(model).keys() - ({model.family.head} if critic else set())
    for index, stage in enumerate(stages):
        weights = WeightMap(model, tp, 0, sum(layers[:index]), value_head=critic)
        for name, shard in stage.items():
            try:
                mapping = weights.mapping(name)
            except KeyError:
                yield f"{name}, which this model lacks"
                continue
            missing.difference_update(mapping.tensors)
            size = sum(math.prod(shape) * mapping.copies.get(part, 1) for part, shape in mapping.tensors.items())
            size //= tp if mapping.whole or mapping.dim is not None else 1
            if shard.numel() != size:
                yield f"{shard.numel()} values per rank in {name} (now {size})"
    yield from (f"no {name}" for name in sorted(missing))
