"""Turns a Hugging Face `config.json` into an `Architecture`, or rejects it with the keys that are unsupported.

`config_classes.py` supplies the value of every key that a config leaves out. Code that comes with a checkpoint is never
run.
"""

from __future__ import annotations

import json
import math
from collections import UserDict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from megatron_rollout.model.architecture import Architecture, GatedDeltaNetConfig, MLAConfig, MoEConfig
from megatron_rollout.model.config_classes import resolve
from megatron_rollout.model.families import FAMILIES, Activation, ExpertNames, Family, Kind, supported_type
from megatron_rollout.model.indexer_config import indexer_problems, read_indexer
from megatron_rollout.model.layer_types import (
    attention_layers,
    hashable,
    layer_problems,
    main_rope,
    rotary_share,
)
from megatron_rollout.model.nemotron_config import NEMOTRON, layer_pattern, nemotron_problems, with_single_mixers
from megatron_rollout.model.rope_config import attention_scales, max_positions

_REQUIRED = ("num_hidden_layers", "hidden_size", "num_attention_heads", "vocab_size")
_LATENT_SIZES = ("kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim")
_DELTA_SIZES = {
    "key_heads": "linear_num_key_heads",
    "value_heads": "linear_num_value_heads",
    "key": "linear_key_head_dim",
    "value": "linear_value_head_dim",
    "window": "linear_conv_kernel_dim",
}
_NUM_EXPERTS = ("num_experts", "num_local_experts", "n_routed_experts")
#: Keys that change the computation in transformers, SGLang or a model's own code, with the values that we implement.
_FIXED: dict[str, tuple[Any, ...]] = {
    "output_gate_type": ("silu", "swish"), "is_causal": (True,),
    "rope_interleave": (True,), "moe_layer_freq": (1,), "topk_method": ("noaux_tc",), "rope_ratio": (1,),
    "embedding_multiplier": (1,), "residual_multiplier": (1,), "logits_scaling": (1,), "logit_scale": (1,),
    "hidden_activation": ("gelu_pytorch_tanh",), "use_bidirectional_attention": (False, "vision"),
    "hidden_size_per_layer_input": (0,), "num_kv_shared_layers": (0,), "use_routing_bias": (True,),
    "qk_norm_type": ("per_layer",), "shared_intermediate_size": (0,),
}  # fmt: skip
#: What `hidden_act` may be for each `Family.activation`.
_HIDDEN_ACT: dict[Kind, tuple[str, ...]] = {
    "silu": ("silu", "swish"),
    "clamped": ("silu", "swish"),
    "gelu": ("gelu_pytorch_tanh",),
    "relu2": ("relu2",),
}
#: Keys that switch on something that we do not implement, except in the families that list them in `reads`.
_UNSUPPORTED = (
    "mlp_bias", "attention_chunk_size", "attn_logit_softcapping", "clip_qkv",
    "final_logit_softcapping", "attention_multiplier", "no_rope_layers",  "swiglu_limit", "llama_4_scaling",
    "per_layer_config", "rope_interleaved",
)  # fmt: skip


