"""Find the images in `/generate` and chat requests, and decode them outside the event loop."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from megatron_rollout.http.errors import bad_field
from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.types import PromptImage, RolloutSpec


class ImageLoader:
    """A server's `ImageProcessor`, loaded for the first image. It has its own threads, so text never waits for images."""

    def __init__(self, spec: RolloutSpec) -> None:
        self._spec = spec
        self._threads = ThreadPoolExecutor(4, "images")
        self._lock = threading.Lock()
        self._processor: ImageProcessor | None = None

    async def load(self, ids: list[int], sources: list[Any], field: str) -> tuple[list[int], tuple[PromptImage, ...]]:
        """Return the prompt with expanded placeholders, and its images. Raises RequestError 400, naming `field`."""
        if not sources:
            return ids, ()
        try:
            return await asyncio.wrap_future(self._threads.submit(self._load, ids, sources))
        except ValueError as error:
            raise bad_field(field, str(error)) from error

    def _load(self, ids: list[int], sources: list[Any]) -> tuple[list[int], tuple[PromptImage, ...]]:
        with self._lock:
            self._processor = self._processor or ImageProcessor(self._spec.hf_checkpoint)
        urls = [source.get("url") if isinstance(source, dict) else source for source in sources]
        return self._processor(ids, urls, self._spec.engine.max_sequence_length)


def images_per_prompt(image_data: Any, prompts: int, batched: bool) -> list[list[Any]]:
    """Split `image_data`. A batch has one entry per prompt, or one image for all. An entry is an image or a list."""
    entries = image_data if batched and image_data and isinstance(image_data, list) else [image_data] * prompts
    if len(entries) != prompts:
        raise bad_field("image_data", f"{len(entries)} values for {prompts} prompts")
    return [entry if isinstance(entry, list) else [entry] if entry else [] for entry in entries]


def is_image_part(part: Any) -> bool:
    """Return whether a part of a chat message's content is an image."""
    return isinstance(part, dict) and part.get("type") == "image_url"


def chat_images(messages: list[dict[str, Any]]) -> list[Any]:
    """Return the images of a conversation in order."""
    contents = [message["content"] for message in messages if isinstance(message.get("content"), list)]
    return [part.get("image_url") for content in contents for part in content if is_image_part(part)]
