"""Read and validate a Hugging Face `config.json`."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from megatron_rollout.model.architecture import Architecture, Delta, Experts, Latent
from megatron_rollout.model.families import FAMILIES, ExpertNames, Family

#: Kinds of rotary scaling, and what they cannot do without.
_ROPE_SCALINGS = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
    "yarn": ("factor", "original_max_position_embeddings"),
}
_LATENT_SIZES = ("kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim")
_DELTA_SIZES = {
    "key_heads": "linear_num_key_heads",
    "value_heads": "linear_num_value_heads",
    "key": "linear_key_head_dim",
    "value": "linear_value_head_dim",
    "window": "linear_conv_kernel_dim",
}
_NUM_EXPERTS = ("num_experts", "num_local_experts", "n_routed_experts")


def read_architecture(checkpoint: str | Path) -> Architecture:
    """Architecture of a Hugging Face checkpoint directory.

    Raises FileNotFoundError without config.json, ValueError for an unreadable one or a model that is refused; both name
    the file.
    """
    path = Path(checkpoint) / "config.json"
    if not path.is_file():
        raise FileNotFoundError(
            f"{path}: no such file; a Hugging Face checkpoint directory with a config.json is needed"
        )
    try:
        config = json.loads(path.read_text())
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}: not valid JSON: {error}") from error
    if not isinstance(config, dict):
        raise ValueError(f"{path}: a JSON object is needed, got {type(config).__name__}")
    try:
        architecture = architecture_from_config(config)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return replace(architecture, eos_token_ids=_end_ids(path.parent, architecture.eos_token_ids))


def _end_ids(directory: Path, known: tuple[int, ...]) -> tuple[int, ...]:
    """Those of config.json and of generation_config.json, where chat models name further ones."""
    path = directory / "generation_config.json"
    if not path.exists():
        return known
    try:
        more = _ids(json.loads(path.read_text()).get("eos_token_id"))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return tuple(dict.fromkeys((*known, *more)))


def architecture_from_config(config: Mapping[str, Any]) -> Architecture:
    """Architecture of a Hugging Face config mapping; ValueError with every reason why it cannot be built."""
    family = config.get("model_type")
    if family not in FAMILIES:
        raise ValueError(f"model_type {family!r} is not supported; supported are {', '.join(sorted(FAMILIES))}")
    known = FAMILIES[family]
    if not known.text_only:
        whole = {name: config.get(name) for name in ("tie_word_embeddings", "quantization_config")}
        config = whole | config.get("text_config", {})
    if "intermediate_size" not in config:  # all layers are sparse
        config = dict(config) | {"intermediate_size": config.get("moe_intermediate_size")}
    problems = _refusals(config, family)
    required = ("num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads", "vocab_size")
    problems += [f"{name} is missing" for name in required if not isinstance(config.get(name), int)]
    if problems:
        raise ValueError("; ".join(problems))
    rope = config.get("rope_parameters") or {}
    heads = config["num_attention_heads"]
    latent = _latent(config) if known.latent else None
    return Architecture(
        num_layers=config["num_hidden_layers"],
        hidden_size=config["hidden_size"],
        ffn_hidden_size=config["intermediate_size"],
        num_heads=heads,
        num_kv_heads=heads if latent else config.get("num_key_value_heads") or heads,
        head_dim=latent.key if latent else config.get("head_dim") or config["hidden_size"] // heads,
        vocab_size=config["vocab_size"],
        max_positions=config.get("max_position_embeddings", 2048),
        norm_eps=config.get("rms_norm_eps", 1e-6),
        rope_theta=float(rope.get("rope_theta") or config.get("rope_theta") or 10000.0),
        rope_scaling=() if _rope(config)[0] == "default" else tuple(_rope(config)[1].items()),
        tied_embeddings=bool(config.get("tie_word_embeddings", False)),
        qkv_bias=_is_set(config, known.qkv_bias),
        qk_norm=_is_set(config, known.qk_norm),
        rotary_share=latent.rotated / latent.key if latent else _rotary_share(config),
        attention_scale=_yarn_growth(config, known.latent)[1] ** 2,
        experts=_experts(config, known, known.experts) if known.experts else None,
        latent=latent,
        delta=_delta(config) if known.delta else None,
        family=known,
        eos_token_ids=_ids(config.get("eos_token_id")),
        pad_token_id=config.get("pad_token_id"),
    )


def _is_set(config: Mapping[str, Any], flag: bool | str) -> bool:
    return bool(config.get(flag)) if isinstance(flag, str) else flag


def _latent(config: Mapping[str, Any]) -> Latent:
    content, rotated, value = (config[name] for name in _LATENT_SIZES[1:])
    return Latent(config.get("q_lora_rank"), config[_LATENT_SIZES[0]], content, rotated, value)


def _delta(config: Mapping[str, Any]) -> Delta:
    every, count = config.get("full_attention_interval", 4), config["num_hidden_layers"]
    types = config.get("layer_types") or ["linear_attention" if (i + 1) % every else "" for i in range(count)]
    return Delta(
        frozenset(i for i, kind in enumerate(types) if kind == "linear_attention"),
        **{name: config[key] for name, key in _DELTA_SIZES.items()},
    )


def _experts(config: Mapping[str, Any], family: Family, names: ExpertNames) -> Experts:
    size = config.get("moe_intermediate_size") or config["intermediate_size"]
    dense, every = config.get("mlp_only_layers") or (), config.get("decoder_sparse_step", 1)
    layers = range(config.get("first_k_dense_replace", 0), config["num_hidden_layers"])
    return Experts(
        layers=frozenset(i for i in layers if i not in dense and (i + 1) % every == 0),
        count=next(config[key] for key in _NUM_EXPERTS if config.get(key)),
        chosen=config["num_experts_per_tok"],
        ffn_hidden_size=size,
        shared_size=config.get("shared_expert_intermediate_size") or size * config.get("n_shared_experts", 0),
        normalized=config.get("norm_topk_prob", family.normalized),
        sigmoid=family.sigmoid,
        scale=config.get("routed_scaling_factor", 1.0),
        groups=(config["n_group"], config["topk_group"]) if config.get("n_group", 1) > 1 else None,
        names=names,
    )


def _ids(value: int | list[int] | None) -> tuple[int, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, list) else (value,)


def _rope(config: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """(kind, parameters) of the rotary scaling, from either of the two places transformers has kept it."""
    parameters = config.get("rope_parameters") or config.get("rope_scaling") or {}
    kind = parameters.get("rope_type") or parameters.get("type") or "default"
    return kind, {**parameters, "rope_type": kind}


def _rotary_share(config: Mapping[str, Any]) -> float:
    return float(_rope(config)[1].get("partial_rotary_factor") or config.get("partial_rotary_factor") or 1.0)


def _yarn_growth(config: Mapping[str, Any], latent: bool) -> tuple[float, float]:
    """By how much YaRN makes what is rotated larger (Peng et al. 2023, arXiv:2309.00071, section 3.4), and by how much whole
    queries and keys are larger then."""
    kind, parameters = _rope(config)
    if kind != "yarn":
        return 1.0, 1.0

    def growth(weight: float) -> float:
        return 1 + 0.1 * weight * math.log(max(1.0, parameters["factor"]))

    own, whole = parameters.get("mscale"), parameters.get("mscale_all_dim")
    rotated = parameters.get("attention_factor") or (growth(own) / growth(whole) if own and whole else growth(1))
    return rotated, growth(whole or 0) if latent else rotated


def _refusals(config: Mapping[str, Any], family: str) -> list[str]:
    known, problems = FAMILIES[family], []
    if known.experts:
        problems += _expert_refusals(config, known)
    else:
        problems += [f"{key}={config[key]}: {family} has no experts" for key in _NUM_EXPERTS if config.get(key)]
    if known.latent:
        problems += [f"{name} is missing" for name in _LATENT_SIZES if not isinstance(config.get(name), int)]
        if not problems and (latent := _latent(config)).value > latent.key:
            problems.append(f"v_head_dim {latent.value} is not supported, only up to a key's {latent.key}")
        if not config.get("rope_interleave", True):
            problems.append("rope_interleave=false is not supported")
    if known.delta:
        problems += [f"{name} is missing" for name in _DELTA_SIZES.values() if not isinstance(config.get(name), int)]
    if config.get("vision_config") or config.get("audio_config"):
        problems.append("multimodal models are not supported")
    if (quantised := config.get("quantization_config")) and not _is_read(quantised):
        problems.append(
            f"quantization_config: such weights by {quantised.get('quant_method')} are not supported, but FP8 in blocks of "
            f"128 and symmetric INT4 in groups by compressed-tensors (slime's converter: --is-symmetric); use the "
            f"checkpoint in bfloat16"
        )
    if config.get("hidden_act", "silu") != "silu":
        problems.append(f"hidden_act {config['hidden_act']!r} is not supported, only 'silu'")
    if config.get("mlp_bias"):
        problems.append("mlp_bias=true is not supported")
    if config.get("attention_bias") and not known.qkv_bias:
        problems.append(
            f"attention_bias=true is not supported for {family} (it also puts a bias on the output projection)"
        )
    if config.get("use_sliding_window", config.get("sliding_window")):
        problems.append(f"sliding_window {config.get('sliding_window')} is not supported, only full attention")
    kind, parameters = _rope(config)
    if kind not in _ROPE_SCALINGS:
        problems.append(f"rope scaling {kind!r} is not supported, only {', '.join(_ROPE_SCALINGS)}")
    elif missing := [name for name in _ROPE_SCALINGS[kind] if not parameters.get(name)]:
        problems.append(f"rope scaling {kind} lacks {', '.join(missing)}")
    elif (known.latent or _rotary_share(config) < 1) and _yarn_growth(config, known.latent)[0] != 1:
        problems.append("rope scaling yarn of a part of a head is supported only with equal mscale and mscale_all_dim")
    return problems


def _is_read(quantised: Mapping[str, Any]) -> bool:
    """Whether `checkpoint.py` knows the numbers behind such weights."""
    if quantised.get("quant_method") == "fp8":
        return list(quantised.get("weight_block_size") or (128, 128)) == [128, 128]
    groups = [group.get("weights") or {} for group in quantised.get("config_groups", {}).values()]
    return quantised.get("format") == "pack-quantized" and all(
        (weights.get("type"), weights.get("num_bits"), weights.get("symmetric")) == ("int", 4, True)
        and weights.get("group_size")
        and weights.get("actorder") in (None, False, "weight", "static")  # the others shuffle the columns
        and not quantised.get("transform_config")
        for weights in groups
    )


def _expert_refusals(config: Mapping[str, Any], family: Family) -> list[str]:
    """What megatron-core's routing would do otherwise."""
    problems = []
    chosen, groups, of_groups = config.get("num_experts_per_tok"), config.get("n_group", 1), config.get("topk_group", 1)
    if not any(config.get(key) for key in _NUM_EXPERTS):
        problems.append(f"the number of experts is missing ({' or '.join(_NUM_EXPERTS)})")
    if not isinstance(chosen, int):
        problems.append("num_experts_per_tok is missing")
    elif groups > 1 and chosen // of_groups != 2:
        problems.append(f"{chosen} experts of topk_group={of_groups} groups are not supported, only 2 a group")
    if family.sigmoid and not config.get("norm_topk_prob", family.normalized):
        problems.append("norm_topk_prob=false is not supported for scores by sigmoid")
    return problems
