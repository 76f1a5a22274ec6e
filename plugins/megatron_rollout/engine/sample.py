"""The state of one request inside the engine: its tokens so far, and the output that is made of them."""

from __future__ import annotations

from typing import Any
from zlib import crc32

import numpy as np

from megatron_rollout.engine.images import position_offset
from megatron_rollout.types import DraftCounts, GenerationOutput, GenerationRequest, TokenDelta


class Sample:
    """A request that may generate `budget` more tokens.

    Attributes:
        tokens: The prompt and the response so far.
        spans: The weight versions, as in `GenerationOutput`.
        scores: The fields of the output that come from scoring the prompt.
        id: The id in the scheduler. A preemption changes it, which voids a token that is on its way.
        arrival: The number of requests that the engine got before it.
        due: The sort key of the waiting queue.
        hashes: The prefix cache's hashes of the first blocks of `tokens`.
        stale: Whether its KV blocks predate a weight update.
        blocks: The KV blocks that it had when it last left the batch.
        routing: The routed experts of its first tokens, saved when it lost their blocks.
    """

    def __init__(self, request: GenerationRequest, budget: int, eos_token_ids: tuple[int, ...], streams: bool) -> None:
        self.request, self.params, self.streams = request, request.sampling, streams
        self.seed = crc32(request.request_id.encode()) if self.params.seed is None else self.params.seed
        self.stop_ids = frozenset((*(() if self.params.ignore_eos else eos_token_ids), *self.params.stop_token_ids))
        self.tokens = [*request.prompt_ids, *request.output_ids]
        self.position_offset = position_offset(request.images)
        self.remaining = budget
        self.logprobs = list(request.logprobs)
        self.spans = [span for span in request.weight_versions if span[0] < len(request.output_ids)]
        self.top_logprobs: list[tuple[tuple[int, float], ...]] = []
        self.nucleus: list[bytes] = []
        self.nucleus_logprobs: list[float] = []
        self.scores: dict[str, Any] = {}
        self.cached_tokens = self.decode_steps = self.drafted = self.accepted = 0
        self.done = self.stale = False
        self.id = self.arrival = self.due = -1
        self.hashes: list[int] = []
        self.blocks: list[int] = []
        self.routing: np.ndarray | None = None

    @property
    def output_ids(self) -> list[int]:
        return self.tokens[len(self.request.prompt_ids) :]

    @property
    def generated(self) -> int:
        """The length of the response, including what an earlier, aborted call produced."""
        return len(self.tokens) - len(self.request.prompt_ids)

    @property
    def started(self) -> bool:
        """Whether this engine has given it a token."""
        return self.generated > len(self.request.output_ids)

    def append(self, token: int, logprob: float, version: int) -> None:
        """Add a token that the weights of `version` produced."""
        if not self.spans or self.spans[-1][1] != version:
            self.spans.append((self.generated, version))
        self.tokens.append(token)
        self.logprobs.append(logprob)
        self.remaining -= 1

    def delta(self, count: int = 1) -> TokenDelta:
        """Return the newest `count` tokens of the response."""
        newest = slice(-count, None) if count else slice(0)
        return TokenDelta(
            self.request.request_id,
            tuple(self.tokens[newest]),
            tuple(self.logprobs[newest]),
            tuple(self.top_logprobs[newest]),
            tuple(self.spans),
            nucleus=tuple(self.nucleus[newest]),
            nucleus_logprobs=tuple(self.nucleus_logprobs[newest]),
        )

    def output(self, reason: str, matched: str | int | None, routed_experts: bytes | None) -> GenerationOutput:
        """Build the final output with this finish reason, matched stop and MoE routing."""
        return GenerationOutput(
            request_id=self.request.request_id,
            prompt_ids=self.request.prompt_ids,
            output_ids=tuple(self.output_ids),
            logprobs=tuple(self.logprobs),
            finish_reason=reason,
            matched_stop=matched,
            weight_versions=tuple(self.spans),
            top_logprobs=tuple(self.top_logprobs),
            nucleus=tuple(self.nucleus),
            nucleus_logprobs=tuple(self.nucleus_logprobs),
            cached_tokens=self.cached_tokens,
            routed_experts=routed_experts,
            drafts=DraftCounts(self.decode_steps, self.drafted, self.accepted),
            **self.scores,
        )
