"""Puts images into a forward pass: their features in place of the placeholders, and interleaved mRoPE positions.

With mRoPE a token has three positions: time, row and column. They are equal for text, so text after an image differs
from plain RoPE only by an offset, and runs under the usual CUDA graphs. A step with image tokens runs without a graph
and gets RoPE tables with one row per token.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.sample import position_offset
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.runtime.device import device, to_device
from megatron_rollout.types import PromptImage

#: An image, the range of its tokens that a forward pass computes, and the index of the first of those in the pass.
Span = tuple[PromptImage, range, int]


def mrope_positions(images: Sequence[PromptImage], length: int) -> np.ndarray:
    """Return the mRoPE positions (time, row, column) of the first `length` tokens of a sequence, as [3, length]."""
    positions = np.tile(np.arange(max(length, images[-1].end)), (3, 1))
    for image in images:
        grid = np.indices((1, image.rows, image.columns)).reshape(3, -1)
        positions[:, image.start : image.end] = positions[0, image.start] + grid
        positions[:, image.end :] += position_offset([image])
    return positions[:, :length]


def cache_tokens(tokens: list[int], images: Sequence[PromptImage]) -> list[int]:
    """Return the tokens to hash for the prefix cache, in which different images give different hashes.

    Each image's first placeholder token is replaced by a negative number that is derived from the image's digest.
    """
    if images:
        tokens = list(tokens)
        for image in images:
            tokens[image.start] = ~(int.from_bytes(image.digest[:8]) >> 1)
    return tokens


def _spans(images: Sequence[PromptImage], start: int, end: int, at: int) -> Iterator[Span]:
    """Yield a `Span` for each image among a sequence's tokens [start, end), which lie from index `at` on in the pass."""
    for image in images:
        if part := range(max(start, image.start) - image.start, min(end, image.end) - image.start):
            yield image, part, at + image.start + part.start - start


class ImageTokens:
    """The image tokens of one forward pass.

    Args:
        model: This rank's part of the language model.
        positions: [3, tokens], for all tokens of the pass.
    """

    def __init__(self, encoder: VisionEncoder, model: Any, positions: np.ndarray, spans: list[Span]) -> None:
        self._config, self._positions = encoder.config, positions
        self._shard = model.pg_collection.tp.rank() if model.config.sequence_parallel else 0
        self._features: list[tuple[int, Tensor]] = []
        if model.pre_process or model.decoder.layers[0].layer_number <= self._config.deepstack_layers:
            self._features = [(at, encoder.features(image)[:, part.start : part.stop]) for image, part, at in spans]

    def embed(self, hidden: Tensor) -> None:
        """Overwrite the placeholders' embeddings in `hidden` [tokens, 1, hidden]."""
        for rows, features in self._rows(hidden, 0):
            rows.copy_(features)

    def add_deepstack(self, hidden: Tensor, layer: int) -> None:
        """Add the images' deepstack features to `hidden`, the output of decoder layer `layer` (counted from 0)."""
        if layer < self._config.deepstack_layers:
            for rows, features in self._rows(hidden, layer + 1):
                rows.add_(features)

    def _rows(self, hidden: Tensor, level: int) -> Iterator[tuple[Tensor, Tensor]]:
        for at, features in self._features:
            at -= self._shard * len(hidden)  # With sequence parallelism, `hidden` is one shard of the tokens.
            start, end = max(at, 0), min(at + features.shape[1], len(hidden))
            if start < end:
                yield hidden[start:end, 0], features[level, start - at : end - at]

    def per_token(self, table: Tensor) -> Tensor:
        """Return each token's row of a RoPE table [positions, frequencies] under mRoPE, as [tokens, frequencies]."""
        axes = torch.zeros(table.shape[1], dtype=torch.long, device=device())
        for axis in (1, 2):
            axes[axis : 3 * self._config.mrope_section[axis] : 3] = axis
        positions = to_device(torch.tensor(self._positions.T, dtype=torch.long), device())
        return table.gather(0, positions[:, axes]).contiguous()


def place_images(batch: Batch, encoder: VisionEncoder, model: Any) -> tuple[Batch, ImageTokens | None]:
    """Return the batch with the temporal mRoPE axis as its `positions`, and its image tokens if it has any."""
    positions, bounds, n = np.tile(batch.positions, (3, 1)), batch.bounds, batch.decoding
    positions[:, : batch.decode_tokens] += np.array(batch.position_offsets, positions.dtype).repeat(batch.width)
    spans: list[Span] = []
    for row, images in enumerate(batch.images, n):
        if images:
            at, start, count = int(bounds[row]), int(batch.cached[row]), int(batch.counts[row])
            positions[:, at : at + count] = mrope_positions(images, start + count)[:, start:]
            spans += _spans(images, start, start + count, at)
    return replace(batch, positions=positions[0]), ImageTokens(encoder, model, positions, spans) if spans else None
