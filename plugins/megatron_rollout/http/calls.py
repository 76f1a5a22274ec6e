"""Between HTTP and the engine: the cell's leader as its server sees it, and the calls whose samples it generates.

The engine runs in its own thread (the step loop), the server's event loop in another. A call that does not stream wakes
the event loop once a sample, never per token.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import hashlib
import logging
import os
import threading
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, fields
from functools import partial
from typing import TYPE_CHECKING, Any

from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.http import errors, tokenization, wire
from megatron_rollout.http.errors import RequestError, bad_field
from megatron_rollout.http.wire import finite
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, TokenDelta

if TYPE_CHECKING:
    from megatron_rollout.rank.step_loop import StepLoop

logger = logging.getLogger(__name__)

#: Outputs kept between two calls of `LeaderClient.capture`; older ones are dropped.
CAPTURED = 1 << 16
#: What the wires and the engine call by one name.
_SAMPLING = {field.name for field in fields(SamplingParams)}


# -- the engine ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class EngineStatus:
    """One snapshot of a cell, cheap to take.

    reason: why a request that arrives now will not be answered, "" if it will (in a paused cell after the resume).
    weight_version: None while the weights are of none. outstanding_tokens: what the requests in flight may still put through
    the engine. generated_tokens, prompt_tokens: totals since the start. adapter: name of the one in the weights.
    """

    state: str
    reason: str
    weight_version: int | None
    running_requests: int
    waiting_requests: int
    outstanding_tokens: int
    generated_tokens: int
    prompt_tokens: int
    used_tokens: int
    kv_capacity_tokens: int
    adapter: str = ""

    @property
    def kv_usage(self) -> float:
        """Share of the KV cache in use, in [0, 1]."""
        return self.used_tokens / self.kv_capacity_tokens if self.kv_capacity_tokens else 0.0


class LeaderClient:
    """The step loop and the rank of this process, behind calls that never block, for any thread.

    cell: its index, for the facts.
    """

    def __init__(self, loop: StepLoop, *, cell: int | None = None) -> None:
        rollout = loop.rank
        self.spec, self.architecture = rollout.spec, rollout.architecture
        self.tokenizer = rollout.engine.tokenizer
        self.cell = cell
        self.expected_version = 0  # of the run; a cell with older weights is stale
        self._loop, self._rollout = loop, rollout
        self._lock = threading.Lock()
        self._outstanding_tokens = 0
        self._prompt_tokens = 0
        self._captured: collections.deque[GenerationOutput] | None = None

    def submit(
        self, request: GenerationRequest, on_delta: Callable[[TokenDelta], None] | None = None
    ) -> Future[GenerationOutput]:
        """Queue one sample. on_delta is called in the engine's thread after each step in which the sample gained
        tokens, always before the future resolves; it does not raise and does not block.

        Raises ValueError for a request that this engine can never run (a duplicate request_id included), EngineFailed after
        a failure. The future resolves with finish_reason "error", or an exception, if the engine fails.
        """
        fault_point("generate")
        [future] = self._loop.submit([request], on_delta)
        if future.done():
            future.result()  # it was refused
        with self._lock:
            self._outstanding_tokens += request.cost
        future.add_done_callback(partial(self._finished, request))
        return future

    def _finished(self, request: GenerationRequest, done: Future[GenerationOutput]) -> None:
        with self._lock:
            self._outstanding_tokens -= request.cost
            self._prompt_tokens += len(request.prompt_ids)
            if self._captured is not None and done.exception() is None:
                self._captured.append(done.result())

    def capture(self) -> list[GenerationOutput]:
        """What was served over HTTP since the last call. The first call begins the recording and gives nothing."""
        with self._lock:
            captured, self._captured = self._captured, collections.deque(maxlen=CAPTURED)
        return list(captured or ())

    def abort(self, request_id: str | None) -> None:
        """End one sample, or all (None): its future resolves with "abort" and what was generated so far. An unknown id
        is ignored (it has finished)."""
        self._loop.abort(None if request_id is None else [request_id])

    def call(self, name: str, **arguments: Any) -> Future[Any]:
        """Queue a command (`RolloutRank.do_…`) for every rank of the cell, to be executed between two steps.

        The future has ValueError if the caller got something wrong, EngineFailed after a failure.
        """
        answer = self._loop.call(name, **arguments)
        if name == "pause" and arguments.get("mode") == "abort":
            self._loop.abort(None)  # commands keep their order: what slipped in before the pause ends, too
        return answer

    def status(self) -> EngineStatus:
        """A snapshot. Reads what other threads write, numbers only; the step loop is not asked."""
        engine, outstanding = self._rollout.engine, self._loop.outstanding()
        state, reason = self._state()
        running = capacity = used = 0
        if engine.built:
            running = min(outstanding, int(engine.context.total_request_count))
            blocks, block = engine.context.kv_block_allocator, engine.context.block_size_tokens
            capacity = (blocks.pool_size - 1) * block
            used = 0 if engine.suspended else capacity - int(blocks.pool_avail) * block
        return EngineStatus(
            state=state,
            reason=reason,
            weight_version=engine.version if self._rollout.has_weights else None,
            running_requests=running,
            waiting_requests=outstanding - running,
            outstanding_tokens=self._outstanding_tokens,
            generated_tokens=engine.tokens_generated,
            prompt_tokens=self._prompt_tokens,
            used_tokens=used,
            kv_capacity_tokens=capacity,
            adapter=self._rollout.adapter.name,
        )

    def _state(self) -> tuple[str, str]:
        """The cell's state, and why it takes no request ("" if it does: those that come while it is paused wait)."""
        if (error := self._loop.error) is not None:
            return "failed", str(error)
        if not self._loop.is_alive():
            return "stopped", "the step loop has ended"
        if lacking := self._rollout.updates.lacking:
            return "waiting for weights", lacking
        if (version := self._rollout.engine.version) < self.expected_version:
            return "stale", f"the weights have version {version}, the run is at {self.expected_version}"
        if self._rollout.engine.suspended:
            return "asleep", ""
        return "paused" if self._rollout.paused else "serving", ""


