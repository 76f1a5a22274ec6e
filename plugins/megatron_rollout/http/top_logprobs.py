"""The top logprobs of a response, which the server keeps packed until it writes the reply.

As Python objects, an entry would take about 120 bytes instead of 8.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass, replace

from megatron_rollout.http.protocol import json_logprob
from megatron_rollout.types import GenerationOutput

_MINUS_INFINITY = struct.pack("f", -math.inf)


def _columns(row: bytes) -> tuple[memoryview[int], memoryview[float]]:
    view, half = memoryview(row), len(row) // 2
    return view[:half].cast("i"), view[half:].cast("f")


@dataclass(frozen=True, slots=True)
class PackedRow:
    """Yields the (token id, logprob) pairs of one entry of `GenerationOutput.packed_top_logprobs`, ready for JSON."""

    data: bytes

    def __iter__(self) -> Iterator[tuple[int, float | None]]:
        ids, logprobs = _columns(self.data)
        return zip(ids, map(json_logprob, logprobs) if _MINUS_INFINITY in self.data else logprobs, strict=True)


def with_unpacked_tops(output: GenerationOutput) -> GenerationOutput:
    """Return `output` with its packed top logprobs also unpacked into `top_logprobs`."""
    if not output.packed_top_logprobs:
        return output
    rows = (tuple(zip(*_columns(row), strict=True)) for row in output.packed_top_logprobs)
    return replace(output, top_logprobs=tuple(rows))
