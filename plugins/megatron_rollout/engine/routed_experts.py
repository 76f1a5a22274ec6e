"""Records which MoE experts each token went through, for routing replay in the trainer."""

from __future__ import annotations

from collections.abc import Buffer
from typing import Any, cast

import numpy as np

from megatron_rollout.engine.sample import Sample


class _Int32Bytes:
    """Acts as the bytes of `values` in int32, but widens only what is read, and in the reader's thread.

    The experts of a long answer take 50 MB in int32, and the step loop must not wait for that. Pickling gives `bytes`.
    """

    def __init__(self, values: np.ndarray) -> None:
        self._values = values.reshape(-1)

    def __len__(self) -> int:
        return 4 * len(self._values)

    def __getitem__(self, part: slice) -> bytes:
        start, stop, _ = part.indices(len(self))
        widened = self._values[start // 4 : -(-stop // 4)].astype(np.int32).tobytes()
        return widened[start % 4 : start % 4 + stop - start]

    def __buffer__(self, flags: int) -> memoryview:
        return self._values.astype(np.int32).view(np.uint8).data

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Buffer) and bytes(self) == bytes(other)

    def __reduce__(self) -> tuple[Any, ...]:
        return np.ndarray.tobytes, (self._values.astype(np.int32),)


class RoutedExperts:
    """A host table beside the KV cache, with one entry per cached token, so that a prefix hit brings its routing along."""

    def __init__(self, blocks: int, block_size: int, *, layers: int, top_k: int, num_experts: int) -> None:
        self._table = np.zeros((blocks, block_size, layers, top_k), np.min_scalar_type(num_experts - 1))

    def record(self, places: np.ndarray, experts: np.ndarray) -> None:
        """Store a step's `experts` [tokens, layers, k] under the tokens' `places` in the KV cache."""
        self._table.reshape(-1, *experts.shape[1:])[places] = experts

    def save(self, sample: Sample) -> None:
        """Copy the routing of all but the last token into a sample that has left the batch.

        What it has from before a preemption is kept, because that routing produced its tokens.
        """
        known = 0 if sample.routing is None else len(sample.routing)
        if sample.started and known < len(sample.tokens) - 1:
            routing = self._table[sample.blocks].reshape(-1, *self._table.shape[2:])[: len(sample.tokens) - 1]
            if sample.routing is not None:
                routing[:known] = sample.routing
            sample.routing = routing

    def export(self, sample: Sample) -> bytes | None:
        """Return `GenerationOutput.routed_experts` of a finished sample, or None if it got no token here."""
        self.save(sample)
        return None if sample.routing is None else cast(bytes, _Int32Bytes(sample.routing))
