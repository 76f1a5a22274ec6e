"""Reads the config keys that only Nemotron-H and Nemotron 3 have. Each of their layers is a norm and a single mixer.

The layers are described by a pattern, in which M is Mamba-2, * attention, - a dense MLP and E an MoE layer.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.layer_types import Config
from megatron_rollout.model.recurrent_config import Mamba2Config

NEMOTRON = "nemotron_h"
#: The entries of `layers_block_type`, under the names of all releases of transformers.
_SYMBOLS = {"mamba": "M", "linear_attention": "M", "attention": "*", "full_attention": "*", "mlp": "-", "moe": "E"}
_DEFAULT_PATTERN = "ME*-"
_TIME_STEP_LIMITS = ("time_step_limit", "mamba_dt_limit")
#: The keys that transformers does not get, because its releases accept different values.
OWN_KEYS = (
    "hybrid_override_pattern", "layers_block_type", "mtp_hybrid_override_pattern", "mtp_layers_block_type",
    "num_hidden_layers", *_TIME_STEP_LIMITS,
)  # fmt: skip
#: The values that we implement. For several others, transformers, SGLang and the checkpoints' own code disagree.
_FIXED = {
    "mlp_hidden_act": "relu2", "mamba_hidden_act": "silu", "use_bias": False, "mamba_proj_bias": False,
    "residual_in_fp32": False, "tie_word_embeddings": False,
}  # fmt: skip
_MAMBA_SIZES = {
    "heads": "mamba_num_heads",
    "head_dim": "mamba_head_dim",
    "groups": "n_groups",
    "state_size": "ssm_state_size",
    "window": "conv_kernel",
}
#: No time step comes near this. Configs that avoid infinity in JSON state such a limit.
_UNLIMITED = 1e9


def layer_pattern(stated: Config) -> str:
    """Return a Nemotron model's layer pattern, such as "ME*-", with one symbol per layer.

    As in transformers, the pattern overrules `num_hidden_layers`. Raises ValueError if the pattern is invalid.
    """
    types = stated.get("layers_block_type")
    if types is not None:
        if not types or not isinstance(types, list) or not all(str(kind) in _SYMBOLS for kind in types):
            raise ValueError(f"layers_block_type must be a list of {', '.join(_SYMBOLS)}, got {json.dumps(types)}")
        return "".join(_SYMBOLS[kind] for kind in types)
    pattern = stated.get("hybrid_override_pattern", _DEFAULT_PATTERN)
    if not pattern or not isinstance(pattern, str) or set(pattern) - set(_SYMBOLS.values()):
        raise ValueError(f"hybrid_override_pattern must consist of M, *, - and E, got {json.dumps(pattern)}")
    return pattern


def common_keys(stated: Config, found: Config) -> dict[str, Any]:
    """Translate a Nemotron config into the keys that the other families use, and add its layer pattern.

    `found` has the fields of transformers' config class.
    """
    pattern = layer_pattern(stated)
    return {
        "pattern": pattern,
        "num_hidden_layers": len(pattern),
        "rms_norm_eps": found["layer_norm_epsilon"],
        "rope_parameters": {"rope_type": "default", "rope_theta": 1.0},  # No dimension is rotated.
        "enable_moe_block": "E" in pattern,
        "mlp_layer_types": ["sparse" if symbol == "E" else "dense" for symbol in pattern],
        "shared_expert_intermediate_size": found["moe_shared_expert_intermediate_size"],
    }


def nemotron_problems(resolved: Config, stated: Config) -> Iterator[str]:
    """Yield a message for each Nemotron-specific config value that is not supported."""
    fixed = _FIXED | {"attention_head_dim": resolved["head_dim"]}
    if resolved["enable_moe_block"]:
        fixed["n_shared_experts"] = 1
    for key, supported in fixed.items():
        if stated.get(key) not in (None, supported):
            yield f"{key}={json.dumps(stated[key])} is not supported for this model, only {json.dumps(supported)}"
    for key in _TIME_STEP_LIMITS:  # transformers would apply a limit only in a prefill, and SGLang never.
        if stated.get(key) is not None and not _is_unlimited(stated[key]):
            yield f"{key}={json.dumps(stated[key])} is not supported, only [0.0, Infinity]"
    least = dict.fromkeys((*_MAMBA_SIZES.values(), "moe_latent_size", "moe_shared_expert_intermediate_size"), 1)
    for key, size in (least | {"conv_kernel": 2}).items():
        if resolved[key] is not None and resolved[key] < size:
            yield f"{key}={resolved[key]} must be at least {size}"
    if resolved["mamba_num_heads"] % max(1, resolved["n_groups"]):
        yield f"n_groups {resolved['n_groups']} does not divide mamba_num_heads {resolved['mamba_num_heads']}"


def _is_unlimited(limits: Any) -> bool:
    if not isinstance(limits, list | tuple) or len(limits) != 2 or limits[0] != 0:
        return False
    upper = limits[1]
    return upper == {"__float__": "Infinity"} or (isinstance(upper, int | float) and upper >= _UNLIMITED)


def with_single_mixers(a: Architecture, resolved: Config) -> Architecture:
    """Add Nemotron's specifics to an architecture: Mamba-2 layers, layers with a single mixer, latent experts, no RoPE."""

    def layers(symbols: str) -> frozenset[int]:
        return frozenset(number for number, symbol in enumerate(resolved["pattern"]) if symbol in symbols)

    sizes = {name: resolved[key] for name, key in _MAMBA_SIZES.items()}
    return replace(
        a,
        rotary_share=0.0,
        mamba=Mamba2Config(layers("M"), conv_bias=resolved["use_conv_bias"], **sizes),
        only_mlp=layers("-E"),
        without_mlp=layers("M*"),
        experts=a.experts and replace(a.experts, latent_size=resolved["moe_latent_size"] or 0),
    )
