"""Records which MoE experts each token went through, for routing replay in the trainer."""

from __future__ import annotations

import numpy as np

from megatron_rollout.engine.sample import Sample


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
        return None if sample.routing is None else sample.routing.astype(np.int32).tobytes()
