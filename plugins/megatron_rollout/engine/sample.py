"""The state of one request inside the engine: its tokens so far, and the output that is made of them."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np

from megatron_rollout.engine.conversations import EndedTurn
from megatron_rollout.engine.sampler.draws import Draws
from megatron_rollout.seeds import skip_draws
from megatron_rollout.types import DraftCounts, GenerationOutput, GenerationRequest, PromptImage, TokenDelta

if TYPE_CHECKING:
    from megatron_rollout.engine.prompt_logprobs import PromptScores
    from megatron_rollout.engine.stop_strings import StopSearch


def position_offset(images: Sequence[PromptImage]) -> int:
    """Return the mRoPE position minus the index of a token after `images`. An image takes positions for its longer side."""
    return sum(max(image.rows, image.columns) - image.tokens for image in images)


class Sample:
    """The state of one request inside the engine. It may generate `budget` more tokens.

    Attributes:
        seed: The seed whose random numbers begin at the response's first token.
        tokens: The prompt and the response so far.
        needs_only_tokens: Whether a new token needs nothing but to be appended with any packed top logprobs, and compared
            with the stop ids.
        packed_top_count: How many packed top logprobs this rank keeps for each token.
        top_bytes: The host memory of one token's top logprobs.
        spans: The weight versions, as in `GenerationOutput`.
        scores: The fields of the output that come from scoring the prompt.
        partial_scores: The scores of the chunks of its prefill so far.
        prompt_version: The weight version that scored its prompt, or that computed it if it generates nothing.
        added_at, admitted_at, first_token_at: The `time.monotonic()` of its arrival, first step and first token.
        id: The id in the scheduler. A preemption changes it, which discards a token that is still in flight.
        arrival: The number of requests that the engine got before it.
        due: The step of its arrival, plus a delay that grows with its budget.
        place: The sort key of the waiting queue.
        continuation: The previous turn of its conversation, if this engine served that.
        known_blocks: The leading blocks that this engine has computed before, for that turn or before a preemption.
        cache_version: The oldest weight version of the KV blocks that it has had.
        hashes: The prefix cache's hashes of the first blocks of `tokens`.
        only_prefills: Whether it ends with its prefill, without a token.
        stale: Whether its KV blocks predate a weight update.
        blocks: The KV blocks that it had when it last left the batch.
        grammar_error: Why its grammar allows no further token. Only the cell's leader knows this.
        routing: The routed experts of its first tokens, saved when it lost their blocks.
        selections: The same for the keys that sparse attention selected.
    """

    def __init__(self, request: GenerationRequest, budget: int, eos_token_ids: tuple[int, ...], streams: bool) -> None:
        self.request, self.params, self.streams = request, request.sampling, streams
        seed = crc32(request.request_id.encode()) if self.params.seed is None else self.params.seed
        self.seed = skip_draws(seed, len(request.prompt_ids))
        self.stop_ids = frozenset((*(() if self.params.ignore_eos else eos_token_ids), *self.params.stop_token_ids))
        self.tokens = [*request.prompt_ids, *request.output_ids]
        params = self.params
        self.packed_top_count = params.top_logprobs * params.pack_top_logprobs
        self.top_bytes = params.top_logprobs * (8 if params.pack_top_logprobs else 120)
        has_pairs = params.top_logprobs and not params.pack_top_logprobs
        self.needs_only_tokens = not (streams or params.stop or has_pairs or params.return_nucleus)
        self.stop_search: StopSearch | None = None
        self.position_offset = position_offset(request.images)
        self.remaining = budget
        self.logprobs = list(request.logprobs)
        self.spans = [span for span in request.weight_versions if span[0] < len(request.output_ids)]
        self.top_logprobs: list[tuple[tuple[int, float], ...]] = []
        self.nucleus: list[bytes] = []
        self.nucleus_logprobs: list[float] = []
        self.nucleus_distributions: list[bytes] = []
        self.packed_top_logprobs: list[bytes] = []
        self.error: str | None = None
        self.grammar_error = ""
        self.scores: dict[str, Any] = {}
        self.partial_scores: PromptScores | None = None
        self.prompt_version: int | None = None
        self.added_at = time.monotonic()
        self.admitted_at = self.first_token_at = math.inf
        self.preemptions = self._unsent = self._nucleus_bytes = 0
        self.cached_tokens = self.decode_steps = self.drafted = self.accepted = 0
        self.done = self.stale = self.only_prefills = False
        self.id = self.arrival = self.due = -1
        self.place = 0, 0
        self.continuation: EndedTurn | None = None
        self.known_blocks = 0
        self.cache_version: int | None = None
        self.hashes: list[int] = []
        self.blocks: list[int] = []
        self.routing: np.ndarray | None = None
        self.selections: np.ndarray | None = None

    @property
    def output_ids(self) -> list[int]:
        return self.tokens[len(self.request.prompt_ids) :]

    @property
    def generated(self) -> int:
        """The length of the response, including what an earlier, aborted call produced."""
        return len(self.tokens) - len(self.request.prompt_ids)

    @property
    def started(self) -> bool:
        """Whether this engine has generated a token for the request."""
        return self.generated > len(self.request.output_ids)

    @property
    def detail_bytes(self) -> int:
        """The host memory of its top logprobs and nuclei. Every rank counts it, also one that does not keep them."""
        return (self.generated - len(self.request.output_ids)) * self.top_bytes + self._nucleus_bytes

    @property
    def needs_scores(self) -> bool:
        """Whether the request's prefill still has to compute its prompt logprobs."""
        return self.params.prompt_logprobs and not self.scores

    @property
    def reusable_tokens(self) -> int:
        """How many leading tokens may come from the prefix cache. The others are computed for their logits."""
        return min(len(self.tokens), self.params.prompt_scoring.start if self.needs_scores else len(self.tokens)) - 1

    def append(self, token: int, logprob: float, version: int) -> None:
        """Add a token that the weights of `version` produced."""
        if not self.spans or self.spans[-1][1] != version:
            self.spans.append((self.generated, version))
        self.tokens.append(token)
        self.logprobs.append(logprob)
        self.remaining -= 1

    def append_details(self, draws: Draws, row: int) -> None:
        """Add the top logprobs and the nucleus of the newest token, as far as the request asks for them."""
        params = self.params
        if self.packed_top_count:
            self.packed_top_logprobs.append(draws.packed_top_logprobs(row, params.top_logprobs))
        elif params.top_logprobs and not params.pack_top_logprobs:
            self.top_logprobs.append(draws.top_logprobs(row, params.top_logprobs))
        if params.return_nucleus:
            ids, renormalized = draws.nuclei[row]
            self.nucleus.append(ids)
            self._nucleus_bytes += len(ids) * (1 + params.return_nucleus_distribution)
            self.nucleus_logprobs.append(renormalized)
        if params.return_nucleus_distribution:
            self.nucleus_distributions.append(draws.nucleus_distributions[row])

    def next_delta(self, least: int) -> TokenDelta | None:
        """Count a new token of a stream. Return the unsent tokens once there are `least`, and a first token at once."""
        self._unsent += 1
        if self._unsent < least and len(self.logprobs) > 1:
            return None
        count, self._unsent = self._unsent, 0
        return self.delta(count)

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
            packed_top_logprobs=tuple(self.packed_top_logprobs[newest]),
            nucleus_distributions=tuple(self.nucleus_distributions[newest]),
        )

    def output(self, reason: str, matched: str | int | None, routed_experts: bytes | None) -> GenerationOutput:
        """Build the final output with this finish reason, matched stop and MoE routing."""
        now = time.monotonic()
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
            nucleus_distributions=tuple(self.nucleus_distributions),
            packed_top_logprobs=tuple(self.packed_top_logprobs),
            error=self.error,
            cached_tokens=self.cached_tokens,
            routed_experts=routed_experts,
            drafts=DraftCounts(self.decode_steps, self.drafted, self.accepted),
            queue_s=min(self.admitted_at, now) - self.added_at,
            decode_s=max(0.0, now - self.first_token_at),
            preemptions=self.preemptions,
            prompt_version=self.prompt_version,
            **self.scores,
        )
