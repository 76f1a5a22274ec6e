"""Fast checksums that detect diverged or corrupted tensors. They offer no protection against deliberate changes."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

#: Each block of this many 64-bit words is reduced to its sum, on the tensor's own device.
_BLOCK_WORDS = 4096
#: The most that is copied at once when a tensor's address is not a multiple of 8.
_COPY_BYTES = 16 << 20


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return a 32-bit checksum of each tensor's bytes, independent of its device and alignment.

    This reads each tensor once, synchronizes once per device, and copies 1/4096 of the data to the CPU.
    """
    sums = [list(_block_sums(tensor)) for tensor in tensors]
    on_cpu = {}
    for device in {part.device for parts in sums for part in parts}:
        local = [part for parts in sums for part in parts if part.device == device]
        on_cpu[device] = iter(torch.cat(local).cpu().split([len(part) for part in local]))
    return [zlib.crc32(b"".join(next(on_cpu[part.device]).numpy().tobytes() for part in parts)) for parts in sums]


def fingerprint(tensors: Iterable[Tensor]) -> int:
    """Return one checksum of all tensors, in order."""
    return zlib.crc32(repr(checksums(tensors)).encode())


def _block_sums(tensor: Tensor) -> Iterator[Tensor]:
    if not tensor.numel():
        return
    data = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    word_bytes = len(data) // 8 * 8
    aligned = data.storage_offset() % 8 == 0
    for chunk in data[:word_bytes].split(word_bytes if aligned else _COPY_BYTES) if word_bytes else ():
        words = (chunk if aligned else chunk.clone()).view(torch.int64)
        whole = len(words) // _BLOCK_WORDS * _BLOCK_WORDS
        if whole:
            yield words[:whole].view(-1, _BLOCK_WORDS).sum(1)
        if whole < len(words):
            yield words[whole:].sum(0, keepdim=True)
    if word_bytes < len(data):
        yield data[word_bytes:].long()
