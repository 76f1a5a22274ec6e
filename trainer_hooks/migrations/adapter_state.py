"""Read the training state of a LoRA adapter from `iter_N/trainer_state/`, which releases up to 0.8.0 have written.

That folder has a file for each rank of one cell. The optimizer's shards in it have no names. They follow each other as the
weights do in their parameter buffer, which the file shows, because `torch.save` keeps views of one storage together.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor


class Position(NamedTuple):
    """Which part of the model a rank holds. Each field is (its index, the number of parts).

    Attributes:
        experts: The position among the ranks of EP and expert TP. Without EP, experts were reduced like dense weights.
    """

    stage: tuple[int, int]
    dense: tuple[int, int]
    experts: tuple[int, int] | None


class AdapterState(NamedTuple):
    """The state of one part of the model. Its weights are named `vp_stages.CHUNK.NAME`.

    Attributes:
        tensors: The master weight and Adam's two moments for each weight, all in float32 and of the weight's shape.
        backups: The adapter of each further model, such as "ref".
    """

    tensors: dict[str, tuple[Tensor, Tensor, Tensor]]
    steps: int
    scheduler: dict[str, Any]
    backups: dict[str, dict[str, Tensor]]


def join_shards(files: Sequence[Path], position: Position) -> AdapterState:
    """Join the shards of the data-parallel ranks that held the part at `position`. Raise ValueError if they do not fit."""
    size = len(files) // position.stage[1]
    stage = files[position.stage[0] * size :][:size]
    tensors: dict[str, tuple[Tensor, Tensor, Tensor]] = {}
    backups: dict[str, dict[str, Tensor]] = {}
    steps = {0}
    for of_experts, place in {False: position.dense, True: position.experts}.items():
        if place is None:
            continue
        replicas = [torch.load(file, "cpu", weights_only=True, mmap=True) for file in stage[place[0] :: place[1]]]
        weights = {
            f"vp_stages.{number}.{name}": weight
            for number, chunk in enumerate(replicas[0]["model"])
            for name, weight in _in_buffer_order(chunk)
            if of_experts == (".experts." in name and position.experts is not None)
        }
        shards = [shard for replica in replicas for shard in _shards(replica, of_experts)]
        steps |= {count for *_, count in shards}
        if weights:
            tensors |= _by_name(weights, [torch.cat([shard[kind] for shard in shards]) for kind in range(3)], files[0])
        for tag, saved in replicas[0]["backups"].items():
            backups.setdefault(tag, {}).update({name: saved[name] for name in weights})
    return AdapterState(tensors, max(steps), replicas[0]["scheduler"], backups)


def _in_buffer_order(chunk: Mapping[str, object]) -> list[tuple[str, Tensor]]:
    adapter = [(name, weight) for name, weight in chunk.items() if ".adapter." in name and isinstance(weight, Tensor)]
    return sorted(adapter, key=lambda named: named[1].storage_offset())


def _shards(state: Mapping[str, Any], of_experts: bool) -> Iterator[tuple[Any, ...]]:
    """Yield a rank's shards as (master weights, first moment, second moment, number of steps)."""
    for part in state["optimizer"]:
        if any(group.get("is_expert_parallel") for group in part["groups"]) == of_experts:
            for inner in part["live"]:
                steps = max((group.get("step", 0) for group in inner["groups"]), default=0)
                for master, moments in zip(inner["shards"], inner["moments"], strict=True):
                    first, second = (moments.get(name, torch.zeros_like(master)) for name in ("exp_avg", "exp_avg_sq"))
                    yield master, first, second, int(moments.get("step", steps))


def _by_name(weights: Mapping[str, Tensor], joined: Sequence[Tensor], file: Path) -> dict[str, Any]:
    """Split the joined master weights and moments. The master weights prove the order, as they round to the weights."""
    flat = torch.cat([weight.flatten() for weight in weights.values()])
    if not torch.equal(joined[0].to(flat.dtype), flat):
        raise ValueError(
            f"the optimizer in {file.parent} does not match the adapter beside it; continue this run with release 0.8.0"
        )
    sizes = [weight.numel() for weight in weights.values()]
    split = zip(weights, *(tensor.float().split(sizes) for tensor in joined), strict=True)
    return {name: tuple(part.view(weights[name].shape) for part in parts) for name, *parts in split}