def read_architecture(checkpoint: str | Path) -> Architecture:
    """Read the architecture of a Hugging Face checkpoint directory.

    Raises:
        FileNotFoundError: There is no config.json.
        ValueError: The config is unreadable or unsupported.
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
    """Return the EOS token ids `known`, and any further ones in generation_config.json, where chat models list them."""
    path = directory / "generation_config.json"
    if not path.exists():
        return known
    try:
        more = _ids(json.loads(path.read_text()).get("eos_token_id"))
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return tuple(dict.fromkeys((*known, *more)))


def architecture_from_config(config: Mapping[str, Any]) -> Architecture:
    """Build the architecture of a Hugging Face config. Raises ValueError with every key that is unsupported."""
    model_type = supported_type(config.get("model_type"))
    if model_type == "mistral" and "layer_types" in config:  # transformers reads Ministral's configs in this way.
        model_type = "ministral"
    family = FAMILIES[model_type]
    stated = dict(config) if family.text_only else _text_config(config)
    if model_type == NEMOTRON:
        stated["num_hidden_layers"] = len(layer_pattern(stated))
    if missing := [f"{key} is missing" for key in _REQUIRED if not isinstance(stated.get(key), int)]:
        raise ValueError("; ".join(missing))
    family_keys = {key: stated[key] for key in family.reads if key in stated}  # transformers' class may lack them.
    resolved = family_keys | resolve(family.config_type or model_type, stated)
    problems = list(_problems(resolved, stated, family))
    if model_type == NEMOTRON:
        problems += nemotron_problems(resolved, stated)
    if problems:
        raise ValueError("; ".join(problems))
    tracked = _TrackedConfig(resolved)
    architecture = _architecture(tracked, stated, family, config.get("eos_token_id"))
    if ignored := [key for key, value in family_keys.items() if value and key not in tracked.read]:
        raise ValueError(f"{', '.join(ignored)} is listed in the family's `reads`, but is not implemented")
    return with_single_mixers(architecture, resolved) if model_type == NEMOTRON else architecture


class _TrackedConfig(UserDict[str, Any]):
    """A resolved config that records which of its keys are read."""

    def __init__(self, resolved: Mapping[str, Any]) -> None:
        super().__init__(resolved)
        self.read = {"per_layer_config"}  # `resolve` has turned it into "layers".

    def __getitem__(self, key: str) -> Any:
        self.read.add(key)
        return super().__getitem__(key)


def _architecture(
    resolved: Mapping[str, Any], stated: Mapping[str, Any], family: Family, outer_eos: int | list[int] | None
) -> Architecture:
    """Describe the model of a supported config. `outer_eos` is the end token at the top level of a VLM's config."""
    rope, heads = main_rope(resolved, family), resolved["num_attention_heads"]
    names = _expert_names(resolved, family)
    latent = _latent(resolved) if family.latent else None
    attention_scale, rotary_scale = attention_scales(rope, mla=family.latent)
    return Architecture(
        num_layers=resolved["num_hidden_layers"],
        hidden_size=resolved["hidden_size"],
        ffn_hidden_size=resolved.get("intermediate_size") or resolved["moe_intermediate_size"],
        num_heads=heads,
        num_kv_heads=heads if latent else resolved["num_key_value_heads"] or heads,
        head_dim=latent.key if latent else resolved["head_dim"] or resolved["hidden_size"] // heads,
        vocab_size=resolved["vocab_size"],
        max_positions=_context_limit(max_positions(rope, resolved["max_position_embeddings"]), stated),
        norm_eps=resolved["rms_norm_eps"],
        rope_theta=float(rope["rope_theta"]),
        rope_scaling=() if rope["rope_type"] == "default" else hashable(rope),
        tied_embeddings=bool((resolved if "tie_word_embeddings" in resolved else stated)["tie_word_embeddings"]),
        qkv_bias=_is_set(resolved, family.qkv_bias),
        qk_norm=_is_set(resolved, family.qk_norm),
        rotary_share=latent.qk_rope_head_dim / latent.key if latent else rotary_share(rope),
        attention_scale=attention_scale,
        rotary_scale=rotary_scale,
        experts=_experts(resolved, family, names) if names else None,
        latent=latent,
        indexer=read_indexer(resolved, family),
        delta=_delta(resolved) if family.delta else None,
        family=family,
        attention_layers=attention_layers(resolved, family),
        output_bias=_is_set(resolved, family.output_bias),
        activation=_activation(resolved, family),
        logit_cap=resolved.get("final_logit_softcapping"),
        # A config class's default token ids belong to one tokenizer, which need not be this checkpoint's.
        eos_token_ids=tuple(dict.fromkeys(_ids(stated.get("eos_token_id")) + _ids(outer_eos))),
        pad_token_id=stated.get("pad_token_id"),
    )


def _text_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config of a VLM's language model, with `tie_word_embeddings` and `quantization_config` of the top level."""
    outer = {key: config[key] for key in ("tie_word_embeddings", "quantization_config") if config.get(key)}
    if config["model_type"].startswith("qwen3_vl"):  # transformers ignores the inner value, whose default is true.
        outer.setdefault("tie_word_embeddings", False)
    return dict(config.get("text_config") or {}) | outer


