"""Tokenizers and a fake engine for the HTTP tests.

`FakeEngine` has the methods of `LeaderClient` and a step loop in its own thread, but no model. It derives tokens from a
hash of (prompt, seed, position), so tests can compute the expected responses. Run as a script, this module serves one
fake cell for tests that kill a worker.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import queue
import struct
import threading
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

from dist_utils import wait_for
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
from megatron_rollout.engine.counters import Counters
from megatron_rollout.http.app import ServerHandle, build_app, serve
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.leader import EngineStatus
from megatron_rollout.refit.version_labels import VersionLabels
from megatron_rollout.types import GenerationOutput, GenerationRequest, RolloutSpec, TokenDelta

CHAT_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
SPECIALS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
CORPUS = ["the cat sat on the mat", "user assistant system", "naïve façade 你好世界 😀🎉 żółw", "0123456789 + - ="] * 4


def byte_level_tokenizer() -> PreTrainedTokenizerFast:
    """Train a small byte-level BPE tokenizer like Qwen's and Llama 3's, with a chat template."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=320, special_tokens=SPECIALS, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(CORPUS, trainer)
    fast = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token="<|im_end|>", pad_token="<|endoftext|>",
        additional_special_tokens=["<|im_start|>"],
    )  # fmt: skip
    fast.chat_template = CHAT_TEMPLATE
    return fast


def byte_fallback_tokenizer() -> PreTrainedTokenizerFast:
    """Build a SentencePiece-style tokenizer like Llama 2's, with metaspace and <0xNN> byte pieces."""
    pieces = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))]
    pieces += ["▁", *"abcdefghijklmnopqrstuvwxyz", "▁the", "▁cat"]
    pieces += ["he", "▁t", "at", "▁c"]
    merges = [("h", "e"), ("▁", "t"), ("▁t", "he"), ("a", "t"), ("▁", "c"), ("▁c", "at")]
    vocabulary = {piece: number for number, piece in enumerate(dict.fromkeys(pieces))}
    model = models.BPE(vocab=vocabulary, merges=merges, unk_token="<unk>", byte_fallback=True, fuse_unk=True)
    tokenizer = Tokenizer(model)
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(replacement="▁", prepend_scheme="first", split=False)
    tokenizer.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", unk_token="<unk>")


@dataclass
class _Run:
    request: GenerationRequest
    future: Future[GenerationOutput]
    on_delta: Callable[[TokenDelta], None] | None
    budget: int
    ids: list[int] = field(default_factory=list)
    spans: list[tuple[int, int]] = field(default_factory=list)


def draw(prompt_ids: tuple[int, ...], seed: int | None, position: int, vocab: int) -> tuple[int, float]:
    """Return the (token, logprob) that the fake engine samples at a position. The token is never EOS."""
    digest = hashlib.blake2b(f"{prompt_ids}/{seed}/{position}".encode(), digest_size=8).digest()
    number = int.from_bytes(digest, "big")
    return len(SPECIALS) + number % (vocab - len(SPECIALS)), -((number >> 32) % 5000 + 1) / 1024


