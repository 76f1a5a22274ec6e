"""Find the images in `/generate` and chat requests, and decode them outside the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from megatron_rollout.http.errors import bad_field, short_repr
from megatron_rollout.model.vision.processor import MAX_PIXELS, ImageProcessor
from megatron_rollout.types import PromptImage, RolloutSpec

_LIMITS = ("min_pixels", "max_pixels")
#: Other servers resize an image by these fields.
_NOT_SUPPORTED = ("resized_height", "resized_width", "max_long_side_pixel")


class ImageLoader:
    """Decodes and preprocesses a server's images in a separate thread pool, so that text never waits for images.

    The `ImageProcessor` is loaded when the first image arrives.
    """

    def __init__(self, spec: RolloutSpec) -> None:
        self._spec = spec
        self._threads = ThreadPoolExecutor(4, "images")
        self._lock = threading.Lock()
        self._processor: ImageProcessor | None = None

    async def check(self, field: str) -> None:
        """Raise RequestError 400, naming `field`, if the model takes no images."""
        if self._processor is None:
            await self._run(field, self._get_processor)

    async def load(
        self, ids: list[int], sources: list[Any], field: str, options: Any = None
    ) -> tuple[list[int], tuple[PromptImage, ...]]:
        """Return the prompt with expanded placeholders, and its images. Raises RequestError 400, naming `field`.

        `options` is the request's `mm_processor_kwargs`. Pixel limits that are set on an image take precedence.
        """
        if not sources:
            return ids, ()
        options = options or {}
        if not isinstance(options, dict) or options.keys() - set(_LIMITS):
            raise bad_field(
                "mm_processor_kwargs", f"may hold only min_pixels and max_pixels, got {short_repr(options)}"
            )
        shared = _limits(options, "mm_processor_kwargs")
        limits = [shared | _limits(source, field) if isinstance(source, dict) else shared for source in sources]
        urls = [source.get("url") if isinstance(source, dict) else source for source in sources]
        context = self._spec.engine.max_sequence_length
        return await self._run(field, lambda: self._get_processor()(ids, urls, context, limits))

    async def _run[T](self, field: str, work: Callable[[], T]) -> T:
        try:
            return await asyncio.wrap_future(self._threads.submit(work))
        except ValueError as error:
            raise bad_field(field, error) from error

    def _get_processor(self) -> ImageProcessor:
        with self._lock:
            self._processor = self._processor or ImageProcessor(self._spec.hf_checkpoint)
            return self._processor


def _limits(fields: dict[str, Any], where: str) -> dict[str, int]:
    if unsupported := [name for name in _NOT_SUPPORTED if fields.get(name) is not None]:
        raise bad_field(where, f"{unsupported[0]} is not supported; use max_pixels, or resize the image")
    limits = {name: fields[name] for name in _LIMITS if fields.get(name) is not None}
    for name, value in limits.items():
        if type(value) is not int or value < 1:
            raise bad_field(where, f"{name} must be a positive integer, got {short_repr(value)}")
    return {name: min(value, MAX_PIXELS) for name, value in limits.items()}


def images_per_prompt(image_data: Any, prompts: int, batched: bool) -> list[list[Any]]:
    """Split a request's `image_data` into one list of images per prompt.

    A batch has one entry per prompt, or one image for all prompts. An entry is an image or a list of images.
    """
    entries = image_data if batched and image_data and isinstance(image_data, list) else [image_data] * prompts
    if len(entries) != prompts:
        raise bad_field("image_data", f"{len(entries)} values for {prompts} prompts")
    return [entry if isinstance(entry, list) else [entry] if entry else [] for entry in entries]


def is_image_part(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") == "image_url"


def chat_images(messages: list[dict[str, Any]]) -> list[Any]:
    """Return the images of a conversation in order."""
    contents = [message["content"] for message in messages if isinstance(message.get("content"), list)]
    parts = [part for content in contents for part in content if is_image_part(part)]
    # Clients put an image's limits beside `image_url` or inside it.
    return [part | (url if isinstance(url := part.get("image_url"), dict) else {"url": url}) for part in parts]
