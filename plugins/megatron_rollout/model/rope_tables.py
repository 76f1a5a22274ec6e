"""Gives a model the RoPE frequencies of its config, which may differ from layer to layer.

megatron-core computes one table of angles for all layers. If they differ, that table holds the frequencies of each kind
of layer side by side, and a layer takes its own columns. Packing and context parallelism thus need no change.
"""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.layer_types import NO_ROPE
from megatron_rollout.patches import patch

#: The first column and the end of a layer's part of the table.
_Columns = tuple[int, int]


def set_frequencies(model: Any, a: Architecture) -> None:
    """Replace the plain RoPE frequencies of a new `GPTModel`, if the architecture has others."""
    kinds = [(layer.rope, layer.head_dim) for layer in a.attention_layers if layer.rope]
    if not kinds and not a.rope_scaling:
        return
    distinct = dict.fromkeys(kinds or [(a.rope_scaling, a.head_dim)])
    tables = [frequencies(a, dict(rope), head_dim) for rope, head_dim in distinct]
    patch(model.rotary_pos_emb, "inv_freq", torch.cat(tables), reason="Scale RoPE as transformers does.")
    if len(tables) == 1:
        return
    for layer in model.decoder.layers:
        index = list(distinct).index(kinds[layer.layer_number - 1])
        start = sum(map(len, tables[:index]))
        layer.self_attention.rope_columns = start, start + len(tables[index])
        layer.self_attention.register_forward_pre_hook(_with_own_angles, with_kwargs=True)


def use_checkpoint_rope(model: Any, a: Architecture) -> bool:
    """Apply the checkpoint's RoPE scaling from `a`, and YaRN's attention factors, to a `GPTModel` that a framework built.

    The frameworks cannot pass these parameters to Megatron. A model with another kind or width of RoPE is left unchanged,
    and the result is then False.
    """
    width = int(a.head_dim * a.rotary_share)
    rope = getattr(model, "rotary_pos_emb", None)
    if rope is None or type(rope).__name__ != "RotaryEmbedding" or 2 * len(rope.inv_freq) != width:
        return False
    set_frequencies(model, a)
    factor = a.attention_scale * a.head_dim**-0.5 / (model.config.softmax_scale or a.head_dim**-0.5)

    def scale_queries(_: Any, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        rotated, others = inputs[0].tensor_split([width], -1)
        return torch.cat((rotated * (factor * a.rotary_scale), others * factor), -1), *inputs[1:]

    if factor != 1 or a.rotary_scale != 1:
        for name, module in model.named_modules():
            if name.endswith(".core_attention"):
                module.register_forward_pre_hook(scale_queries)
    return True


def frequencies(a: Architecture, rope: dict[str, Any], head_dim: int) -> Tensor:
    """Return the inverse frequencies, [rotary dim / 2], as transformers computes them."""
    from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

    size, rope = int(head_dim * a.rotary_share), {"rope_theta": a.rope_theta} | rope
    if rope["rope_type"] == NO_ROPE["rope_type"]:  # A rotation by an angle of 0 changes nothing.
        return torch.zeros(size // 2)
    if rope["rope_type"] == "default":
        return 1.0 / rope["rope_theta"] ** (torch.arange(0, size, 2, dtype=torch.float32) / size)
    if rope["rope_type"] != "proportional":  # That type spans the whole head, and sets some frequencies to 0.
        rope["partial_rotary_factor"] = 1.0
    config: Any = SimpleNamespace(
        rope_parameters=rope,
        head_dim=size,
        hidden_size=a.hidden_size,
        num_attention_heads=a.num_heads,
        max_position_embeddings=a.max_positions,
        standardize_rope_params=lambda: None,
    )
    return ROPE_INIT_FUNCTIONS[rope["rope_type"]](config)[0]


def _with_own_angles(module: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    return args, kwargs | {"rotary_pos_emb": _own_angles(kwargs["rotary_pos_emb"], module.rope_columns)}


@functools.lru_cache(maxsize=4)  # Layers of a kind get the same tensor, which the caches of `layers/rope.py` need.
def _own_angles(angles: Tensor, columns: _Columns) -> Tensor:
    """Return one layer's RoPE angles, selected from `angles` [positions, 1, 1, 2 · the frequencies of all layers].

    The selected `columns` are repeated, once for each half of the rotated dimensions.
    """
    with torch.inference_mode(False):  # A tensor cached during generation may later be saved for backward.
        return torch.cat([angles[..., slice(*columns)]] * 2, -1)


def tables_by_layer(model: Any, rope: tuple[Tensor, Tensor]) -> dict[int, tuple[Tensor, Tensor]]:
    """Return each layer's own RoPE cosines and sines by layer index, or {} if all layers use the whole tables `rope`."""

    @functools.cache
    def part(columns: _Columns) -> tuple[Tensor, Tensor]:
        cos, sin = (table[:, slice(*columns)].contiguous() for table in rope)
        return cos, sin

    mixers = {layer.layer_number - 1: layer.self_attention for layer in model.decoder.layers}
    return {number: part(mixer.rope_columns) for number, mixer in mixers.items() if hasattr(mixer, "rope_columns")}