class FakeEngine:
    """A `LeaderClient` without a model.

    If `script` is given, every request generates those token ids and then EOS. With `hold`, requests stall after that
    many tokens until the test releases them, so they are still in flight on a busy machine.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerFast | None = None,
        *,
        step_s: float = 0.0,
        script: list[int] | None = None,
        logprob: float | None = None,
        tops: tuple[tuple[int, float], ...] | None = None,
        max_context_length: int = 256,
        tokens_per_step: int = 1,
        return_routed_experts: bool = False,
    ) -> None:
        self.cell = 0
        self.max_request_tokens = 1 << 30
        self.tokenizer = tokenizer or byte_level_tokenizer()
        self.vocab = len(self.tokenizer)
        self.eos_token_ids = (self.tokenizer.eos_token_id,)
        self.step_s = step_s
        self.hold: int | None = None
        self.script = script
        self.logprob = logprob
        self.tops = tops
        self.max_context_length = max_context_length
        self.tokens_per_step = tokens_per_step
        self.return_routed_experts = return_routed_experts
        self.serving, self.reason, self.state = True, "", "RUNNING"
        self.weight_version: int | None = 3
        self.versions = VersionLabels()
        self.adapter = ""
        self.paused = False
        self.fail_with: Exception | None = None
        self.command_failure: Exception | None = None
        self.commands: list[tuple[str, dict[str, Any]]] = []
        self.submitted: list[GenerationRequest] = []
        self.aborted: list[str | None] = []
        self._runs: dict[str, _Run] = {}
        self._inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._generated = self._prompt_tokens = 0
        self._stepped_at = float("-inf")
        self._thread = threading.Thread(target=self._loop, daemon=True)
        self._thread.start()

    # These methods mirror LeaderClient.
    def submit(self, request, on_delta=None, *, adapter=None):
        if adapter not in (None, self.adapter):
            raise ValueError(
                f"lora_path: this server generates with {self.adapter or 'no adapter'}, not with {adapter or None!r}"
            )
        if request.request_id in self._runs:
            raise ValueError(f"request_id {request.request_id!r} is in flight already")
        room = max(self.max_context_length - len(request.prompt_ids), 1)
        run = _Run(request, Future(), on_delta, min(request.sampling.max_new_tokens, room))
        self._runs[request.request_id] = run
        self.submitted.append(request)
        self._inbox.put(None)
        return run.future

    def abort(self, request_id):
        self.aborted.append(request_id)
        self._inbox.put(("abort", request_id))

    def call(self, name, **arguments):
        future: Future[Any] = Future()
        self._inbox.put((name, arguments, future))
        return future

    @property
    def spec(self):
        limits = SimpleNamespace(
            true_on_policy=False,
            max_requests=64,
            draft_tokens=0,
            max_sequence_length=self.max_context_length,
            dtype="float32",
            return_routed_experts=self.return_routed_experts,
            return_indexer_topk=False,
            fp32_lm_head=False,
        )
        return RolloutSpec("fake-model", limits, tp=2, releasable_weights=True)

    @property
    def architecture(self):
        return SimpleNamespace(vocab_size=self.vocab, eos_token_ids=self.eos_token_ids)

    def status(self):
        runs = list(self._runs.values())
        return EngineStatus(
            state=self.state, reason="" if self.serving else self.reason or "not serving",
            weight_version=self.weight_version,
            running_requests=0 if self.paused else len(runs), waiting_requests=len(runs) if self.paused else 0,
            outstanding_tokens=sum(run.budget - len(run.ids) for run in runs),
            counters=Counters(generated_tokens=self._generated), prompt_tokens=self._prompt_tokens,
            used_tokens=sum(len(run.request.prompt_ids) + len(run.ids) for run in runs), kv_capacity_tokens=4096,
            stepped_at=self._stepped_at,
        )  # fmt: skip

    def holds(self, count: int) -> None:
        """Wait until `count` requests have generated `hold` tokens."""
        wait_for(lambda: sum(len(run.ids) == self.hold for run in tuple(self._runs.values())) == count)

    def close(self) -> None:
        self._inbox.put("stop")
        self._thread.join(120)

    # The following methods simulate the step loop.
    def _loop(self) -> None:
        while True:
            block = self.paused or not self._runs
            try:
                message = self._inbox.get(timeout=1.0) if block else self._inbox.get_nowait()
                if message == "stop":
                    return
                if message is not None:
                    self._command(message)
                continue
            except queue.Empty:
                if block:
                    continue
            if self.step_s:
                time.sleep(self.step_s)
            for run in list(self._runs.values()):
                if self.hold is None or len(run.ids) < self.hold or self.fail_with is not None:
                    self._step(run)

    def _command(self, message: tuple) -> None:
        if message[0] == "abort":
            for request_id in [message[1]] if message[1] is not None else list(self._runs):
                if run := self._runs.get(request_id):
                    self._finish(run, "abort", None)
            return
        name, arguments, future = message
        self.commands.append((name, arguments))
        if self.command_failure is not None:
            future.set_exception(self.command_failure)
            return
        result: Any = None
        if name == "pause":
            self.paused = True
            if arguments["mode"] == "abort":
                self._command(("abort", None))
        elif name == "resume":
            self.paused = False
        elif name == "flush_cache":
            result = self.paused or not self._runs
        elif name == "set_weight_version":
            self.weight_version = self.versions.assign(arguments["version"], self.weight_version or 0)
        elif name == "check_weights":
            result = {"checksums": {"w": "abc"}}
        if arguments.get("weight_version") is not None:
            self.weight_version = self.versions.assign(arguments["weight_version"], self.weight_version or 0)
        if name.startswith("update_weights_from"):
            self.serving, self.reason, self.state = True, "", "RUNNING"
        future.set_result(result)

    def _step(self, run: _Run) -> None:
        self._stepped_at = time.monotonic()
        sampling = run.request.sampling
        if self.fail_with is not None:
            del self._runs[run.request.request_id]
            run.future.set_exception(self.fail_with)
            return
        if not run.ids:
            self._prompt_tokens += len(run.request.prompt_ids)
        new, finish, matched = [], None, None
        for _ in range(self.tokens_per_step):
            if len(run.ids) >= run.budget:
                finish = "length"
                break
            token = self._next(run)
            run.ids.append(token)
            new.append(token)
            self._generated += 1
            eos = not sampling.ignore_eos and token in self.eos_token_ids
            text = self.tokenizer.decode(run.ids) if sampling.stop else ""
            if eos or token in sampling.stop_token_ids:
                finish, matched = "stop", token
            elif hit := [s for s in sampling.stop if s in text]:
                finish, matched = "stop", min(hit, key=text.find)
            elif len(run.ids) >= run.budget:
                finish = "length"
            if finish:
                break
        version = self.weight_version or 0
        if new and (not run.spans or run.spans[-1][1] != version):
            run.spans.append((len(run.ids) - len(new), version))
        if new and run.on_delta:
            logprobs = self._logprobs(run)[-len(new) :]
            run.on_delta(
                TokenDelta(
                    run.request.request_id,
                    tuple(new),
                    logprobs,
                    packed_top_logprobs=self._tops(run)[-len(new) :],
                    **self._nuclei(run, new),
                )
            )
        if finish:
            self._finish(run, finish, matched)

    def _next(self, run: _Run) -> int:
        if self.script is not None:
            return self.script[len(run.ids)] if len(run.ids) < len(self.script) else self.tokenizer.eos_token_id
        return draw(run.request.prompt_ids, run.request.sampling.seed, len(run.ids), self.vocab)[0]

    def _logprobs(self, run: _Run) -> tuple[float, ...]:
        if self.logprob is not None:
            return (self.logprob,) * len(run.ids)
        prompt, seed = run.request.prompt_ids, run.request.sampling.seed
        return tuple(draw(prompt, seed, position, self.vocab)[1] for position in range(len(run.ids)))

    def _tops(self, run: _Run) -> tuple:
        count = run.request.sampling.top_logprobs
        if not count:
            return ()
        rows = (
            self.tops[:count]
            if self.tops
            else ((token, logprob), *((other, logprob - other) for other in range(3, 2 + count)))
            for token, logprob in zip(run.ids, self._logprobs(run), strict=True)
        )
        return tuple(struct.pack(f"{len(row)}i{len(row)}f", *(pair[i] for i in (0, 1) for pair in row)) for row in rows)

    def _nuclei(self, run, tokens):
        """A token's nucleus is itself and the first `token % 3` ids."""
        if not run.request.sampling.return_nucleus:
            return {}
        nucleus = tuple(array("i", [token, *range(token % 3)]).tobytes() for token in tokens)
        return {"nucleus": nucleus, "nucleus_logprobs": tuple(-(token % 3) / 2 for token in tokens)}

    def _prompt_tables(self, request):
        """Token t has the logprob -(p + t) at position p."""
        scoring = request.sampling.prompt_scoring
        positions, top = range(scoring.start, len(request.prompt_ids)), range(scoring.top_k)
        chosen = [-p - t for p in positions for t in scoring.token_ids_at(p)]
        return {
            "prompt_top_ids": array("i", [t for _ in positions for t in top]).tobytes(),
            "prompt_top_logprobs": array("f", [-p - t for p in positions for t in top]).tobytes(),
            "prompt_chosen_logprobs": array("f", chosen).tobytes(),
        }

    def _finish(self, run: _Run, reason: str, matched: str | int | None) -> None:
        del self._runs[run.request.request_id]
        prompt = run.request.prompt_ids
        scores = (None, *(-0.5 * i for i in range(1, len(prompt)))) if run.request.sampling.prompt_logprobs else None
        tokens = len(prompt) + len(run.ids) - 1
        experts = array("i", range(tokens * 2 * 3)).tobytes() if self.return_routed_experts else None
        output = GenerationOutput(
            run.request.request_id, prompt, tuple(run.ids), self._logprobs(run), reason, matched, tuple(run.spans),
            (), scores, cached_tokens=1, packed_top_logprobs=self._tops(run),
            routed_experts=experts, **self._nuclei(run, run.ids),
            **self._prompt_tables(run.request),
        )  # fmt: skip
        run.future.set_result(output)