# -- samples -------------------------------------------------------------------------------------------------------


@dataclass(eq=False)
class Sample:
    """Sample number `index` of a call: what the engine gets, how its text is to look, and what came of it so far.

    tops: alternatives of each token, as (id, logprob). output: once it has finished. A streamed one has a `decoder`; begun,
    sent_tokens and sent_characters say what its events have shown.
    """

    index: int
    request: GenerationRequest
    shown: wire.Sampled
    ids: list[int] = field(default_factory=list)
    logprobs: list[float | None] = field(default_factory=list)
    tops: list[list[tuple[int, float | None]]] = field(default_factory=list)
    text: str = ""
    output: GenerationOutput | None = None
    decoder: tokenization.TextStream | None = None
    begun: bool = False
    sent_tokens: int = 0
    sent_characters: int = 0

    def add(self, news: TokenDelta | Future[GenerationOutput]) -> None:
        """Take in what the engine says. Raises what the sample failed with."""
        if not isinstance(news, Future):
            self._extend(news, 0)
            return
        output = news.result()
        if output.finish_reason == "error":
            name = f"sample {self.index} ({self.request.request_id})"
            raise RequestError(500, f"{name}: {output.error or 'the engine gave no cause'}")
        self._extend(output, len(self.ids))  # it has the tokens of all deltas, also of those not sent
        self.output = output
        if self.decoder is not None:
            self.text += self.decoder.finish(output.matched_stop)

    def _extend(self, news: TokenDelta | GenerationOutput, start: int) -> None:
        self.ids.extend(news.output_ids[start:])
        self.logprobs.extend(map(finite, news.logprobs[start:]))
        self.tops.extend([(token, finite(logprob)) for token, logprob in top] for top in news.top_logprobs[start:])
        if self.decoder is not None:
            self.text += self.decoder.push(news.output_ids[start:])


