"""The HTTP server's interface to a cell's step loop: non-blocking calls and a status snapshot."""

from __future__ import annotations

import collections
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from megatron_rollout.engine.counters import Counters
from megatron_rollout.runtime.fault_injection import fault_point
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, TokenDelta, unpacked_top

if TYPE_CHECKING:
    from megatron_rollout.rank.step_loop import StepLoop

#: Outputs kept between two calls of `LeaderClient.capture`; older ones are dropped.
CAPTURED = 1 << 16


@dataclass(frozen=True)
class EngineStatus:
    """A snapshot of a server's state and load, which is cheap to take.

    Attributes:
        reason: Why the cell rejects requests, or "" if it accepts them. A cell that is paused, asleep or being updated
            accepts and queues them.
        weight_version: The engine's number, whose label `LeaderClient.versions` has. It is None while the weights are
            missing or partly written.
        outstanding_tokens: The total token budget of the requests in flight.
        prompt_tokens: The total since the start.
        stepped_at: The `time.monotonic()` of the last engine step.
        max_draft_tokens: The most draft tokens per step of the running engine, or 0 without speculative decoding.
        drafts_off_reason: Why the engine has turned off speculative decoding that was on by default, or "".
    """

    state: str
    reason: str
    weight_version: int | None
    running_requests: int
    waiting_requests: int
    outstanding_tokens: int
    prompt_tokens: int
    used_tokens: int
    kv_capacity_tokens: int
    stepped_at: float = -math.inf
    counters: Counters = field(default_factory=Counters)
    max_draft_tokens: int = 0
    drafts_off_reason: str = ""

    @property
    def kv_usage(self) -> float:
        return self.used_tokens / self.kv_capacity_tokens if self.kv_capacity_tokens else 0.0


def _with_unpacked_tops(output: GenerationOutput) -> GenerationOutput:
    rows = tuple(tuple(unpacked_top(row)) for row in output.packed_top_logprobs)
    return replace(output, top_logprobs=rows) if rows else output


class LeaderClient:
    """Thread-safe, non-blocking access to the step loop and the rank of this process."""

    def __init__(self, loop: StepLoop, *, cell: int | None = None) -> None:
        rollout = loop.rank
        self.spec, self.architecture = rollout.spec, rollout.architecture
        self.tokenizer = rollout.engine.tokenizer
        self.fingerprint = rollout.fingerprint if rollout.spec.engine.true_on_policy else None
        self.cell = cell
        self.versions = rollout.updates.labels
        self.expected_version = 0  # A cell with older weights is stale.
        self.stopping = False  # The cell takes no new requests.
        self._loop, self._rollout = loop, rollout
        self._lock = threading.Lock()
        self._outstanding_tokens = 0
        self._prompt_tokens = 0
        self._captured: collections.deque[GenerationOutput] | None = None
        self._captures_media = False

    @property
    def max_request_tokens(self) -> int:
        """The maximum length of a prompt plus its response that fits in the KV cache."""
        return self._rollout.engine.max_request_tokens

    def submit(
        self,
        request: GenerationRequest,
        on_delta: Callable[[TokenDelta], None] | None = None,
        *,
        adapter: str | None = None,
    ) -> Future[GenerationOutput]:
        """Queue one sample. If the engine fails later, the future has an exception or the finish reason "error".

        `on_delta` is called in the step loop with new tokens, which with many streams are those of several steps. It
        must neither block nor raise. `StepLoop.submit` describes `adapter`.

        Raises:
            ValueError: The engine can never run this request, or its id is in use.
            EngineFailed: The engine has failed.
        """
        fault_point("generate")
        [future] = self._loop.submit([request], on_delta, adapter=adapter)
        if future.done():
            future.result()  # Raises the reason for the rejection.
        with self._lock:
            self._outstanding_tokens += request.cost
        future.add_done_callback(partial(self._finished, request))
        return future

    def _finished(self, request: GenerationRequest, done: Future[GenerationOutput]) -> None:
        with self._lock:
            self._outstanding_tokens -= request.cost
            self._prompt_tokens += len(request.prompt_ids)
            if self._captured is not None and done.exception() is None:
                self._captured.append(replace(done.result(), images=request.images if self._captures_media else ()))

    def check_grammar(self, sampling: SamplingParams) -> None:
        """Compile a grammar ahead of `submit`, which would otherwise block for that long. Raises ValueError."""
        self._rollout.engine.grammars.check(sampling)

    def capture(self, media: bool = False) -> list[GenerationOutput]:
        """Return the outputs served since the previous call, and keep recording. The first call starts the recording.

        With `media`, the recorded outputs include their images.
        """
        with self._lock:
            self._captures_media = media
            captured, self._captured = self._captured, collections.deque(maxlen=CAPTURED)
        return [_with_unpacked_tops(output) for output in captured or ()]

    def abort(self, request_id: str | None) -> None:
        """Abort one sample, or all for None. Each resolves with its partial response. Unknown ids are ignored."""
        self._loop.abort(None if request_id is None else [request_id])

    def call(self, name: str, **arguments: Any) -> Future[Any]:
        """Queue the command `RolloutRank.do_<name>` to run on every rank between two engine steps.

        The future raises ValueError for invalid arguments, and EngineFailed after an engine failure.
        """
        answer = self._loop.call(name, **arguments)
        if name == "pause" and arguments.get("mode") == "abort":
            self._loop.abort(None)  # Commands are ordered, so this also aborts requests that raced with the pause.
        return answer

    def status(self) -> EngineStatus:
        """Return a snapshot without waiting for the step loop."""
        engine, outstanding = self._rollout.engine, self._loop.outstanding()
        state, reason = self._state()
        running, used, capacity = engine.occupancy
        running = min(outstanding, running)
        return EngineStatus(
            state=state,
            reason=reason,
            weight_version=engine.version if self._rollout.has_weights else None,
            running_requests=running,
            waiting_requests=outstanding - running,
            outstanding_tokens=self._outstanding_tokens,
            prompt_tokens=self._prompt_tokens,
            used_tokens=0 if engine.suspended else used,
            kv_capacity_tokens=capacity,
            stepped_at=self._loop.stepped_at,
            counters=replace(engine.counters),  # The step loop goes on counting in the original.
            max_draft_tokens=engine.config.draft_tokens,
            drafts_off_reason=engine.drafts_off_reason,
        )

    def _state(self) -> tuple[str, str]:
        """Return the server's state, and the reason why it rejects requests, which is "" if it accepts them."""
        if (error := self._loop.error) is not None:
            return "failed", str(error)
        if not self._loop.is_alive():
            return "stopped", "the step loop has ended"
        if self.stopping:
            return "stopping", "the server finishes its requests and then exits"
        weights_problem, update_expected = self._rollout.updates.outlook(self._rollout.paused)
        if weights_problem and not update_expected:
            return "waiting for weights", weights_problem
        if (version := self._rollout.engine.version) < self.expected_version:
            return "stale", f"the weights have version {version}, the run is at {self.expected_version}"
        if weights_problem and not self._rollout.updates.released:
            return "updating", ""
        if self._rollout.engine.suspended:
            return "asleep", ""
        return "paused" if self._rollout.paused else "serving", ""
