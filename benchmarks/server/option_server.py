"""The server of `bench_options.py`: that of `host_workloads.py`, with the sampler's work on the host and exact steps."""

from __future__ import annotations

import asyncio
import contextlib
import json
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any
from unittest import mock

import llguidance.numpy
import numpy as np
import torch

from benchmarks.server import host_workloads as host
from benchmarks.server.option_cases import PROMPT, Case
from megatron_rollout.driver.dispatch import Dispatcher
from megatron_rollout.driver.routers import Router
from megatron_rollout.engine.grammar.constraints import Constraints
from megatron_rollout.http.inbox import Inbox
from megatron_rollout.http.tokenization import ReasoningCounter
from megatron_rollout.nemo_rl.batches import batch_of, requests_of
from megatron_rollout.rank.worker import RolloutWorker
from megatron_rollout.types import GenerationRequest, SamplingParams

#: The sampler prepares its batch again after so many steps, as it does whenever a request ends or begins.
STEPS_PER_BATCH = 8
#: The tokens that the model writes. Like those of real text, they repeat.
WORDS = range(300, 4396)
NUCLEUS_TOKENS, TOP_LOGPROBS = 32, 128
_DETAILS = "top_logprobs", "packed_top_logprobs", "nucleus", "nucleus_logprobs", "nucleus_distributions"
_WAIT_S = 300


class SamplingGpu(host.SimulatedGpu):
    """Also does the host's part of sampling: it registers samples, prepares batches and computes grammars' masks."""

    def __init__(self, model: Any, architecture: Any, config: Any, size: Any, groups: Any, sampler: Any, *_: Any):
        super().__init__(model, architecture, config)
        self.constraints = Constraints(groups)
        self._sampler = sampler
        self._steps = 0
        shape = config.max_requests, NUCLEUS_TOKENS
        ids = WORDS.start + torch.rand(config.max_requests, len(WORDS)).topk(TOP_LOGPROBS).indices
        self._top = torch.stack((ids.int(), (-5 - torch.rand(ids.shape)).view(torch.int32)), 1)
        self._within = -torch.rand(shape)
        self._nuclei = torch.ones(shape, dtype=torch.bool)

    def launch(self, batch: Any, samples: list[Any], version: int) -> Any:
        step, sampler, slots = (
            super().launch(batch, samples, version),
            self._sampler,
            batch.slots[: len(samples)].tolist(),
        )
        for slot, sample in zip(slots[batch.decoding :], samples[batch.decoding :], strict=True):
            sampler.register(slot, sample.params, sample.seed, sample.generated)
            sampler.penalties.register(slot, sample.params, sample.output_ids, sample.stop_ids)
            self.constraints.admit(sample)
        if not samples:
            return step
        self._steps += 1
        if sampler.penalties.end_step() or self._steps % STEPS_PER_BATCH == 0:
            sampler._rows = None
        sampler._enter(slots)
        draws, params, count = step.draws, samples[-1].params, len(samples)
        tokens = draws.tokens.numpy()
        tokens[:] = WORDS.start + tokens % len(WORDS)
        if (masks := self.constraints.masks(step)) is not None:
            _obey(tokens[-len(masks) :], masks.numpy())
        if sampler._top:
            draws.top_rows = sampler._top_rows
            draws.top = self._top[: len(draws.top_rows), :, : sampler._top].contiguous()
        if params.return_nucleus:
            draws.kept = list(range(count)), self._nuclei[:count], draws.logprobs
            draws.kept_logprobs = self._within[:count] if params.return_nucleus_distribution else None
        return step


def _obey(tokens: np.ndarray, masks: np.ndarray) -> None:
    """Replace each token that its row's mask forbids by the first single byte that it allows."""
    is_forbidden = masks[np.arange(len(tokens)), tokens >> 3] >> (tokens & 7) & 1 == 0
    tokens[is_forbidden] = np.unpackbits(masks[is_forbidden, :33], axis=1, bitorder="little").argmax(1)


class LocalCell:
    """A rollout cell without Ray. Requests and results are still pickled, and the driver's work counts as the host's."""

    index = 0

    def __init__(self, loop: Any) -> None:
        self._worker = object.__new__(RolloutWorker)
        self._worker.loop, self._worker._outbox = loop, SimpleQueue()
        self.abort = self._worker.abort

    def submit(self, requests: list[GenerationRequest], *, stream: bool) -> None:
        self._worker.submit(pickle.loads(pickle.dumps(requests)), stream)

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Any]:
        return pickle.loads(pickle.dumps(self._worker.collect(max_wait_s)))


