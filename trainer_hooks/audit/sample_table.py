"""Compact storage for the audit's per-sample state. A long run has tens of millions of samples."""

from __future__ import annotations

import marshal
import os
import tempfile
import weakref
from array import array
from collections.abc import Hashable, Sequence

SampleId = int | str
#: The chunk of a sample, and its offset in that chunk.
Slot = tuple[Hashable, int]

_CHUNK = 4096


def slot_of(sample: SampleId) -> Slot:
    """Return a sample's (chunk, offset) in a `SampleTable`.

    Consecutive integer ids share a chunk, and so do consecutive ids of the form "ROLLOUT.ROW".
    """
    if isinstance(sample, int):
        return divmod(sample, _CHUNK)
    prefix, dot, row = sample.rpartition(".")
    if dot and row.isdecimal() and str(number := int(row)) == row:
        return (prefix, number // _CHUNK), number % _CHUNK
    return sample, 0


class SampleTable:
    """An unsigned integer per sample, 0 by default. `typecode` sets its width, as in `array.array`."""

    def __init__(self, typecode: str) -> None:
        self._typecode = typecode
        self._chunks: dict[Hashable, array[int]] = {}

    def __getitem__(self, slot: Slot) -> int:
        chunk = self._chunks.get(slot[0], ())
        return chunk[slot[1]] if slot[1] < len(chunk) else 0

    def __setitem__(self, slot: Slot, value: int) -> None:
        key, offset = slot
        if (chunk := self._chunks.get(key)) is None:
            chunk = self._chunks[key] = array(self._typecode)
        if offset >= len(chunk):
            chunk.extend([0] * (min(2 * offset + 1, _CHUNK) - len(chunk)))
        chunk[offset] = value

    def count_nonzero(self) -> int:
        return sum(len(chunk) - chunk.count(0) for chunk in self._chunks.values())


class SampleLists:
    """Lists of sample ids that are rarely needed again, kept in a temporary file once they exceed a few megabytes."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(8 << 20)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def put(self, samples: Sequence[SampleId]) -> range:
        """Store a list and return the handle for `get`."""
        start = self._file.seek(0, os.SEEK_END)
        return range(start, start + self._file.write(marshal.dumps(list(samples))))

    def get(self, handle: range) -> list[SampleId]:
        self._file.seek(handle.start)
        return marshal.loads(self._file.read(len(handle)))
