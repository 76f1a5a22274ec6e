"""Decides in which decode steps a request's recurrent state is written. This module needs no torch.

Reading and writing the state for every token would be half of a large batch's step. So a decode step only appends each
token's update to the request's ring (`state_ring.py`), and rebuilds the state by replaying the updates that the stored
state lacks. A ring is indexed by token position, so the next step overwrites the updates of rejected draft tokens, as it
does in the KV cache. Neither the stored state nor a snapshot ever includes a token that could still be rejected.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.model.recurrent_config import RecurrentConfig


class RingSize(NamedTuple):
    """The number of rings per layer, and the tokens for which each holds state updates and convolution inputs."""

    rings: int
    updates: int
    inputs: int

    @classmethod
    def of(cls, recurrent: RecurrentConfig, config: EngineConfig) -> RingSize:
        """Return the sizes of an engine's rings. The last ring belongs to dummy steps."""
        return cls.for_drafts(recurrent, config.max_requests + 1, config.draft_tokens)

    @classmethod
    def for_drafts(cls, recurrent: RecurrentConfig, rings: int, drafts: int) -> RingSize:
        """Return the sizes of rings for steps with at most `drafts` draft tokens per request."""
        width = drafts + 1
        # After `StateWrites.plan`, a step ends at most max(interval, width) tokens beyond the stored state, plus the
        # draft tokens of the step in flight. The following step appends its tokens while it replays those.
        updates = max(recurrent.write_interval, width) + drafts + width
        # A snapshot is taken once the host knows that its tokens are accepted, which can be two steps' draft tokens later.
        inputs = recurrent.window - 1 + 2 * drafts + width
        return cls(rings, updates, inputs)


class StateWrites:
    """Decides in which steps each request's recurrent state is written, and tracks how many tokens that state includes."""

    def __init__(self, max_requests: int, interval: int) -> None:
        self._interval = interval
        self._stored = np.zeros(max_requests, np.int32)

    def plan(self, slots: np.ndarray, cached: np.ndarray, counts: np.ndarray, decoding: int) -> np.ndarray:
        """Decide which recurrent states this step writes.

        Return [requests, 2], the number of tokens that each stored state includes before this step and after it.

        Args:
            slots: [requests], the requests' slots.
            cached: [requests], the tokens that are known to be accepted. The step in flight may have accepted more.
            counts: [requests], the tokens of this step.
            decoding: The number of decoding requests, which come first. A prefill writes its state after its last token.
        """
        before, ends = self._stored[slots], cached + counts
        after = np.where(ends - before > self._interval, cached, before)
        after[decoding:] = ends[decoding:]
        self._stored[slots] = after
        return np.column_stack((before, after))