class Server:
    """Sends cases to a running server, and takes its steps.

    Attributes:
        steps: The wall time and the process's CPU time at the end of each step.
    """

    def __init__(self, loop: Any, port: int) -> None:
        self.loop, self.port, self.engine = loop, port, loop.rank.engine
        self.steps: list[tuple[float, float]] = []
        self._dispatcher = Dispatcher([LocalCell(loop)], Router([0]))
        self._clients = ThreadPoolExecutor(4)
        self._answer = (WORDS.start + host.RANDOM.integers(len(WORDS), size=host.ANSWER_TOKENS)).tolist()
        self._should_pause: Callable[[], bool] = lambda: False
        self._has_paused = threading.Event()
        self._step, loop._step = loop._step, self._timed_step

    def _timed_step(self) -> None:
        self._step()
        self.steps.append(clocks())
        if self._should_pause():
            self.loop.rank.paused = True
            self._has_paused.set()

    def resume(self, until: Callable[[], bool] = lambda: False) -> None:
        """Let the engine take steps, and pause it after the first at whose end `until` holds."""
        self.steps, self._should_pause, self.loop.rank.paused = [], until, False
        self._has_paused.clear()
        self.loop.call("ping")

    def run_until(self, condition: Callable[[], bool]) -> None:
        self.resume(condition)
        if not self._has_paused.wait(_WAIT_S):
            raise TimeoutError(f"the engine has not paused within {_WAIT_S} s: {self.loop.error}")

    def prepare(self, case: Case) -> Callable[[], Future[None]]:
        """Do the client's work for a call, and return a function that sends it. Its future has read the reply."""
        if case.route.startswith("/"):
            text = case.body and json.dumps(case.body, separators=(",", ":")).encode()
            return lambda: self._clients.submit(host.call, self.port, case.route, text)
        return lambda: self._clients.submit(self._generate, case.route, **case.body or {})

    def _generate(self, route: str, n: int, input_ids: Any = PROMPT, stream: bool = False, **sampling: Any) -> None:
        """Do what `Generation.run` or `MegatronGeneration.generate` does."""
        params, prompt = SamplingParams(**{"max_new_tokens": 1} | sampling), tuple(input_ids)
        requests = [GenerationRequest(f"python-{i}", prompt, params) for i in range(n)]
        data = {"input_ids": torch.tensor(prompt).expand(n, -1), "input_lengths": torch.full((n,), len(prompt))}
        if route == "nemo_rl":
            requests = requests_of(data, params, prefix=route, pad_token_id=0, seeds=range(n))
        self._dispatcher._keep_partial = stream
        outputs = [output.result(_WAIT_S) for output in self._dispatcher.submit(requests)]
        if errors := [output.error for output in outputs if output.error]:
            raise RuntimeError(errors[0])
        if route == "nemo_rl":
            batch_of(outputs, requests, data, pad_token_id=0)

    def start(self, case: Case, count: int) -> Future[None]:
        """Send a case with `count` samples that never end, and pause once each has a few tokens."""
        self.loop.rank.paused = True
        reply = self.prepare(case.with_fields(n=count, max_new_tokens=40_000))()
        host.wait_until(lambda: reply.done() or len(self.engine._samples) == count, poll_s=0.002)
        if reply.done():
            reply.result()
        self.run_until(lambda: all(sample.started for sample in self.engine._samples.values()))
        return reply

    def set_length(self, length: int) -> None:
        """Give each running sample an answer of `length` tokens, as if it had been generated and, in a stream, sent.

        The KV cache does not follow. That leaves the plain step as cheap as with short answers.
        """
        ids, logprobs = self._answer[:length], [-1.0] * length
        for sample in self.engine._samples.values():
            sample.tokens[len(sample.request.prompt_ids) :], sample.logprobs[:], sample.stale = ids, logprobs, True
            for details in _DETAILS:
                setattr(sample, details, getattr(sample, details)[:1] * length)

        async def set_streams() -> None:
            """Do the same to the HTTP server's records, on its event loop, which may be sending events."""
            streams = [stream for _, post in self.loop._samples.values() for stream in getattr(post, "args", ())]
            text = self.engine.tokenizer.decode(ids) if streams else ""
            tops = next(iter(self.engine._samples.values())).packed_top_logprobs[:1]
            for stream in streams:
                stream.ids, stream.logprobs, stream.text, stream.offsets = list(ids), list(logprobs), text, None
                stream.decoded_tokens = stream.sent_tokens = length
                stream.sent_characters, stream.reasoning = len(text), ReasoningCounter()
                stream.tops = tops * length
                if stream.repeated:
                    stream.repeated.clear()

        http = next(thread for thread in threading.enumerate() if getattr(thread, "port", None) == self.port)
        host.wait_until(lambda: http._server.started, poll_s=0.002)
        asyncio.run_coroutine_threadsafe(set_streams(), http._server.servers[0].get_loop()).result(_WAIT_S)

    @contextlib.contextmanager
    def running(self, case: Case, count: int, length: int) -> Iterator[None]:
        """Keep `count` samples with answers of `length` tokens in the batch."""
        reply = self.start(case, count)
        self.set_length(length)
        yield
        self.set_length(1)
        self.end(reply)

    def end(self, reply: Future[None]) -> None:
        """Abort all samples, and wait until the client has read their reply."""
        self.loop.abort(None)
        reply.result(_WAIT_S)


@contextlib.contextmanager
def rounds_of_streams() -> Iterator[list[float]]:
    """Collect the wall times at which a stream has sent a round of events."""
    ends: list[float] = []
    take = Inbox.take

    async def noted(inbox: Inbox[Any], pause_s: float = 0.0) -> list[Any]:
        ends.append(time.perf_counter())
        return await take(inbox, pause_s)

    with mock.patch.object(Inbox, "take", noted):
        yield ends


@contextlib.contextmanager
def mask_times() -> Iterator[list[float]]:
    """Collect the CPU seconds of each call in which llguidance computes a step's masks."""
    seconds: list[float] = []
    fill = llguidance.numpy.fill_next_token_bitmask_par

    def timed(*arguments: Any) -> None:
        began = time.process_time()
        fill(*arguments)
        seconds.append(time.process_time() - began)

    with mock.patch.object(llguidance.numpy, "fill_next_token_bitmask_par", timed):
        yield seconds


def clocks() -> tuple[float, float]:
    return time.perf_counter(), time.process_time()
