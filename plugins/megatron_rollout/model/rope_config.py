"""The RoPE parameters of a Hugging Face config: which scalings are supported, and what YaRN multiplies."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

#: The supported values of `rope_type`, and the keys that each requires.
_REQUIRED = {
    "default": (),
    "linear": ("factor",),
    "proportional": (),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
    "yarn": ("factor", "original_max_position_embeddings"),
}
_KNOWN = {
    *_REQUIRED["llama3"], "rope_type", "type", "rope_theta", "partial_rotary_factor",
    "attention_factor", "attn_factor", "beta_fast", "beta_slow", "mscale", "mscale_all_dim", "truncate", "finetuned",
    "mrope_section", "mrope_interleaved",  # For text, multimodal RoPE equals plain RoPE.
}  # fmt: skip


def rope_problems(rope: Mapping[str, Any], stated: Mapping[str, Any]) -> Iterator[str]:
    """Yield what is unsupported in `rope`, the parameters that transformers resolved from the config `stated`."""
    kind = rope["rope_type"]
    if kind not in _REQUIRED:
        yield f"rope scaling {kind!r} is not supported, only {', '.join(_REQUIRED)}"
        return
    if missing := [key for key in ("rope_theta", *_REQUIRED[kind]) if not rope.get(key)]:
        yield f"rope scaling {kind} lacks {', '.join(missing)}"
    for key, value in rope.items():
        if key not in _KNOWN and value is not None and (key, value) != ("extrapolation_factor", 1):
            yield f"the RoPE parameter {key}={value!r} is not supported"
    # transformers drops all of rope_parameters, even rope_theta, when rope_scaling stands beside it.
    dropped = (stated.get("rope_scaling") and stated.get("rope_parameters")) or {}
    if lost := [key for key, value in dropped.items() if value not in ("default", rope.get(key))]:
        yield f"rope_scaling and rope_parameters disagree on {', '.join(lost)}; merge them into rope_parameters"


def attention_scales(rope: Mapping[str, Any], *, mla: bool) -> tuple[float, float]:
    """Return the factors on a whole attention score and on the part of it that the rotated dimensions contribute.

    These factors are YaRN's attention temperature (Peng et al. 2023, arXiv:2309.00071, section 3.4). `attn_factor`
    applies as in SGLang; transformers ignores it.
    """

    def growth(weight: float) -> float:
        return 1 + 0.1 * weight * math.log(max(1.0, rope["factor"]))

    mscale, all_dims = rope.get("mscale"), rope.get("mscale_all_dim")
    whole = growth(all_dims) if mla and all_dims and rope["rope_type"] != "default" else 1.0
    rotated = 1.0
    if rope["rope_type"] == "yarn":
        rotated = rope.get("attention_factor") or (
            growth(mscale) / growth(all_dims) if mscale and all_dims else growth(1)
        )
        rotated *= rope.get("attn_factor") or 1.0
    if mla or (rope.get("partial_rotary_factor") or 1) < 1:
        return whole**2, rotated**2
    return rotated**2, 1.0


def max_positions(rope: Mapping[str, Any], max_position_embeddings: int) -> int:
    """Return the model's context length: `max_position_embeddings`, or the length that YaRN scales to if that is larger.

    Model cards tell users to add YaRN without raising `max_position_embeddings`.
    """
    if rope["rope_type"] != "yarn":
        return max_position_embeddings
    return max(max_position_embeddings, int(rope["factor"] * rope["original_max_position_embeddings"]))
