"""Measure the HTTP layer's processor time, which it takes from the step loop through the GIL.

A stand-in engine emits one token per request and step at a GPU's pace. The clients run in another process.

A short run on 2 CPU cores gave these figures. A token takes 2 to 3 µs of CPU time, or 6 to 8 µs with streaming.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
import time
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import orjson
from shapes import write_config

from megatron_rollout.types import GenerationOutput, GenerationRequest, RolloutSpec, TokenDelta


class PacedEngine:
    """The part of `LeaderClient` that generation calls use."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.spec = RolloutSpec("model", SimpleNamespace(max_sequence_length=1 << 20, return_routed_experts=False))
        self.architecture = SimpleNamespace(vocab_size=len(tokenizer), eos_token_ids=(0,))
        self._arrivals: SimpleQueue[Any] = SimpleQueue()

    def status(self) -> Any:
        return SimpleNamespace(reason="", adapter="", weight_version=0, stepped_at=time.monotonic())

    def submit(self, request: GenerationRequest, on_delta: Any = None, **_: Any) -> Future[GenerationOutput]:
        future: Future[GenerationOutput] = Future()
        self._arrivals.put((request, on_delta, future))
        return future

    def run(self, requests: int, tokens: int, step_s: float) -> None:
        batch = [self._arrivals.get(timeout=60) for _ in range(requests)]
        ids = tuple(300 + i % 1000 for i in range(tokens))
        for token in ids:
            time.sleep(step_s)
            for request, on_delta, _ in batch:
                if on_delta is not None:
                    on_delta(TokenDelta(request.request_id, (token,), (-0.5,)))
        for request, _, future in batch:
            future.set_result(GenerationOutput(request.request_id, request.prompt_ids, ids, (-0.5,) * tokens, "length"))


def clients(url: str, body: dict[str, Any], count: int) -> None:
    def call(_: int) -> None:
        request = urllib.request.Request(url, orjson.dumps(body), {"content-type": "application/json"})
        with opener.open(request, timeout=600) as response:
            while response.read(1 << 20):
                pass

    opener = urllib.request.build_opener()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(call, range(count)))


def main() -> None:
    from transformers import AutoTokenizer

    from megatron_rollout.distributed.ports import bind_socket
    from megatron_rollout.http.app import build_app, serve

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=128)
    parser.add_argument("--tokens", type=int, default=1000)
    parser.add_argument("--step-ms", type=float, default=8.0)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        engine: Any = PacedEngine(
            AutoTokenizer.from_pretrained(write_config("tiny-cpu", Path(directory), tokenizer=True))
        )
    server = serve(build_app(engine), bind_socket("127.0.0.1"))
    clock = time.pthread_getcpuclockid(server.ident or 0)
    plain, stop = {"input_ids": [5], "return_logprob": True}, {"stop": ["</answer>"]}
    for name, path, body in (
        ("plain", "/generate", plain),
        ("stop string", "/generate", plain | {"sampling_params": stop}),
        ("streamed, stop string", "/generate", plain | {"sampling_params": stop, "stream": True}),
        ("streamed, stop string", "/v1/completions", stop | {"prompt": [5], "stream": True}),
    ):
        process = multiprocessing.get_context("spawn").Process(
            target=clients, args=(server.url + path, body, args.requests), daemon=True
        )
        start = time.clock_gettime(clock)
        process.start()
        engine.run(args.requests, args.tokens, args.step_ms / 1e3)
        process.join(600)
        if process.exitcode != 0:
            raise RuntimeError(f"the clients of {path} failed")
        micros = (time.clock_gettime(clock) - start) / (args.requests * args.tokens) * 1e6
        print(f"{path}, {name}: {micros:.1f} microseconds per token", flush=True)
    server.stop()


if __name__ == "__main__":
    main()