def _context_limit(limit: int, stated: Mapping[str, Any]) -> int:
    """Return the context length `limit`, lowered to the first chunk if the config has dual chunk attention (Qwen2.5-1M).

    Only within that chunk does dual chunk attention equal full attention.
    """
    if not (chunks := stated.get("dual_chunk_attention_config")):
        return limit
    if not all(isinstance(chunks.get(key), int) for key in ("chunk_size", "local_size")):
        raise ValueError(f"dual_chunk_attention_config needs chunk_size and local_size, got {chunks}")
    return min(
        limit, chunks["chunk_size"] - chunks["local_size"], chunks.get("original_max_position_embeddings") or limit
    )


def _is_set(config: Mapping[str, Any], flag: bool | str) -> bool:
    return bool(config[flag]) if isinstance(flag, str) else flag


def _ids(value: int | list[int] | None) -> tuple[int, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, list) else (value,)


def _latent(config: Mapping[str, Any]) -> MLAConfig:
    return MLAConfig(config["q_lora_rank"], *(config[key] for key in _LATENT_SIZES))


def _delta(config: Mapping[str, Any]) -> GatedDeltaNetConfig:
    layers = frozenset(i for i, kind in enumerate(config["layer_types"]) if kind == "linear_attention")
    return GatedDeltaNetConfig(layers, **{name: config[key] for name, key in _DELTA_SIZES.items()})


def _activation(config: Mapping[str, Any], family: Family) -> Activation:
    if family.activation == "clamped":
        return Activation("clamped", config["swiglu_alpha"], config["swiglu_limit"])
    return Activation(family.activation)


def _expert_names(config: Mapping[str, Any], family: Family) -> ExpertNames | None:
    """Return the tensor names of the MoE layers, or None for a dense model.

    In Gemma 4 and Nemotron, dense and MoE models have the same `model_type`, so the config decides.
    """
    return family.experts if config.get("enable_moe_block", True) else None


def _top_k(config: Mapping[str, Any]) -> int:
    return config.get("num_experts_per_tok") or config.get("top_k_experts") or 0


def _moe_layers(config: Mapping[str, Any]) -> frozenset[int]:
    if types := config.get("mlp_layer_types"):
        return frozenset(i for i, kind in enumerate(types) if kind == "sparse")
    dense, step = config.get("mlp_only_layers") or (), config.get("decoder_sparse_step") or 1
    layers = range(config.get("first_k_dense_replace") or 0, config["num_hidden_layers"])
    return frozenset(i for i in layers if i not in dense and (i + 1) % step == 0)


def _experts(config: Mapping[str, Any], family: Family, names: ExpertNames) -> MoEConfig:
    size = config.get("moe_intermediate_size") or config["intermediate_size"]
    shared_size = config.get("shared_expert_intermediate_size") or size * config.get("n_shared_experts", 0)
    return MoEConfig(
        layers=_moe_layers(config),
        num_experts=next(config[key] for key in _NUM_EXPERTS if config.get(key)),
        top_k=_top_k(config),
        ffn_hidden_size=size,
        shared_size=config["intermediate_size"] if family.parallel_mlp else shared_size,
        normalized=config.get("norm_topk_prob", family.normalized),
        sigmoid=family.sigmoid,
        scale=config.get("routed_scaling_factor", 1.0),
        groups=(config["n_group"], config["topk_group"]) if (config.get("n_group") or 1) > 1 else None,
        names=names,
        activation=_activation(config, family),
    )


def _problems(resolved: Mapping[str, Any], stated: Mapping[str, Any], family: Family) -> Iterator[str]:
    """Yield every reason why our model would not compute what the config describes."""
    from megatron_rollout.model.quantization import config_problems  # Imports torch.

    config = {**stated, **resolved}
    foreign = {key: (value,) for key, value in _family_constants(resolved, family).items() if key not in resolved}
    for key, supported in (_FIXED | _hidden_act(resolved, family) | foreign).items():
        if config.get(key) not in (None, *supported):
            yield f"{key}={json.dumps(config[key])} is not supported for this model, only {json.dumps(supported[0])}"
    for key in _UNSUPPORTED:
        if stated.get(key) and key not in family.reads:
            yield f"{key}={json.dumps(stated[key])} is not supported"
    if (cap := resolved.get("final_logit_softcapping")) is not None and not 0 < cap < math.inf:
        yield f"final_logit_softcapping={cap} must be a positive number or null"
    if config.get("vision_config") or config.get("audio_config"):
        yield "vision_config, audio_config: multimodal models of this family are not supported"
    yield from config_problems(stated)
    yield from layer_problems(resolved, stated, family)
    yield from _attention_problems(config, family)
    yield from indexer_problems(resolved, stated, family)
    if _expert_names(resolved, family):
        yield from _moe_problems(resolved, family)
    elif not family.experts:
        yield from (f"{key}={config[key]}: this family has no experts" for key in _NUM_EXPERTS if config.get(key))


