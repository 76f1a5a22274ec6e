"""Reads what a Hugging Face config says about the attention of each layer: its window, head sizes and RoPE."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from megatron_rollout.model.architecture import AttentionConfig
from megatron_rollout.model.families import Family
from megatron_rollout.model.rope_config import attention_scales, rope_problems

FULL = "full_attention"
SLIDING = "sliding_attention"
#: The names that the releases of transformers give to a layer with sparse attention.
INDEXED = {"indexed_attention", "deepseek_sparse_attention"}
#: The keys that may differ between layers, through `per_layer_config`.
PER_LAYER = ("head_dim", "num_key_value_heads")
#: The RoPE parameters of a layer that does not rotate its queries and keys.
NO_ROPE = {"rope_type": "none"}

Config = Mapping[str, Any]


def _layer_types(config: Config) -> list[str]:
    """Return each layer's type. In a family without `layer_types`, a window applies to all layers."""
    everywhere = SLIDING if config.get("sliding_window") else FULL
    return config.get("layer_types") or [everywhere] * config["num_hidden_layers"]


def _ropes(config: Config, family: Family) -> dict[str, Config]:
    """Return the RoPE parameters of each type of layer that the model has, if the family distinguishes them."""
    if not family.rope_by_type:
        return {FULL: config["rope_parameters"]}
    return {kind: config["rope_parameters"].get(kind) or {} for kind in sorted(set(_layer_types(config)))}


def main_rope(config: Config, family: Family) -> Config:
    """Return the RoPE parameters of the full-attention layers, or of the sliding-window layers if there are no others."""
    ropes = _ropes(config, family)
    return ropes.get(FULL) or ropes[SLIDING]


def rotary_share(rope: Config) -> float:
    """Return the fraction of a head that is rotated. Proportional RoPE spans the whole head, with some frequencies of 0."""
    return 1.0 if rope["rope_type"] == "proportional" else float(rope.get("partial_rotary_factor") or 1)


def hashable(rope: Config) -> tuple[tuple[str, Any], ...]:
    """Return RoPE parameters as sorted pairs."""
    return tuple((key, tuple(value) if isinstance(value, list) else value) for key, value in sorted(rope.items()))


def attention_layers(config: Config, family: Family) -> tuple[AttentionConfig, ...]:
    """Return each layer's `AttentionConfig` for a family that may have sliding windows, or () for other families."""
    if not family.windows:
        return ()
    ropes, heads, layers = _ropes(config, family), config["num_attention_heads"], []
    has_rope = config.get("no_rope_layers")  # Despite its name, it holds 1 for a layer with RoPE.
    for number, (kind, sizes) in enumerate(zip(_layer_types(config), config["layers"], strict=True)):
        rope = NO_ROPE if has_rope and not has_rope[number] else ropes[kind if family.rope_by_type else FULL]
        head_dim = sizes["head_dim"] or config["hidden_size"] // heads
        layers.append(
            AttentionConfig(
                num_kv_heads=sizes["num_key_value_heads"] or heads,
                head_dim=head_dim,
                scale=attention_scales(rope, mla=False)[0] * (family.score_scale or head_dim**-0.5),
                window=config["sliding_window"] if kind == SLIDING else None,
                sinks=family.sinks,
                rope=hashable(rope) if family.rope_by_type or has_rope else (),
                keys_are_values=kind == FULL and bool(config.get("attention_k_eq_v")),
            )
        )
    return tuple(layers)


def layer_problems(resolved: Config, stated: Config, family: Family) -> Iterator[str]:
    """Yield what is unsupported about the layers' types, windows, RoPE and numbers of KV heads."""
    config = {**stated, **resolved}
    layer_kinds = {FULL: True, "linear_attention": family.delta, SLIDING: family.windows}
    supported = INDEXED if family.indexer else {kind for kind, is_supported in layer_kinds.items() if is_supported}
    if unsupported := set(config.get("layer_types") or ()) - supported:
        yield f"layer_types {sorted(unsupported)} are not supported, only {sorted(supported)}"
    window = config.get("sliding_window")
    if not family.windows:
        if resolved.get("sliding_window") or config.get("use_sliding_window", window):
            yield f"sliding_window {window} is not supported for this family, only full attention"
    elif SLIDING in _layer_types(resolved) and (window or 0) < 1:
        yield f"sliding_window={window}: the layers with sliding_attention need a window of at least 1"
    if keys := {key for layer in (stated.get("per_layer_config") or {}).values() for key in layer} - set(PER_LAYER):
        yield f"per_layer_config may set only {' and '.join(PER_LAYER)}, not {', '.join(sorted(keys))}"
    has_rope, layers = resolved.get("no_rope_layers"), config["num_hidden_layers"]
    if has_rope is not None and len(has_rope) < layers:
        yield f"no_rope_layers has {len(has_rope)} entries, but needs one for each of the {layers} layers"
    yield from _rope_problems(resolved, stated, family)
    heads = config["num_attention_heads"]
    for kv_heads in () if family.latent else {layer["num_key_value_heads"] or heads for layer in resolved["layers"]}:
        if heads % kv_heads:
            yield f"num_key_value_heads {kv_heads} (stated, or the family's default) does not divide the {heads} heads"


def _rope_problems(resolved: Config, stated: Config, family: Family) -> Iterator[str]:
    for kind, rope in _ropes(resolved, family).items():
        if "rope_type" not in rope:
            yield f"rope_parameters lacks the rope_type of {kind}"
            continue
        yield from rope_problems(rope, stated)
        if (fraction := rotary_share(rope)) != 1 and not family.partial_rotary:
            yield f"partial_rotary_factor={fraction} is not supported for this family, only 1 or the rope_type proportional"
        if family.rope_by_type and stated.get("rope_theta") not in (None, rope.get("rope_theta")):
            yield f"transformers does not apply rope_theta to {kind}; state it by layer type in rope_parameters"
