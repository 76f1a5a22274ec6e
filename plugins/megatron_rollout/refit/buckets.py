"""Pack tensors into flat buckets for transfer, and unpack them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from megatron_rollout.refit.tensors import BadWeights, Entry, Named

BUCKET_BYTES = 64 << 20


def make_buckets(items: Sequence[Entry], bucket_bytes: int = BUCKET_BYTES) -> list[list[Entry]]:
    """Group entries, in order, into buckets of at most `bucket_bytes`. A larger tensor gets its own bucket."""
    buckets: list[list[Entry]] = []
    size = 0
    for item in items:
        if not buckets or size + item.nbytes > bucket_bytes:
            buckets.append([])
            size = 0
        buckets[-1].append(item)
        size += item.nbytes
    return buckets


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate the tensors' bytes. A single contiguous tensor is not copied."""
    parts = [tensor.reshape(-1).view(torch.uint8) for tensor in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def unflatten(flat: torch.Tensor, bucket: Iterable[Entry]) -> list[Named]:
    """Invert `flatten`, returning views of `flat` where alignment allows."""
    tensors, offset = [], 0
    for entry in bucket:
        tensors.append((entry.name, take(flat, entry, offset)))
        offset += entry.nbytes
    return tensors


def take(flat: torch.Tensor, entry: Entry, start: int) -> torch.Tensor:
    """Return the tensor at byte `start` of `flat`. Raises BadWeights if it extends past the end."""
    if not 0 <= start <= start + entry.nbytes <= flat.numel():
        raise BadWeights(
            f"{entry.name}: {entry.nbytes} bytes at offset {start} exceed the bucket of {flat.numel()} bytes"
        )
    piece = flat[start : start + entry.nbytes]
    if piece.storage_offset() % entry.dtype.itemsize:
        piece = piece.clone()
    return piece.view(entry.dtype).view(entry.shape)