def _hidden_act(resolved: Mapping[str, Any], family: Family) -> dict[str, tuple[str, ...]]:
    """Return the values that this family accepts for the config key `hidden_act`.

    Gemma and Nemotron take their activation from other keys, so for them an unused SiLU is accepted too.
    """
    stray = () if "hidden_act" in resolved else _HIDDEN_ACT["silu"]
    return {"hidden_act": _HIDDEN_ACT[family.activation] + stray}


def _family_constants(resolved: Mapping[str, Any], family: Family) -> dict[str, Any]:
    """Return the values that this family hard-codes for config keys of other families. A config must not contradict them."""
    constants: dict[str, Any] = {
        "qkv_bias": _is_set(resolved, family.qkv_bias),
        "use_qk_norm": _is_set(resolved, family.qk_norm) or family.latent or family.wide_qk_norm,
        "attn_output_gate": bool(family.delta),
        "attn_type_list": [1] * resolved["num_hidden_layers"],  # In MiniMax's configs, 0 is linear attention.
    }
    if family.experts:
        constants |= {
            "scoring_func": "sigmoid" if family.sigmoid else "softmax",
            "norm_topk_prob": family.normalized,
            "first_k_dense_replace": min(_moe_layers(resolved), default=resolved["num_hidden_layers"]),
            "n_shared_experts": int(bool(family.experts.shared)),
            "shared_expert_intermediate_size": 0,
            "routed_scaling_factor": 1,
            "n_group": 1,
            "decoder_sparse_step": 1,
            "mlp_only_layers": [],
        }
    return constants


def _attention_problems(config: Mapping[str, Any], family: Family) -> Iterator[str]:
    if config.get("attention_bias") and not family.qkv_bias:
        yield "attention_bias=true is not supported for this family (it also puts a bias on the output projection)"
    if family.delta and (delta := _delta(config)).value_heads % delta.key_heads:
        yield f"linear_num_key_heads {delta.key_heads} does not divide linear_num_value_heads {delta.value_heads}"
    if family.latent:
        if missing := [key for key in _LATENT_SIZES if not config[key]]:
            yield f"MLA needs {', '.join(missing)}"
        elif (latent := _latent(config)).v_head_dim > latent.key:
            yield f"v_head_dim {latent.v_head_dim} is not supported, only up to a key's {latent.key}"


def _moe_problems(config: Mapping[str, Any], family: Family) -> Iterator[str]:
    """Yield the settings under which megatron-core's routing would differ from transformers'."""
    count = next((config[key] for key in _NUM_EXPERTS if config.get(key)), 0)
    top_k, groups, top_groups = _top_k(config), config.get("n_group") or 1, config.get("topk_group")
    least = 2 if family.sigmoid else 1  # megatron-core does not normalize a single sigmoid score.
    if not least <= top_k <= count:
        key = "top_k_experts" if "top_k_experts" in config else "num_experts_per_tok"
        yield f"{key}={top_k} must be between {least} and the number of experts, {count}"
    if family.parallel_mlp:  # Gemma 4's config class has no defaults for these.
        yield from (f"{key} is missing" for key in ("num_experts", "moe_intermediate_size") if not config[key])
    if groups > 1 and (not top_groups or top_k // top_groups != 2):
        yield f"num_experts_per_tok={top_k} with topk_group={top_groups} is not supported, only 2 experts per group"
    if (top_groups or 1) > groups:
        yield f"topk_group={top_groups} is more than n_group={groups}"
    if groups > 1 and (count % groups or count < 2 * groups):
        yield f"n_group={groups} must divide the {count} experts into groups of at least 2"
    if family.sigmoid and not config.get("norm_topk_prob", family.normalized):
        yield "norm_topk_prob=false is not supported with sigmoid scores"
