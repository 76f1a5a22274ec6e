"""Generation calls in flight: their samples, limits, timeouts and streams.

A *call* is one HTTP request, which may ask for many samples. The step loop and the server's event loop are threads of
one process. A call that does not stream wakes the event loop and decodes its text only once per sample.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import math
import struct
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.engine.token_bytes import LONG_RESPONSE
from megatron_rollout.http import protocol, tokenization
from megatron_rollout.http.encoding import GrowingRows, Pacer
from megatron_rollout.http.errors import RequestError, bad_field
from megatron_rollout.http.images import ImageLoader
from megatron_rollout.http.in_flight import EVERYTHING, Abort, Call, InFlight
from megatron_rollout.http.inbox import Inbox
from megatron_rollout.http.leader import LeaderClient
from megatron_rollout.http.protocol import json_logprob
from megatron_rollout.model.hub import model_name
from megatron_rollout.seeds import derive_seed
from megatron_rollout.types import (
    FIELDS_PROBE,
    ContextOverflow,
    GenerationOutput,
    GenerationRequest,
    PromptImage,
    PromptScoring,
    SamplingParams,
    TokenDelta,
    unpacked_top,
)

logger = logging.getLogger(__name__)

#: Streams are throttled so that together they hold the GIL only a small fraction of the time. Each streamed sample adds
#: the first value to the pause between two events, plus the second for each token that an event repeats.
_PAUSE_PER_STREAM_S, _PAUSE_PER_REPEATED_TOKEN_S, _MAX_PAUSE_S = 8e-3, 2e-5, 10.0
#: The engine counts as busy for this many seconds after a step.
_STEPPING_S = 0.5
#: Request fields with these names are passed to the engine as they are.
_SAMPLING = {field.name for field in fields(SamplingParams)}
#: So many tokens of a finished sample are copied at a time.
_TOKENS_AT_ONCE = 4096
_MINUS_INFINITY = struct.pack("f", -math.inf)


def _top_pairs(row: bytes) -> Iterator[tuple[int, float | None]]:
    pairs = unpacked_top(row)
    return ((token, json_logprob(value)) for token, value in pairs) if _MINUS_INFINITY in row else pairs


@dataclass(eq=False)
class Sample:
    """One sample of an HTTP call, and its progress.

    Attributes:
        index: The sample's position in the call.
        shown: The client's sampling fields, which also control detokenization.
        ids, logprobs, tops: The id, logprob and packed top logprobs of each generated token.
        output: The engine's result, once the sample has finished.
        decoder: The incremental detokenizer of a streamed sample.
        offsets: Yields where each further token begins in the text, if the reply has that.
        repeated: The lists that each event of a stream repeats, by field, or None unless the events are cumulative.
        begun, sent_tokens, sent_characters: Whether a stream has sent an event, and how much it has sent.
        nuclei, nucleus_logprobs: Each token's top-p nucleus as int32 bytes, and its logprob within that nucleus.
        deltas: Streamed tokens that `decode` has not processed yet.
        latency_s: The seconds from the call's arrival to the sample's end.
        version: The weight version of the last token in `ids`.
    """

    index: int
    request: GenerationRequest
    shown: protocol.SamplingFields
    ids: list[int] = field(default_factory=list)
    logprobs: list[float | None] = field(default_factory=list)
    tops: list[bytes] = field(default_factory=list)
    text: str = ""
    output: GenerationOutput | None = None
    decoder: tokenization.TextStream | None = None
    offsets: Iterator[int] | None = None
    repeated: dict[str, GrowingRows] | None = None
    reasoning: tokenization.ReasoningCounter = field(default_factory=tokenization.ReasoningCounter)
    begun: bool = False
    sent_tokens: int = 0
    sent_characters: int = 0
    nuclei: list[bytes] = field(default_factory=list)
    nucleus_logprobs: list[float] = field(default_factory=list)
    decoded_tokens: int = 0
    deltas: list[TokenDelta] = field(default_factory=list)
    latency_s: float = 0.0
    version: int | None = None

    def top_pairs(self, start: int) -> Iterator[Iterable[tuple[int, float | None]]]:
        """Yield the (token id, logprob) pairs of each token from `start` on, ready for JSON."""
        return map(_top_pairs, self.tops[start:])

    def decode(self) -> None:
        """Bring a streamed sample's tokens and text up to date, with all pending deltas at once."""
        assert self.decoder is not None
        for delta in self.deltas:
            self.extend(delta, slice(None))
        self.deltas.clear()
        self.text += self.decoder.push(self.ids[self.decoded_tokens :])
        self.decoded_tokens = len(self.ids)
        if self.output is not None:
            self.text += self.decoder.finish(self.output.matched_stop)

    def extend(self, part: TokenDelta | GenerationOutput, span: slice) -> None:
        self.ids += part.output_ids[span]
        logprobs = part.logprobs[span]
        self.logprobs += map(json_logprob, logprobs) if -math.inf in logprobs else logprobs
        self.tops += part.packed_top_logprobs[span]
        if part.weight_versions:
            self.version = part.weight_versions[-1][1]
        if part.nucleus:
            self.nuclei += part.nucleus[span]
            self.nucleus_logprobs += part.nucleus_logprobs[span]