@contextlib.contextmanager
def served(
    engine: FakeEngine, token: str | None = None, settings: dict[str, Any] | None = None, **limits: Any
) -> Iterator[ServerHandle]:
    """Serve `engine` on loopback, and stop both on exit.

    `settings` are further fields of `FrontendSettings`, and `limits` override attributes of `Frontend`.
    """
    with mock.patch.multiple(Frontend, **limits) if limits else contextlib.nullcontext():
        handle = serve(build_app(engine, FrontendSettings(token=token, **settings or {})), bind_socket("127.0.0.1"))
        try:
            yield handle
        finally:
            handle.stop(60)
            engine.close()


def main() -> None:
    """Serve one fake cell on a loopback port until killed, and print its URL."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--step-s", type=float, default=0.005)
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--token")
    parser.add_argument("--not-serving", action="store_true")
    options = parser.parse_args()
    engine = FakeEngine(step_s=options.step_s)
    if options.not_serving:
        engine.serving, engine.reason, engine.state, engine.weight_version = False, "behind version 4", "STALE", None
    handle = serve(build_app(engine, FrontendSettings(token=options.token)), bind_socket("127.0.0.1", options.port))
    print(handle.url, flush=True)
    threading.Event().wait(600)


if __name__ == "__main__":
    main()
