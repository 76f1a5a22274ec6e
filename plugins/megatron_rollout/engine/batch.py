"""The requests and tokens of one step as NumPy arrays, which the scheduler passes to the model runner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from megatron_rollout.engine.sample import Sample
from megatron_rollout.types import PromptImage


@dataclass
class Batch:
    """One step. The decoding requests come first, with `width` tokens each; then come the prefills.

    The arrays may be views of the scheduler's tables, and are valid until it changes.

    Attributes:
        decoding: The number of decoding requests.
        sampling: The number of requests that get a token: all but a last one whose prefill is not complete.
        slots: [requests], each request's index in the per-request tables on the device.
        cached: [requests], the tokens that were in the KV cache before this step.
        counts: [requests], the tokens of this step.
        table: [requests, blocks], the KV blocks, padded with -1. It is as wide as the context, so avoid reading all of it.
        shared: [decoding], the number of leading blocks that other requests use too.
        tokens: [tokens], the token ids. Those of decoding requests are undefined, since they are still on the device.
        positions: [tokens], each token's position in its sequence.
        places: [tokens], each token's KV cache slot, block * block size + offset.
        states: [requests, 4], for recurrent layers: the slot to read (-1 for an empty state), the slot to write, the slot of
            a snapshot, and the count of a prefill's tokens after which the snapshot is taken (0 for none).
        ids: [requests], the scheduler's request ids. With -1, a request's whole row of `table` is uploaded.
        block_counts: [requests], the number of blocks in each row of `table`.
        position_offsets: [decoding], the mRoPE offsets. Like `images`, it is empty until the engine has had an image.
        images: The images of each prefill's request.
        width: The tokens of each decoding request: its newest token, followed by its drafts.
        lag: How many drafts of the previous step may have been accepted without the host knowing it yet. For decoding
            requests, `cached`, `positions` and `places` assume that none was, and the runner corrects them on the device.
        next_token: The token that follows an incomplete prefill.
        page_of: [KV blocks], each block's page in the cache of the windowed layers, if they have their own.
        to_score: The prefills that ask for prompt logprobs, by row.
        stored: [requests, 3], for recurrent layers: the tokens that each stored state includes before this step and after
            it, and those in the snapshot that a decoding request saves (0 for none).
    """

    decoding: int
    sampling: int
    slots: np.ndarray
    cached: np.ndarray
    counts: np.ndarray
    table: np.ndarray
    shared: np.ndarray
    tokens: np.ndarray
    positions: np.ndarray
    places: np.ndarray
    states: np.ndarray
    ids: np.ndarray
    block_counts: np.ndarray
    position_offsets: Sequence[int] = ()
    images: Sequence[Sequence[PromptImage]] = ()
    width: int = 1
    lag: int = 0
    next_token: int = 0
    page_of: np.ndarray | None = None
    to_score: Mapping[int, Sample] = field(default_factory=dict)
    stored: np.ndarray | None = None

    @property
    def decode_tokens(self) -> int:
        """The number of tokens of all decoding requests, including their draft tokens."""
        return self.decoding * self.width

    @property
    def scored_tokens(self) -> int:
        """The number of tokens that need logits: all decode tokens, and the last token of each complete prefill."""
        return self.decode_tokens + self.sampling - self.decoding

    @property
    def speculative(self) -> bool:
        """Whether this step has draft tokens, or its positions depend on how many the previous step has accepted."""
        return self.decoding > 0 and (self.width > 1 or self.lag > 0)

    @property
    def has_prefill(self) -> bool:
        return self.decoding < len(self.slots)

    @property
    def bounds(self) -> np.ndarray:
        """[requests + 1], where each request's tokens begin, and their total."""
        return np.concatenate(([0], self.counts.cumsum()))

    def for_drafting(self) -> Batch:
        """Return a batch of the decoding requests with one token each, on which an MTP head proposes draft tokens.

        That token may then be moved to the position of any of the request's draft tokens.
        """
        n, first = self.decoding, slice(0, self.decode_tokens, self.width)
        by_request = "slots", "cached", "table", "states", "ids", "block_counts"
        arrays = {name: getattr(self, name)[:n] for name in by_request}
        arrays |= {name: getattr(self, name)[first] for name in ("tokens", "positions", "places")}
        return replace(self, sampling=n, counts=np.ones(n, np.int32), width=1, lag=self.lag + self.width - 1, **arrays)
