"""Fills in what a Hugging Face config leaves out, with the same result under every supported release of transformers.

transformers' config classes supply the defaults. The keys on which its releases disagree are read here instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import fields
from typing import Any

from megatron_rollout.model.layer_types import FULL, INDEXED, PER_LAYER, SLIDING, Config
from megatron_rollout.model.nemotron_config import NEMOTRON, OWN_KEYS, common_keys

_ROPE_KEYS = ("rope_parameters", "rope_scaling", "rope_theta")
_OLMO3_THETA = 500000.0


def resolve(config_type: str, stated: Config) -> dict[str, Any]:
    """Return the fields of transformers' config class, with its defaults, aliases and legacy RoPE keys applied.

    Where layers differ, the result has the first layer's values. Its extra key "layers" lists each layer's values of the
    `PER_LAYER` keys.
    """
    import transformers
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES  # Imports torch.

    # CONFIG_MAPPING may hold a framework's class instead: Miles registers DeepSeek-V3's for deepseek_v32.
    if config_type not in CONFIG_MAPPING_NAMES:
        raise ValueError(
            f"transformers {transformers.__version__} does not know the model type {config_type}; upgrade it"
        )
    config_class = getattr(transformers, CONFIG_MAPPING_NAMES[config_type])
    try:
        arguments = _arguments(config_type, stated)
        for field in fields(config_class):
            if isinstance(field.default, float) and isinstance(arguments.get(field.name), int):
                arguments[field.name] = float(arguments[field.name])  # JSON tools may write 1.0 as 1.
        config = config_class(**arguments)
        resolved = {name: getattr(config, name, None) for name in ("head_dim", *(f.name for f in fields(config_class)))}
        resolved |= _corrections(config_type, stated, resolved)
        layers = _layers(config_type, stated, resolved)
        return resolved | layers[0] | {"layers": layers}
    except Exception as error:  # Its validators raise many unrelated types.
        raise ValueError(f"transformers rejects this config: {' '.join(str(error).split())}") from error


def _arguments(config_type: str, stated: Config) -> dict[str, Any]:
    """Return the arguments for transformers' config class, without the keys that this module reads itself."""
    withheld = ("model_type", *{"olmo3": _ROPE_KEYS, NEMOTRON: (*OWN_KEYS, *_ROPE_KEYS)}.get(config_type, ()))
    arguments = {key: deepcopy(value) for key, value in stated.items() if key not in withheld}
    arguments["per_layer_config"] = None
    if set(arguments.get("layer_types") or [FULL]) <= INDEXED:  # Each release accepts only one of these names.
        del arguments["layer_types"]
    rope = stated.get("rope_scaling") or stated.get("rope_parameters") or {}
    if fraction := rope.get("partial_rotary_factor"):  # Older releases prefer the top-level key, or even its default.
        arguments["partial_rotary_factor"] = fraction
    return arguments


def _corrections(config_type: str, stated: Config, found: Config) -> dict[str, Any]:
    """Return the right values of the config fields that some releases of transformers lack or fill in wrongly."""
    if config_type == "gpt_oss":
        return {key: stated.get(key, value) for key, value in {"swiglu_alpha": 1.702, "swiglu_limit": 7.0}.items()}
    if config_type == NEMOTRON:
        return common_keys(stated, found)
    if config_type == "minimax_m2" and stated.get("rotary_dim"):
        fraction = stated["rotary_dim"] / found["head_dim"]
        return {"rope_parameters": {"partial_rotary_factor": fraction} | found["rope_parameters"]}
    if config_type == "olmo3":
        return {"rope_parameters": _olmo3_ropes(stated, found["max_position_embeddings"])}
    if config_type in ("deepseek_v32", "glm_moe_dsa"):  # In 5.12, the default of `num_experts` hides the stated count.
        return {"num_experts": stated.get("num_experts") or found["n_routed_experts"]}
    return {}


def _olmo3_ropes(stated: Config, max_positions: int) -> dict[str, Config]:
    """Return OLMo 3's RoPE parameters by layer type. A scaling that names no type applies to full attention only."""
    parameters = stated.get("rope_parameters") or {}
    flat = {key: value for key, value in parameters.items() if key not in (FULL, SLIDING)}
    scaling = stated.get("rope_scaling") or (flat if _rope_type(flat) != "default" else {})
    theta = flat.get("rope_theta") or _OLMO3_THETA
    full = {"rope_theta": stated.get("rope_theta") or theta} | (parameters.get(FULL) or {}) | scaling
    full["rope_type"] = _rope_type(scaling or full)
    sliding = {"rope_theta": theta} | (parameters.get(SLIDING) or {})
    sliding["rope_type"] = _rope_type(sliding)
    for rope in (full, sliding):
        if rope["rope_type"] in ("llama3", "yarn"):
            rope.setdefault("original_max_position_embeddings", max_positions)
    return {FULL: full, SLIDING: sliding}


def _rope_type(rope: Config) -> str:
    return rope.get("rope_type") or rope.get("type") or "default"


def _layers(config_type: str, stated: Config, found: Config) -> list[dict[str, Any]]:
    """Return each layer's head size and number of KV heads. In Gemma 4, full-attention layers have their own."""
    layers = [{key: found.get(key) for key in PER_LAYER} for _ in range(found["num_hidden_layers"])]
    overrides: Mapping[Any, Config] = stated.get("per_layer_config") or {}
    if config_type.startswith("gemma4") and "per_layer_config" not in stated:
        full = {"head_dim": stated.get("global_head_dim", 512)}
        if found["attention_k_eq_v"] and stated.get("num_global_key_value_heads"):
            full["num_key_value_heads"] = stated["num_global_key_value_heads"]
        overrides = {index: full for index, kind in enumerate(found["layer_types"]) if kind == FULL}
    for index, override in overrides.items():
        if not 0 <= int(index) < len(layers):
            raise ValueError(f"per_layer_config names layer {index}, but there are {len(layers)} layers")
        layers[int(index)] |= {key: int(override[key]) for key in PER_LAYER if override.get(key)}
    return layers
