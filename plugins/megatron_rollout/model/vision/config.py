"""Reads the parts of a VLM's `config.json` that concern images."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

#: The model types that take images, each with the `mrope_section` that transformers assumes for it.
_DEFAULT_SECTIONS = {
    "qwen3_5": (11, 11, 10),
    "qwen3_5_moe": (11, 11, 10),
    "qwen3_vl": (24, 20, 20),
    "qwen3_vl_moe": (24, 20, 20),
}


@dataclass(frozen=True)
class VisionConfig:
    """How a model takes images.

    Attributes:
        encoder: transformers' config of the vision encoder.
        image_token_id: The placeholder token whose embedding an image's features replace.
        frame_token_ids: The tokens before and after an image.
        mrope_section: How many RoPE frequencies follow the time, the row and the column of a token.
        deepstack_layers: The number of leading decoder layers to whose output further image features are added.
    """

    encoder: Any
    image_token_id: int
    frame_token_ids: tuple[int, int]
    mrope_section: tuple[int, ...]
    deepstack_layers: int

    @property
    def patch_shape(self) -> tuple[int, int, int]:
        """The encoder's patch size, merge size and temporal patch size."""
        return self.encoder.patch_size, self.encoder.spatial_merge_size, self.encoder.temporal_patch_size


def read_vision_config(checkpoint: str | Path) -> VisionConfig:
    """Read a checkpoint directory's vision config. Raises ValueError with the reason if the model takes no images."""
    path = Path(checkpoint) / "config.json"
    try:
        stated = json.loads(path.read_text())
    except OSError as error:
        raise ValueError(f"images are not supported without {path}: {error.strerror}") from error
    if (kind := stated.get("model_type")) not in _DEFAULT_SECTIONS:
        raise ValueError(f"images are not supported for model_type {kind!r}, only for {', '.join(_DEFAULT_SECTIONS)}")
    if not stated.get("vision_config"):
        raise ValueError(f"images are not supported, because {path} has no vision_config")
    from transformers import CONFIG_MAPPING  # Imports torch.

    try:
        config = CONFIG_MAPPING[kind].from_dict(stated)
    except Exception as error:  # Its validators raise many unrelated types.
        raise ValueError(f"transformers rejects {path}: {' '.join(str(error).split())}") from error
    rope, encoder = config.text_config.rope_parameters, config.vision_config
    if not rope.get("mrope_interleaved", True):
        raise ValueError(f"{path}: images are not supported with mrope_interleaved=false")
    return VisionConfig(
        encoder=encoder,
        image_token_id=config.image_token_id,
        frame_token_ids=(config.vision_start_token_id, config.vision_end_token_id),
        mrope_section=tuple(rope.get("mrope_section", _DEFAULT_SECTIONS[kind])),
        deepstack_layers=len(encoder.deepstack_visual_indexes) if kind.startswith("qwen3_vl") else 0,
    )
