"""The settings of a Hugging Face config that decide what a model computes, in a form that a checkpoint can record.

Unlike `hf_config.py`, this reads every family. It holds no path, and no key that quantization or a conversion changes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

#: The key of a summary that holds the RoPE's parameters besides its base. They are empty for a plain RoPE.
ROPE_SCALING = "rope_scaling"
_KEYS = (
    "num_hidden_layers", "hidden_size", "intermediate_size", "moe_intermediate_size", "vocab_size", "hidden_act",
    "num_attention_heads", "num_key_value_heads", "head_dim", "rms_norm_eps", "tie_word_embeddings",
    "num_experts_per_tok", "norm_topk_prob", "routed_scaling_factor", "n_group", "topk_group",
)  # fmt: skip
#: transformers 4 writes these at the top of a config, and transformers 5 among the RoPE's parameters.
_MOVED_KEYS = ("rope_theta", "partial_rotary_factor")


def config_file(checkpoint: str) -> Path | None:
    """Return the config.json of a directory, or of a Hub model that is in the local cache. Return None if there is none."""
    from transformers.utils import cached_file

    try:
        return Path(str(cached_file(checkpoint, "config.json", local_files_only=True)))
    except (OSError, ValueError):
        return None


def summarize_config(checkpoint: str | None) -> dict[str, Any]:
    """Return the settings that a checkpoint's config states, or {} if it has no config."""
    if not checkpoint or (file := config_file(checkpoint)) is None:
        return {}
    config = json.loads(file.read_text())
    config = config.get("text_config") or config
    rope = (config.get("rope_parameters") or {}) | (config.get("rope_scaling") or {})
    summary = {key: config.get(key) for key in _KEYS} | {key: rope.pop(key, config.get(key)) for key in _MOVED_KEYS}
    rope.setdefault("rope_type", rope.pop("type", None))
    summary[ROPE_SCALING] = {key: value for key, value in rope.items() if value not in (None, "default")}
    return {key: value for key, value in summary.items() if value is not None}


def changed_settings(saved: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """Describe each setting that has another value now. One that either side leaves out is not compared."""
    return [f"{name} {old} (now {current[name]})" for name, old in saved.items() if current.get(name, old) != old]
