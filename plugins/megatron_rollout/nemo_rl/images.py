"""Attach the images in a batch of `MegatronGeneration.generate` to its requests."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.types import GenerationRequest

#: The names of the image column. The last two are NeMo RL's.
_COLUMNS = ("images", "vllm_multi_modal_data", "vllm_images")


def with_images(
    requests: list[GenerationRequest], data: Mapping[str, Any], processor: ImageProcessor, max_tokens: int
) -> list[GenerationRequest]:
    """Return the requests with their rows' images. A row has None, an image, a list, or those under the key "image".

    Raises:
        ValueError: An image is invalid or does not match its prompt, or the batch has only processed pixels.
    """
    name = next((name for name in _COLUMNS if data.get(name) is not None), None)
    if name is None:
        if data.get("pixel_values") is not None:
            raise ValueError("pixel_values are not read; add the images themselves in the column 'images'")
        return requests
    if len(data[name]) != len(requests):
        raise ValueError(f"column {name!r} has {len(data[name])} rows, input_ids has {len(requests)}")
    result = []
    for row, (request, entry) in enumerate(zip(requests, data[name], strict=True)):
        try:
            if sources := _sources(entry):
                ids, images = processor(request.prompt_ids, sources, max_tokens)
                group = "-".join([str(request.group), *(image.digest[:4].hex() for image in images)])
                request = replace(request, prompt_ids=tuple(ids), images=images, group=group)
        except ValueError as error:
            raise ValueError(f"sample {row}: {error}") from error
        result.append(request)
    return result


def _sources(entry: Any) -> list[Any]:
    if isinstance(entry, Mapping):
        if others := sorted(entry.keys() - {"image"}):
            raise ValueError(f"{', '.join(others)} inputs are not supported, only image")
        entry = entry.get("image")
    if entry is None:
        return []
    return list(entry) if isinstance(entry, list | tuple) else [entry]