def choice_seed(seed: int | None, index: int) -> int | None:
    """Derive the seed of a call's `index`-th sample, the same on every cell. The first uses `seed` itself."""
    return seed if seed is None or index == 0 else derive_seed(seed, index)


class Frontend:
    """The state that the handlers of one app share: the engine client, the limits and the calls in flight."""

    max_body_bytes = 64 << 20
    body_timeout_s = 60.0
    max_samples_per_call = 4096  # Miles scores all samples with equally long prompts in one call.
    max_samples_in_flight = 16384  # This limit is shared by all calls.
    max_call_bytes = 1 << 30  # This limits a call's host memory, as `CallSize` estimates it.
    request_timeout_s = 3600.0  # By default, a call waits this long while the engine takes no step.
    control_timeout_s = 600.0  # This applies to each command, including weight updates.
    ping_timeout_s = 20.0  # This applies to /health_generate.

    def __init__(self, client: LeaderClient, settings: FrontendSettings) -> None:
        self.client, self.settings = client, settings
        self.tokens = tokenization.TokenText(client.tokenizer)
        self.images = ImageLoader(client.spec)
        self.model_name = settings.served_model_name or model_name(client.spec.hf_checkpoint)
        self.started = int(time.time())
        self._call_ids: set[str] = set()
        self.in_flight = InFlight(client)
        self._pacer = Pacer(self._is_stepping)
        self._decoding = ThreadPoolExecutor(1, "detokenizer")
        self.samples_in_flight = 0
        self._streamed_samples = 0
        self._awaits_weights = settings.await_weights
        # These totals are exported by /metrics.
        self.finished: collections.Counter[str] = collections.Counter()  # The keys are finish reasons.
        self.finished_tokens = 0
        self.disconnects = 0
        self.on_finished: Callable[[GenerationOutput, float], None] = lambda output, latency_s: None

    def _is_stepping(self) -> bool:
        """Return whether the engine is busy with requests, so that encoding replies must pause to give it the GIL."""
        status = self.client.status()
        has_requests = status.running_requests + status.waiting_requests > 0
        return has_requests and time.monotonic() - status.stepped_at < _STEPPING_S

    def check_serving(self) -> None:
        """Raise RequestError 503, which routers retry elsewhere, if the cell is not accepting requests."""
        status = self.client.status()
        if status.reason:
            raise RequestError(503, f"{status.state}: {status.reason}")

    def check_first_weights(self) -> None:
        """Raise RequestError 503 if `--await-weights` is set and no weight update has arrived. Health checks skip this."""
        if self._awaits_weights and not self.client.status().weight_version:
            raise RequestError(503, "waiting for weights: this server has had no update yet (--await-weights)")
        self._awaits_weights = False

    def version_of(self, sample: Sample) -> int | None:
        """Return the weight version to report for a sample.

        That is the version of its last token, or else the version that scored its prompt, or else the server's.
        """
        output = sample.output
        if output is not None and output.weight_versions:
            return output.weight_versions[-1][1]
        if output is not None and output.prompt_version is not None:
            return output.prompt_version
        return self.client.status().weight_version if sample.version is None else sample.version

    async def json(self, request: Request) -> dict[str, Any]:
        """Return the request's JSON body, or raise RequestError with status 400, 408 or 413."""
        body = await protocol.read_json_object(request, self.max_body_bytes, self.body_timeout_s, self._pacer)
        if FIELDS_PROBE in (body.get("text"), body.get("model")):
            sampling = body["sampling_params"] if isinstance(body.get("sampling_params"), dict) else ()
            raise RequestError(400, " ".join([FIELDS_PROBE, *body, *sampling]))
        if (call := getattr(request.state, "call", None)) is not None:
            call.read(body)
        return body

    async def body[M: protocol.RequestModel](self, request: Request, model: type[M]) -> M:
        return protocol.parse(model, await self.json(request))

    async def control(self, name: str, *, timeout_s: float | None = None, **arguments: Any) -> Any:
        """Run a command in the step loop. After the timeout it raises RequestError 504, but the command may still run."""
        wait_s = timeout_s or self.control_timeout_s
        result = asyncio.wrap_future(self.client.call(name, **arguments))
        done, _ = await asyncio.wait([result], timeout=wait_s)  # A timeout does not cancel `result`.
        if not done:
            raise RequestError(504, f"{name}: the engine did not answer within {wait_s:g} s")
        answer = result.result()
        if name == "resume":  # Every update ends with a resume, even one that brings only an adapter or has no version.
            self._awaits_weights = False
        return answer

    async def prompt_ids(self, prompt: tokenization.Prompt, where: str, add_special_tokens: bool = False) -> list[int]:
        """Tokenize a prompt if necessary. Raises RequestError 400 if it does not fit the context or the vocabulary."""
        context, vocabulary = self.client.spec.engine.max_sequence_length, self.client.architecture.vocab_size
        ids = prompt
        if isinstance(ids, str):
            ids = await tokenization.encode(self.tokens.tokenizer, ids, context, where, add_special_tokens)
        if not ids:
            raise bad_field(where, "the prompt has no tokens")
        if len(ids) > context:
            raise bad_field(where, ContextOverflow.of(context, f"the prompt has {len(ids)} tokens"))
        if min(ids) < 0 or max(ids) >= vocabulary:
            position, token = next((i, token) for i, token in enumerate(ids) if not 0 <= token < vocabulary)
            raise bad_field(where, f"token {token} at position {position} is outside the vocabulary of {vocabulary}")
        return ids

    def token_budget(self, length: int, limit: int | None) -> int:
        """Return the maximum response length for a prompt of `length` tokens: `limit`, capped by the context length.

        A `limit` of None means as many tokens as fit. A prompt that fills the context still gets one token. The server's
        own `max_new_tokens` caps the result too.
        """
        if limit is None:
            self.check_serving()  # A cell has no KV cache before its first weights.
            limit = max(self.client.max_request_tokens - length, 1)
        room = max(self.client.spec.engine.max_sequence_length - length, 1)
        return min(limit, room, self.settings.max_new_tokens or room)

    def add_samples(
        self,
        samples: list[Sample],
        name: str,
        ids: list[int],
        shown: protocol.SamplingFields,
        limit: int | None,
        *,
        scoring: PromptScoring | None,
        own_seed: bool = False,
        images: tuple[PromptImage, ...] = (),
        cache_salt: str = "",
        **others: Any,
    ) -> None:
        """Append one prompt's `shown.n` samples to `samples`. The caller must have checked their size with `CallSize`.

        Args:
            name: The request id, or its prefix if there are several samples.
            limit: As in `token_budget`.
            scoring: How to score the prompt, or None if it is not scored.
            own_seed: Derive the seeds from this prompt's seed alone, instead of numbering them across the call.
            **others: Further fields of `SamplingParams`.

        Raises:
            ValueError: A sampling parameter is invalid.
        """
        common = {
            **{name: value for name, value in shown if name in _SAMPLING},
            "logit_bias": shown.biases,
            "max_new_tokens": self.token_budget(len(ids), limit),
            "prompt_logprobs": scoring is not None,
            "prompt_scoring": scoring or PromptScoring(),
            "pack_top_logprobs": bool(others.get("top_logprobs")),
            **others,
        }
        first = 0 if own_seed else len(samples)
        prompt_ids, params = tuple(ids), SamplingParams(**common)
        for i in range(shown.n):
            sampling = params.with_seed(choice_seed(shown.seed, first + i))
            request_id = name if shown.n == 1 else f"{name}_{i}"
            request = GenerationRequest(
                request_id, prompt_ids, sampling, group=name, images=images, cache_salt=cache_salt
            )
            samples.append(Sample(len(samples), request, shown))

    async def answer(self, request: Request, call_id: str, samples: list[Sample], reply: Callable[[], Any]) -> Response:
        """Generate all samples without streaming, and respond with the JSON that `reply()` builds.

        Raises RequestError in the same cases as `_generate`.
        """
        async for _ in self._generate(request, call_id, samples):
            pass
        async for sample in self._pacer.paced(samples):
            matched = sample.output.matched_stop if sample.output is not None else None
            text = partial(tokenization.response_text, self.tokens, sample.ids, matched, sample.shown)
            is_long = len(sample.ids) > LONG_RESPONSE
            sample.text = await asyncio.wrap_future(self._decoding.submit(text)) if is_long else text()
        return await self.reply(reply())

    async def reply(self, content: Any) -> Response:
        """Respond with JSON of any size, without holding up the step loop or other calls."""
        return await self._pacer.reply(content, protocol.SEND_TIMEOUT_S)

    async def stream(
        self,
        request: Request,
        call_id: str,
        samples: list[Sample],
        event: Callable[[Sample], Any],
        end: Callable[[], list[Any]] = list,
        *,
        cumulative: bool = False,
    ) -> Response:
        """Generate the samples and stream their progress as server-sent events.

        `event(sample)` builds the event for a sample that has grown, or returns None to skip it. `end()` builds the
        final events. `cumulative` says that each event repeats the whole response so far, so events are sent less
        often.
        """
        for sample in samples:
            sample.decoder = tokenization.TextStream(self.tokens, sample.shown, self.client.architecture.eos_token_ids)
            sample.repeated = collections.defaultdict(GrowingRows) if cumulative else None

        def pause_s() -> float:
            repeated = max(len(sample.ids) for sample in samples) if cumulative else 0
            pause_per_sample_s = _PAUSE_PER_STREAM_S + _PAUSE_PER_REPEATED_TOKEN_S * repeated
            return min(self._streamed_samples * pause_per_sample_s, _MAX_PAUSE_S)

        async def make_events() -> AsyncGenerator[list[Any]]:
            async with contextlib.aclosing(self._generate(request, call_id, samples, pause_s)) as groups:
                async for group in groups:
                    group_events = []
                    async for sample in self._pacer.paced(group):
                        sample.decode()
                        if (sample_event := event(sample)) is not None:
                            group_events.append(sample_event)
                            sample.begun = True
                            sample.sent_tokens, sample.sent_characters = len(sample.ids), len(sample.text)
                    yield group_events
            yield end()

        events = make_events()
        return protocol.EventStream(await anext(events), events, self._pacer)  # An early failure still sets the status.

    def _check_admission(self, call_id: str, samples: list[Sample]) -> None:
        self.check_serving()
        in_flight, limit = self.samples_in_flight, self.max_samples_in_flight
        if in_flight + len(samples) > limit:
            raise RequestError(503, f"{in_flight} samples are in flight, and the limit is {limit}; retry later")
        if call_id in self._call_ids:
            raise bad_field("rid", f"{call_id!r} is in flight already")

    async def _generate(
        self, request: Request, call_id: str, samples: list[Sample], pause_s: Callable[[], float] | None = None
    ) -> AsyncGenerator[list[Sample]]:
        """Submit the samples, and yield those that have progressed until all have finished.

        If the generator exits early, the unfinished samples are aborted.

        Raises:
            RequestError: The call's id is in use or its adapter is not loaded (400), a sample failed
                (500), the cell is full or not serving (503), or the engine has stalled (504).
        """
        self._check_admission(call_id, samples)
        inbox: Inbox[tuple[Sample, TokenDelta | Future[GenerationOutput]] | RequestError] = Inbox()

        def post(sample: Sample, item: TokenDelta | Future[GenerationOutput]) -> None:
            sample.latency_s = time.monotonic() - call.arrived_at
            inbox.put((sample, item), urgent=isinstance(item, Future))

        call: Call = request.state.call
        call.name(call_id, [sample.request for sample in samples])
        call.fail = partial(inbox.put, urgent=True)
        requests = [(sample.request, partial(post, sample) if sample.decoder else None) for sample in samples]
        streamed = len(samples) if pause_s else 0
        self._streamed_samples += streamed
        self._call_ids.add(call_id)
        self.samples_in_flight += len(samples)
        watcher = asyncio.create_task(self._abort_on_disconnect(request, call_id, call))
        try:
            with self.in_flight.submitted(call, requests, self.settings.request_timeout_s or self.request_timeout_s):
                for sample in samples:
                    call.futures[sample.request.request_id].add_done_callback(partial(post, sample))
                pause = 0.0
                while any(sample.output is None for sample in samples):
                    grown: dict[Sample, None] = {}
                    for news in await inbox.take(pause):
                        if isinstance(news, RequestError):
                            raise news
                        sample, item = news
                        if isinstance(item, Future):
                            await self._finish(sample, item.result())
                        else:
                            sample.deltas.append(item)
                        grown[sample] = None
                    yield list(grown)
                    pause = pause_s() if pause_s else 0.0
        finally:
            watcher.cancel()
            self._call_ids.remove(call_id)
            self._streamed_samples -= streamed
            self.samples_in_flight -= len(samples)
        for sample in samples:
            output = call.futures[sample.request.request_id].result()
            self.finished[output.finish_reason] += 1
            self.finished_tokens += len(output.output_ids)
            self.on_finished(output, sample.latency_s)

    async def _finish(self, sample: Sample, output: GenerationOutput) -> None:
        """Copy the tokens that a sample still lacks from its final output, in chunks between which others can run."""
        if output.finish_reason == "error":
            name = f"sample {sample.index} ({sample.request.request_id})"
            raise RequestError(500, f"{name}: {output.error or 'the engine reported no cause'}")
        async for start in self._pacer.paced(range(len(sample.ids), len(output.output_ids), _TOKENS_AT_ONCE)):
            sample.extend(output, slice(start, start + _TOKENS_AT_ONCE))
        sample.deltas.clear()
        sample.output = output

    def abort(self, request_id: str | None, *, prefix: bool = False) -> None:
        """Abort the call, prompt or sample with this id, or all if it is None, at any stage. Any thread may call this."""
        self.in_flight.abort(EVERYTHING if request_id is None else Abort(request_id, prefix))

    async def _abort_on_disconnect(self, request: Request, call_id: str, call: Call) -> None:
        """Abort the call when its client disconnects. The body must have been read."""
        while (await request.receive())["type"] != "http.disconnect":
            pass
        if unfinished := call.unfinished:
            self.disconnects += 1
            logger.info("client of call %s disconnected; aborting %d samples", call_id, len(unfinished))
            self.in_flight.abort_call(call)
