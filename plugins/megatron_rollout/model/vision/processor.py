"""Decodes inline images, resizes them with transformers' image processor, and matches them to a prompt's placeholders.

Nothing here fetches a URL or opens a path that a request names. All limits are checked before any pixel is decoded.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from megatron_rollout.model.vision.cache import ImageCache
from megatron_rollout.model.vision.config import VisionConfig, read_vision_config
from megatron_rollout.types import ContextOverflow, PromptImage

MAX_IMAGES = 256
MAX_BYTES = 32 << 20
MAX_PIXELS = 8192 * 8192
_FORMATS = ("PNG", "JPEG", "WEBP")
#: About 400 MB of host memory with 32 x 32 pixels per token.
_CACHED_TOKENS = 1 << 17


class ImageProcessor:
    """Prepares prompts with images for one model. It is thread-safe.

    Args:
        checkpoint: The model's directory.
        processor: A transformers processor or image processor. The default is the checkpoint's.

    Raises:
        ValueError: The model takes no images, or the processor is missing or does not fit the vision encoder.
    """

    def __init__(self, checkpoint: str, processor: Any = None) -> None:
        self.config = read_vision_config(checkpoint)
        if processor is None:
            processor = _load_processor(checkpoint)
        self._processor = resizer = getattr(processor, "image_processor", processor)
        shape = tuple(getattr(resizer, name, None) for name in ("patch_size", "merge_size", "temporal_patch_size"))
        if shape != self.config.patch_shape:
            raise ValueError(
                f"{type(resizer).__name__} has the patch, merge and temporal patch sizes {shape}, but the vision encoder "
                f"has {self.config.patch_shape}; use the model's own processor"
            )
        scale = resizer.rescale_factor if resizer.do_rescale else 1
        statistics = (resizer.image_mean, resizer.image_std) if resizer.do_normalize else (0, 1)
        self._mean, self._std = (tuple((np.broadcast_to(x, 3) / scale).tolist()) for x in statistics)
        self._cache: ImageCache[PromptImage] = ImageCache(_CACHED_TOKENS)

    def __call__(
        self, ids: Sequence[int], sources: Sequence[Any], max_tokens: int, limits: Sequence[Mapping[str, int]] = ()
    ) -> tuple[list[int], tuple[PromptImage, ...]]:
        """Return the prompt with one placeholder per image token, and its images.

        Args:
            ids: A prompt in which each image has a single placeholder, or already one per image token.
            sources: The images in order, as data URIs, base64 strings, file contents or PIL images.
            max_tokens: The context length.
            limits: For each image, `min_pixels` and `max_pixels` in place of the processor's, as far as they are given.

        Raises:
            ValueError: An image is broken or exceeds a limit, or the placeholders do not match the images.
        """
        if len(sources) > MAX_IMAGES:
            raise ValueError(f"the prompt has {len(sources)} images, the limit is {MAX_IMAGES}")
        runs = placeholder_runs(ids, len(sources), self.config)
        expanded: list[int] = []
        opened, copied = [], 0
        for index, (source, (start, end)) in enumerate(zip(sources, runs, strict=True)):
            with _errors_of(index):
                digest, image = _open(source)
                size = self._size(limits[index] if limits else {})
                digest = _digest(digest, size) if size else digest
                tokens = self._count_tokens(image, size)
                if end - start not in (1, tokens):
                    raise ValueError(
                        f"its {image.width} x {image.height} pixels make {tokens} tokens, but the prompt has "
                        f"{end - start} placeholders for it; use the same processor settings as the server"
                    )
            expanded += ids[copied:start]
            opened.append((digest, image, size, tokens, len(expanded)))
            expanded += [self.config.image_token_id] * tokens
            copied = end
        expanded += ids[copied:]
        if len(expanded) > max_tokens:
            raise ContextOverflow.of(max_tokens, f"the prompt has {len(expanded)} tokens with its images")
        images: list[PromptImage] = []
        while opened:  # Popping frees each full-size image before the next is decoded.
            digest, image, size, tokens, start = opened.pop(0)
            with _errors_of(len(images)):
                decoded = self._cache.get(digest, tokens, functools.partial(self._decode, image, size))
            images.append(replace(decoded, start=start))
        return expanded, tuple(images)

    def _size(self, limits: Mapping[str, int]) -> tuple[int, int] | None:
        """Return the (minimum, maximum) pixels to which an image is resized, or None if the request sets no limits.

        A limit that the request sets wins over both of the processor's defaults.
        """
        if not limits:
            return None
        if not self._processor.do_resize:
            raise ValueError(f"{', '.join(limits)} cannot apply, because this model's processor does not resize")
        least = limits.get(
            "min_pixels", min(self._processor.size["shortest_edge"], limits.get("max_pixels", MAX_PIXELS))
        )
        most = limits.get("max_pixels", max(self._processor.size["longest_edge"], least))
        if least > most:
            raise ValueError(f"min_pixels is {least}, more than max_pixels, {most}")
        return least, most

    def _count_tokens(self, image: Image.Image, size: tuple[int, int] | None) -> int:
        """Return an image's number of tokens, from the size in its header. An EXIF rotation does not change the result."""
        patch, merge, _ = self.config.patch_shape
        if self._processor.do_resize:
            limits = {"min_pixels": size[0], "max_pixels": size[1]} if size else {}
            return self._processor.get_number_of_image_patches(image.height, image.width, limits) // merge**2
        return image.height * image.width // (patch * merge) ** 2

    def _decode(self, image: Image.Image, size: tuple[int, int] | None) -> PromptImage:
        options: dict[str, Any] = dict(do_rescale=False, do_normalize=False, return_tensors="pt")
        if size:
            options["size"] = {"shortest_edge": size[0], "longest_edge": size[1]}
        processed = self._processor(images=[_upright(image)], **options)
        patch, merge, frames = shape = self.config.patch_shape
        patches = processed["pixel_values"].numpy().reshape(-1, 3, frames, patch * patch)
        pixels = patches[:, :, 0].astype(np.uint8).tobytes()  # The frames of a still image are equal.
        _, rows, columns = (size // merge for size in processed["image_grid_thw"][0].tolist())
        digest = _digest(pixels, rows, columns, self._mean, self._std)
        return PromptImage(0, rows, columns, shape, self._mean, self._std, digest, pixels)


def _load_processor(checkpoint: str) -> Any:
    from transformers.models.auto.image_processing_auto import AutoImageProcessor

    try:
        return AutoImageProcessor.from_pretrained(checkpoint, local_files_only=True, trust_remote_code=False)
    except OSError as error:
        raise ValueError(
            f"{checkpoint} has no readable preprocessor_config.json; copy that file from the base model"
        ) from error


def placeholder_runs(ids: Sequence[int], images: int, config: VisionConfig) -> list[tuple[int, int]]:
    """Return the range of each image's placeholder tokens. Raises ValueError unless there are `images` such ranges."""
    edges = np.flatnonzero(np.diff(np.equal(ids, config.image_token_id), prepend=False, append=False))
    runs = [(start, end) for start, end in edges.reshape(-1, 2).tolist()]
    if len(runs) == images:
        return runs
    # The model may have sampled a placeholder in an earlier turn. Without the frame of an image, it is a plain token.
    framed = [(a, b) for a, b in runs if (*ids[a - 1 : a], *ids[b : b + 1]) == config.frame_token_ids]
    if len(framed) != images:
        raise ValueError(f"the prompt has placeholders for {len(runs)} images, but the request has {images}")
    return framed


@contextlib.contextmanager
def _errors_of(index: int) -> Iterator[None]:
    try:
        yield
    except UnidentifiedImageError:
        raise ValueError(f"image {index}: the data is not a PNG, JPEG or WebP file") from None
    except Exception as error:  # Pillow's decoders raise many unrelated types for damaged files.
        raise ValueError(f"image {index}: {error}") from error


def _open(source: Any) -> tuple[bytes, Image.Image]:
    """Return a digest of the source, and the image. Only the header of a file is read."""
    if isinstance(source, Image.Image):
        image = _upright(source)
        return _digest(image.tobytes(), image.size), image
    data = source if isinstance(source, bytes) else _inline_data(source)
    if len(data) > MAX_BYTES:
        raise ValueError(f"it has {len(data)} bytes, the limit is {MAX_BYTES}")
    image = Image.open(io.BytesIO(data), formats=_FORMATS)
    if (pixels := image.width * image.height) > MAX_PIXELS:
        raise ValueError(f"it has {pixels} pixels, the limit is {MAX_PIXELS}")
    return _digest(data), image


def _inline_data(source: Any) -> bytes:
    if isinstance(source, str):
        encoded = source.partition(",")[2] if source.startswith("data:") else source
        with contextlib.suppress(ValueError):
            return base64.b64decode("".join(encoded.split()), validate=True)
    raise ValueError(
        f"{source!r:.60} is not base64 data; URLs and paths are not read, so send data:image/png;base64,..."
    )


def _upright(image: Image.Image) -> Image.Image:
    """Apply the EXIF rotation and convert to RGB, as transformers' `load_image` does."""
    return ImageOps.exif_transpose(image).convert("RGB")


def _digest(data: bytes, *details: object) -> bytes:
    digest = hashlib.sha256(repr(details).encode())
    digest.update(data)
    return digest.digest()
