"""Which models and settings `--true-on-policy` covers. These are allow-lists: a new field is rejected until it is added.

This module needs no torch.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.families import Activation
from megatron_rollout.model.layer_types import NO_ROPE

#: A row-parallel product, and the sum over the experts, consists of this many parts.
SLICES = 8
_WIDEST_HEAD = 256
_LARGEST_GROUP = 64

#: For each class, the fields that the exact forward pass implements or that cannot change a logprob. Any other field must
#: have its default, or be None if it has none.
_KNOWN = {
    "Architecture": """num_layers hidden_size ffn_hidden_size num_heads num_kv_heads head_dim vocab_size max_positions
        norm_eps rope_theta tied_embeddings qkv_bias qk_norm rope_scaling rotary_share attention_scale rotary_scale family
        experts delta eos_token_ids pad_token_id kv_copies fp8_excluded""",
    # The last five only say how to read the config, and the architecture has the result.
    "Family": """qkv_bias qk_norm experts normalized sigmoid interleaved_rope norms_after joint_gate_up prefix head
        embedding final_norm attention mlp partial_rotary config_type mtp norms windows reads output_bias latent delta""",
    "MoEConfig": "layers num_experts top_k ffn_hidden_size shared_size normalized sigmoid scale names",
    "GatedDeltaNetConfig": "layers key_heads value_heads key value window",
    "EngineConfig": " ".join(spec.name for spec in dataclasses.fields(EngineConfig) if spec.metadata.get("exact")),
}
_NAMES = {
    "latent": "MLA",
    "mamba": "Mamba-2",
    "only_mlp": "layers with a single mixer",
    "without_mlp": "layers with a single mixer",
    "latent_size": "latent experts",
    "fp8": "FP8 weights",
    "groups": "group-limited routing",
    "indexer": "sparse attention",
    "sinks": "attention sinks",
    "logit_cap": "soft-capping",
    "wide_qk_norm": "a QK-norm across heads",
    "attention_dp": "attention DP",
    "attention_layers": "sliding windows, attention sinks, soft-capping or heads that differ between layers",
}


def _unknown(settings: Any) -> Iterator[str]:
    known = _KNOWN[type(settings).__name__].split()
    for field in dataclasses.fields(settings):
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        value = getattr(settings, field.name)
        if field.name in known or value == (None if default is dataclasses.MISSING else default):
            continue
        if value in ("relu2", Activation("relu2")):
            yield "squared ReLU"
        elif field.name == "attention_layers" and any(dict(layer.rope) == NO_ROPE for layer in value):
            yield "layers without RoPE"
        else:
            yield _NAMES.get(field.name) or f"{field.name}={value!r}"


def exact_problems(architecture: Architecture, *, tp: int = 1, engine: EngineConfig | None = None) -> list[str]:
    """Return one message for each reason why `--true-on-policy` cannot run this model at TP size `tp` in `engine`."""
    a = architecture
    parts = a, a.family, a.experts, a.delta, engine
    features = [name for part in parts if part is not None for name in _unknown(part)]
    if a.head_dim > _WIDEST_HEAD and not features:
        features.append(f"heads of size {a.head_dim}, only up to {_WIDEST_HEAD}")
    if a.num_heads > _LARGEST_GROUP * a.num_kv_heads:
        features.append(f"more than {_LARGEST_GROUP} query heads per KV head")
    sizes = {"attention output": a.num_heads * a.head_dim, "intermediate_size": a.ffn_hidden_size}
    sizes["shared expert"] = a.experts.shared_size if a.experts else 0
    sizes["Gated DeltaNet output"] = a.delta.value_heads * a.delta.value if a.delta else 0
    features += [f"{name} {size}, which {SLICES} does not divide" for name, size in sizes.items() if size % SLICES]
    problems = [f"--true-on-policy does not cover {feature}; remove the option" for feature in dict.fromkeys(features)]
    if SLICES % tp:
        problems.append(f"--true-on-policy needs a TP size of 1, 2, 4 or 8, got {tp}")
    elif a.delta and a.delta.key_heads % tp:  # The frameworks' own layers are not sharded, so they allow any size.
        problems.append(
            f"--true-on-policy needs a TP size that divides linear_num_key_heads {a.delta.key_heads}, got {tp}"
        )
    return problems
