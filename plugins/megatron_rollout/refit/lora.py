"""Merge a LoRA adapter into the weights of one rank."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from megatron_rollout.device import device
from megatron_rollout.refit.tensors import BadWeights, HFLoader, Named, listed

#: As PEFT and the trainers name an adapter's matrices, with and without PEFT's own prefix.
_MATRIX = re.compile(
    r"(?:base_model\.(?:model\.(?=(?:language_)?model\.|lm_head))?)?(.+)\.lora_([AB])(?:\.default)?\.weight"
)
#: The number of an expert in a name. A matrix that the experts of a layer share is named without it.
_EXPERT = re.compile(r"(?<=\.experts\.)\d+\.")
#: What a PEFT config may ask for beyond W + alpha / r · B·A, and what means no.
_BEYOND = {"use_dora": (), "bias": ("none",), "modules_to_save": (), "rank_pattern": (), "alpha_pattern": ()}

#: {Hugging Face name of W: (A [r, in], B [out, r])}
Pairs = dict[str, tuple[torch.Tensor, torch.Tensor]]


def adapter_scale(config: Mapping[str, Any]) -> float:
    """Of B·A, by the adapter's PEFT config. Raises BadWeights for an adapter that is more than that product."""
    kind, rank, alpha = config.get("peft_type", "LORA"), config.get("r") or 0, config.get("lora_alpha") or 0
    problems = [f"peft_type {kind!r}, only LORA can be merged"] if kind != "LORA" else []
    problems += [
        f"{name}={config[name]!r}" for name, no in _BEYOND.items() if config.get(name) and config[name] not in no
    ]
    if not (rank and alpha):
        problems.append(f"r={rank} and lora_alpha={alpha}, both are needed")
    if problems:
        raise BadWeights(f"this adapter cannot be merged into the weights: {'; '.join(problems)}")
    return float(alpha) / (math.sqrt(rank) if config.get("use_rslora") else rank)


def adapter_pairs(tensors: Iterable[Named], expected: Mapping[str, tuple[int, ...]]) -> Pairs:
    """The matrices by what they belong to. expected: {name: shape} of the model.

    Raises BadWeights with the names of all that belong to nothing in it, or do not fit.
    """
    found: dict[str, dict[str, torch.Tensor]] = {}
    unknown, wrong = [], []
    shared: dict[str, list[str]] = {}
    for weight in expected:
        shared.setdefault(_EXPERT.sub("", weight), []).append(weight)
    for name, tensor in tensors:
        match = _MATRIX.fullmatch(name)
        weight, which = (f"{match[1]}.weight", match[2]) if match else ("", "")
        if weight in expected:
            found.setdefault(weight, {})[which] = tensor
        elif weight in shared:
            for one in shared[weight]:
                found.setdefault(one, {})[which] = tensor.squeeze(0)  # it comes as [1, …]
        else:
            unknown.append(name)
    for name, both in found.items():
        shapes = {which: list(matrix.shape) for which, matrix in both.items()}
        rows, columns = expected[name]
        rank = min(shapes.get("A", [0]))
        if shapes != {"A": [rank, columns], "B": [rows, rank]}:
            wrong.append(f"{name} of shape {[rows, columns]} has {shapes}")
    if unknown or wrong or not found:
        problems = [f"the model has no weight for {listed(unknown)}"] if unknown else []
        raise BadWeights("; ".join([*problems, *wrong]) or "the adapter has no matrices")
    return {name: (both["A"], both["B"]) for name, both in found.items()}


class Adapter:
    """What is merged into the weights that `loader` writes: W + alpha / r · B·A, so that generation costs no more with it.

    Trainers send an adapter alone, whole, again and again; W stays as it came. So a rank keeps its slices of W on the host
    while an adapter is in them. Whoever writes weights takes the adapter out first (`WeightUpdates.writing`).

    name: of the adapter, "" without one. base: {(Hugging Face name, start): this rank's slice of W}, empty without one.
    """

    def __init__(self, loader: HFLoader) -> None:
        self.name = ""
        self.base: dict[tuple[str, int], torch.Tensor] = {}
        self._loader = loader

    def merge(self, name: str, pairs: Pairs, scale: float) -> None:
        """Put the adapter into weights that have none."""

        def merged(weight: str, dim: int, start: int, stop: int) -> torch.Tensor:
            a, b = (matrix.to(device(), torch.float32) for matrix in pairs[weight])
            a, b = (a, b[start:stop]) if dim == 0 else (a[:, start:stop], b)
            return self.base[weight, start].to(device(), torch.float32) + scale * (b @ a)

        self.base = {
            (piece.name, piece.start): piece.view.reshape(piece.own_shape).to("cpu", copy=True)
            for piece in self._loader.own(pairs)
        }
        self._loader.load(pairs, merged)
        self.name = name

    def take_out(self) -> None:
        """Give the weights back as they came."""
        base, self.base, self.name = self.base, {}, ""
        self._loader.load({weight for weight, _ in base}, lambda weight, dim, start, stop: base[weight, start])
