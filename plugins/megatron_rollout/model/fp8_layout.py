"""Decides which weights of a server's model stay in FP8, and builds decoder layers that store them in FP8."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.checkpoint import stored_files
from megatron_rollout.model.layers.fp8 import Fp8Weight
from megatron_rollout.model.quantization import FP8_BLOCK, SCALES
from megatron_rollout.model.weights import Mapping, WeightMap
from megatron_rollout.runtime.device import device, on_gpu, release_cached_memory

DELTA_INPUT = "self_attention.in_proj.weight"
_DELTA_GATES = (".in_proj_a.weight", ".in_proj_b.weight", ".in_proj_ba.weight")
_EXPERTS = ("mlp.fc1", "mlp.fc2")
#: MLA's `linear_kv_up_proj` is left out, because generation absorbs it into queries and outputs head by head.
_CANDIDATES = (
    *(f"self_attention.linear_{name}.weight" for name in ("qkv", "proj", "q_down_proj", "q_up_proj", "kv_down_proj")),
    *(f"{mlp}.linear_fc{number}.weight" for mlp in ("mlp", "mlp.shared") for number in (1, 2)),
    DELTA_INPUT,
    "self_attention.out_proj.weight",
    "self_attention.indexer.wq_b.weight",
    *_EXPERTS,
)
#: Exclusion lists that were written for SGLang or vLLM name their fused modules.
_FUSED = {"qkv_proj": "[qkv]_proj", "gate_up_proj": "(?:gate|up)_proj"}


def with_fp8(architecture: Architecture, checkpoint: str | Path, engine: EngineConfig) -> Architecture:
    """Return the architecture with `fp8` set if the checkpoint is in FP8 and `engine.fp8_weights` does not dequantize it.

    Raises:
        ConfigError: The setting is "keep", but the FP8 kernels do not support this GPU or model, or an entry of an
            exclusion list is not a regular expression.
    """
    config = json.loads(Path(checkpoint, "config.json").read_text())
    stated = config.get("quantization_config") or (config.get("text_config") or {}).get("quantization_config") or {}
    e4m3 = stated.get("quant_method") == "fp8" and stated.get("fmt", "e4m3") in ("e4m3", "float8_e4m3fn")
    if not e4m3 or engine.fp8_weights == "dequantize":
        return architecture
    if architecture.mamba is not None:
        if engine.fp8_weights == "keep":
            raise ConfigError(
                ["--rollout-fp8-weights keep does not support nemotron_h; use auto, which dequantizes it"]
            )
        return architecture
    generation = torch.cuda.get_device_capability()[0] if on_gpu() else None
    if engine.fp8_weights == "auto" and (generation != 9 or engine.dtype != "bfloat16" or engine.true_on_policy):
        return architecture
    if generation not in (None, 9, 10):
        raise ConfigError(
            [f"--rollout-fp8-weights keep needs compute capability 9 or 10, but this GPU has {generation}; use auto"]
        )
    listed = [*(stated.get("modules_to_not_convert") or ()), *(stated.get("ignored_layers") or ())]
    excluded = frozenset(listed) | _stored_unquantized(Path(checkpoint))
    _patterns(excluded)
    return replace(architecture, fp8=True, fp8_excluded=excluded)


def _stored_unquantized(checkpoint: Path) -> set[str]:
    """Return the modules whose weights have no scales in the checkpoint. They are not FP8, even if no list excludes them."""
    names = stored_files(checkpoint) or {}
    weights = (name for name in names if name.endswith((".weight", ".experts.gate_up_proj", ".experts.down_proj")))
    return {name.rpartition(".")[0] for name in weights if not any(name + end in names for end in SCALES)}


@functools.lru_cache(maxsize=4)
def _patterns(modules: frozenset[str]) -> list[re.Pattern[str]]:
    """Compile the entries of an FP8 exclusion list that are not plain names. Each matches the start of a module name."""
    patterns = []
    for entry in modules:
        parent, dot, last = entry.rpartition(".")
        if entry.startswith("re:"):
            pattern = entry.removeprefix("re:")
        elif last in _FUSED or not re.fullmatch(r"[\w.]*", entry):
            body = re.sub(r"(?<![.\])])\*", ".*", parent + dot + _FUSED.get(last, last))  # A bare * is a wildcard.
            pattern = rf"(?:.*\.)?(?:{body})(?:\.|$)"
        else:
            continue
        try:
            patterns.append(re.compile(pattern))
        except re.error as error:
            raise ConfigError([f"quantization_config: the excluded module {entry!r} is invalid: {error}"]) from None
    return patterns


def _is_excluded(tensor: str, modules: frozenset[str]) -> bool:
    """Return whether the FP8 exclusion list `modules` covers a tensor.

    An entry covers the tensor if it equals consecutive parts of the dotted name, or is a pattern that matches the name.
    """
    if not modules or tensor.endswith(_DELTA_GATES):
        return False
    parts = tensor.split(".")[:-1]
    runs = (".".join(parts[start:end]) for end in range(len(parts) + 1) for start in range(end))
    return not modules.isdisjoint(runs) or any(pattern.match(".".join(parts)) for pattern in _patterns(modules))


def fp8_parameters(architecture: Architecture, tp: int, layer: int) -> dict[str, Mapping]:
    """Return the parameters of a layer that are stored in FP8 on `tp` ranks, by their names within the layer.

    A matrix qualifies if the checkpoint quantizes it and each rank's input channels are whole blocks. Fused experts
    never qualify, and other experts also need whole blocks of rows.
    """
    weight_map, parameters = WeightMap(architecture, tp, 0, layer), {}
    for name in _CANDIDATES if architecture.fp8 else ():
        with contextlib.suppress(KeyError):  # The layer has no such parameter.
            mapping = weight_map.mapping(f"decoder.layers.0.{name}")
            multiple = FP8_BLOCK * (tp if mapping.dim == 1 else 1)
            if not any(
                len(shape) != 2  # Fused experts have no FP8 format.
                or shape[1] % multiple
                or (name in _EXPERTS and shape[0] % FP8_BLOCK)
                or _is_excluded(tensor, architecture.fp8_excluded)
                for tensor, shape in mapping.tensors.items()
            ):
                parameters[name] = mapping
    return parameters


def convert_layer(layer: Any, architecture: Architecture, number: int) -> None:
    """Replace the uninitialized matrices of the new decoder layer with index `number` by FP8 weights."""
    from megatron_rollout.model.layers.lora import reroute_linear  # Imported late, because it loads megatron-core.

    tp = layer.pg_collection.tp
    weight_map = WeightMap(architecture, tp.size(), tp.rank(), number)
    # The old parameters are freed only afterwards, so that the new ones do not fragment their memory.
    weights = {
        name: _new_weight(name, layer.get_parameter(name), weight_map)
        for name in fp8_parameters(architecture, tp.size(), number)
    }
    for name, weight in weights.items():
        owner, _, attribute = name.rpartition(".")
        setattr(layer.get_submodule(owner), attribute, weight)
        reroute_linear(layer.get_submodule(owner))
    release_cached_memory()


def _new_weight(name: str, old: torch.Tensor, weight_map: WeightMap) -> Fp8Weight:
    weight = Fp8Weight(torch.empty(old.shape, dtype=torch.float8_e4m3fn, device=device()), requires_grad=False)
    weight.__dict__.update(vars(old))  # megatron-core's attributes say how the parameter is sharded.
    name, inputs = f"decoder.layers.0.{name}", old.shape[-1]
    boundaries = list(weight_map.mapping(name).groups)
    for piece in weight_map.slices(name, weight):
        boundaries += [weight.first_row(piece.view), piece.start]
    weight.scale_rows, weight.model_dtype = math.gcd(FP8_BLOCK, *boundaries), old.dtype
    rows = math.ceil(old.numel() // inputs / weight.scale_rows)
    weight.scale = weight.new_zeros(rows, inputs // FP8_BLOCK, dtype=torch.float32)
    if name.endswith(DELTA_INPUT) and (delta := weight_map.architecture.delta):
        weight.gates = weight.new_empty(len(old) // sum(delta.rows), 2 * delta.group, inputs, dtype=old.dtype)
    return weight