def choice_seed(seed: int | None, index: int) -> int | None:
    """Seed of the index-th sample of a call with one seed: the first draws the seed's own noise, the others differ.

    Depends on nothing but its arguments, so the same call draws the same samples on whatever cell it runs.
    """
    if seed is None or index == 0:
        return seed
    digest = hashlib.blake2b(f"{seed}/{index}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


# -- calls ---------------------------------------------------------------------------------------------------------


class Frontend:
    """What every handler of one app shares: the engine, the limits, and the calls in flight."""

    max_body_bytes = 64 << 20
    body_timeout_s = 60.0
    max_samples_per_call = 1024
    max_samples_in_flight = 16384  # of all calls
    request_timeout_s = 3600.0
    control_timeout_s = 600.0  # of a command, weight updates included
    ping_timeout_s = 20.0  # for /health_generate

    def __init__(self, client: LeaderClient, settings: FrontendSettings) -> None:
        self.client, self.settings = client, settings
        self.tokens = tokenization.TokenText(client.tokenizer)
        self.model_name = os.path.basename(os.path.normpath(client.spec.hf_checkpoint))
        self.started = int(time.time())
        #: {id that the client gave (`rid`) or that was made here: {id of each of its samples: its output}}
        self.calls: dict[str, dict[str, Future[GenerationOutput]]] = {}
        self.samples_in_flight = 0
        # totals, for /metrics
        self.finished: collections.Counter[str] = collections.Counter()  # samples by finish reason
        self.finished_tokens = 0
        self.disconnects = 0

    def check_serving(self) -> None:
        """RequestError 503, which a router retries on another cell, while the cell takes no request."""
        status = self.client.status()
        if status.reason:
            raise RequestError(503, f"{status.state}: {status.reason}")

    def check_adapter(self, wanted: Any) -> None:
        """RequestError 400 unless an adapter that is in the weights is what a request names, for all or for each prompt."""
        there = self.client.status().adapter
        if any((name or "") != there for name in (wanted if isinstance(wanted, list) else [wanted])):
            raise bad_field(
                "lora_path", f"this cell generates with {there or 'no adapter'}, not with {errors.short(wanted)}"
            )

    def version_of(self, sample: Sample) -> int | None:
        """Weight version of the last token; where there is none (a prompt was scored), the cell's own."""
        spans = sample.output.weight_versions if sample.output is not None else ()
        return spans[-1][1] if spans else self.client.status().weight_version

    async def json(self, request: Request) -> dict[str, Any]:
        """The request's body. RequestError 400, 408 or 413."""
        return await wire.read_json_object(request, self.max_body_bytes, self.body_timeout_s)

    async def body[M: wire.WireModel](self, request: Request, model: type[M]) -> M:
        return wire.parse(model, await self.json(request))

    async def control(self, name: str, *, timeout_s: float | None = None, **arguments: Any) -> Any:
        """Result of a command that the engine's loop executes. Raises what the command raised, and RequestError 504 past the
        deadline: it may still be executed."""
        limit = timeout_s or self.control_timeout_s
        result = asyncio.wrap_future(self.client.call(name, **arguments))
        done, _ = await asyncio.wait([result], timeout=limit)  # cancels nothing
        if not done:
            raise RequestError(504, f"{name}: the engine did not answer within {limit:g} s")
        return result.result()

    async def prompt_ids(self, prompt: tokenization.Prompt, where: str, add_special_tokens: bool = False) -> list[int]:
        """Token ids of a text, or the ids given. RequestError 400 if the engine cannot take them; names both numbers."""
        context, vocabulary = self.client.spec.engine.max_sequence_length, self.client.architecture.vocab_size
        ids = prompt
        if isinstance(ids, str):
            ids = await tokenization.encode(self.tokens.tokenizer, ids, context, where, add_special_tokens)
        if not ids:
            raise bad_field(where, "the prompt has no tokens")
        if len(ids) > context:
            raise bad_field(where, f"the prompt has {len(ids)} tokens, the model's context {context}")
        if min(ids) < 0 or max(ids) >= vocabulary:
            position, token = next((i, token) for i, token in enumerate(ids) if not 0 <= token < vocabulary)
            raise bad_field(where, f"token {token} at position {position} is outside the vocabulary of {vocabulary}")
        return ids

    def add_samples(
        self,
        samples: list[Sample],
        name: str,
        ids: list[int],
        shown: wire.Sampled,
        limit: int | None,
        *,
        top_logprobs: int,
        prompt_logprobs: bool,
        own_seed: bool = False,
    ) -> None:
        """Add the `shown.n` samples of one prompt, which is called `name`, to those of its call.

        limit: new tokens of each, at most what the context has room for (None: all of it); a prompt that fills the
        context still gets the one token that its last position predicts. own_seed: the seed is this prompt's, not that of
        the whole call, in which each sample has noise of its own: a batch of equal prompts is not one sample many times.
        Raises ValueError with all that is wrong with the parameters.
        """
        room = max(self.client.spec.engine.max_sequence_length - len(ids), 1)
        common = {
            **shown.model_dump(include=_SAMPLING),
            "max_new_tokens": room if limit is None else min(limit, room),
            "top_logprobs": top_logprobs,
            "prompt_logprobs": prompt_logprobs,
        }
        first = 0 if own_seed else len(samples)
        for i in range(shown.n):
            sampling = SamplingParams(**{**common, "seed": choice_seed(shown.seed, first + i)})
            request = GenerationRequest(name if shown.n == 1 else f"{name}_{i}", tuple(ids), sampling, group=name)
            samples.append(Sample(len(samples), request, shown))

    async def answer(self, request: Request, call_id: str, samples: list[Sample], reply: Callable[[], Any]) -> Response:
        """`reply` to the samples once all have finished. Raises as `_generate` does."""
        async for _ in self._generate(request, call_id, samples):
            pass
        for sample in samples:
            matched = sample.output.matched_stop if sample.output is not None else None
            sample.text = tokenization.response_text(self.tokens, sample.ids, matched, sample.shown)
        return wire.JSONReply(reply())

    async def stream(
        self,
        request: Request,
        call_id: str,
        samples: list[Sample],
        event: Callable[[Sample], Any],
        end: Callable[[], list[Any]] = list,
    ) -> Response:
        """An event for each sample that has grown (none where `event` gives None), and those of `end` after the last."""
        for sample in samples:
            sample.decoder = tokenization.TextStream(self.tokens, sample.shown, self.client.architecture.eos_token_ids)

        async def make_events() -> AsyncGenerator[list[Any]]:
            async with contextlib.aclosing(self._generate(request, call_id, samples)) as groups:
                async for group in groups:
                    made = []
                    for sample in group:
                        if (one := event(sample)) is not None:
                            made.append(one)
                            sample.begun = True
                            sample.sent_tokens, sample.sent_characters = len(sample.ids), len(sample.text)
                    yield made
            yield end()

        events = make_events()
        return wire.EventStream(await anext(events), events)  # a call that fails at once still gets its status

    async def _generate(self, request: Request, call_id: str, samples: list[Sample]) -> AsyncGenerator[list[Sample]]:
        """Have the engine generate; yields the samples that have grown since the last look (those without a decoder: that
        have finished), until all have finished.

        Whatever ends it, no sample of the call stays in the engine. Raises what a sample failed with, and RequestError: 400
        if an id is in flight already, 503 while the engine serves none or holds too many, 504 past the deadline.
        """
        self.check_serving()
        in_flight, limit = self.samples_in_flight, self.max_samples_in_flight
        if in_flight + len(samples) > limit:
            raise RequestError(503, f"{in_flight} samples are in flight, this server takes {limit}: try again")
        if call_id in self.calls:
            raise bad_field("rid", f"{call_id!r} is in flight already")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.request_timeout_s
        news: asyncio.Queue[tuple[Sample, TokenDelta | Future[GenerationOutput]]] = asyncio.Queue()

        def post(sample: Sample, item: TokenDelta | Future[GenerationOutput]) -> None:
            """From the engine's thread."""
            with contextlib.suppress(RuntimeError):  # the loop is closed: the server has stopped
                loop.call_soon_threadsafe(news.put_nowait, (sample, item))

        call = self.calls[call_id] = {}
        self.samples_in_flight += len(samples)
        watcher = loop.create_task(self._abort_on_disconnect(request, call_id))
        try:
            for sample in samples:
                future = self.client.submit(sample.request, partial(post, sample) if sample.decoder else None)
                call[sample.request.request_id] = future
                future.add_done_callback(partial(post, sample))
            while any(sample.output is None for sample in samples):
                async with asyncio.timeout_at(deadline):
                    grown = [await news.get()]
                while not news.empty():
                    grown.append(news.get_nowait())
                for sample, item in grown:
                    sample.add(item)
                yield list(dict.fromkeys(sample for sample, _ in grown))
        except TimeoutError:
            late, limit_s = len(self._unfinished(call_id)), self.request_timeout_s
            problem = f"{late} of {len(samples)} samples had not finished after {limit_s:g} s and were aborted"
            raise RequestError(504, problem) from None
        finally:
            watcher.cancel()
            self.abort(call_id)
            del self.calls[call_id]
            self.samples_in_flight -= len(samples)
        for future in call.values():
            self.finished[future.result().finish_reason] += 1
            self.finished_tokens += len(future.result().output_ids)

    def abort(self, request_id: str) -> None:
        """End what has not finished of a call by its id, or a sample by its own; the results say "abort"."""
        for name in self._unfinished(request_id) if request_id in self.calls else [request_id]:
            self.client.abort(name)

    def _unfinished(self, call_id: str) -> list[str]:
        return [name for name, future in self.calls[call_id].items() if not future.done()]

    async def _abort_on_disconnect(self, request: Request, call_id: str) -> None:
        """Needs the whole body to have been read."""
        while (await request.receive())["type"] != "http.disconnect":
            pass
        if unfinished := self._unfinished(call_id):
            self.disconnects += 1
            logger.info("client of call %s went away: aborting %d samples", call_id, len(unfinished))
            self.abort(call_id)
