"""The workloads of `bench_host.py`. They use whichever `megatron_rollout` is on the path, and print JSON."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import http.client
import json
import os
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

import megatron_rollout
from benchmarks.shapes import SHAPES, write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.distributed import parallel
from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
from megatron_rollout.runtime import device
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

warnings.filterwarnings("ignore")
device.setup_process()  # This must precede the import of megatron-core.

from megatron_rollout.engine import engine as engine_module  # noqa: E402
from megatron_rollout.engine.attention.plan import plan_decode  # noqa: E402
from megatron_rollout.engine.cache.block_table import TableMirror  # noqa: E402
from megatron_rollout.engine.cache.cache_size import CacheSize  # noqa: E402
from megatron_rollout.engine.launched import Launched  # noqa: E402
from megatron_rollout.engine.sampler.sampler import Draws  # noqa: E402
from megatron_rollout.http.app import build_app, serve  # noqa: E402
from megatron_rollout.http.leader import LeaderClient  # noqa: E402
from megatron_rollout.rank.rollout_rank import RolloutRank  # noqa: E402
from megatron_rollout.rank.step_loop import StepLoop  # noqa: E402

SHAPES["narrow"] = SHAPES["30b-a3b"] | dict(
    hidden_size=8, head_dim=4, moe_intermediate_size=4, intermediate_size=8, max_position_embeddings=2**18
)
VOCABULARY = SHAPES["narrow"]["vocab_size"]
ANSWER_TOKENS = 32_000
#: About the time of a decode step of this model at TP 8.
STEP_S = 0.006
RANDOM = np.random.default_rng(0)
#: The clients have their own process, and so their own GIL. Each prints the size of its reply.
CLIENTS = """
import http.client, json, os, sys, threading
def call(i):
    connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=600)
    sampling = dict(max_new_tokens=60000, ignore_eos=True)
    body = dict(rid=str(i), input_ids=[300 + i] * 200, return_logprob=True, sampling_params=sampling)
    connection.request("POST", "/generate", json.dumps(body), {"content-type": "application/json"})
    response, size = connection.getresponse(), 0
    while piece := response.read(1 << 20):
        size += len(piece)
    os.write(1, b"%d\\n" % size)
for i in range(int(sys.argv[2])):
    threading.Thread(target=call, args=(i,)).start()
"""


class SimulatedGpu:
    """Stands in for `ModelRunner`. Steps take `step_s` each, one after the other, and `idle_s` sums the gaps."""

    step_s = idle_s = free_at = 0.0

    def __init__(self, model: Any, architecture: Any, config: EngineConfig, *_: Any, **__: Any) -> None:
        self.cache = SimpleNamespace(restore=lambda: None)
        self.constraints = SimpleNamespace()
        self._routes = config.return_routed_experts
        shape = config.max_requests, config.max_sequence_length // 64 + 1
        self._staging = np.zeros(2 * shape[0] * shape[1], np.int32)
        self._table_upload = TableMirror(*shape).changes

    def warm_up(self) -> None:
        """Do nothing, because there are no kernels."""

    def launch(self, batch: Any, samples: list[Any], version: int) -> Launched:
        """Do the host's part of a step: plan the attention, and stage the block table."""
        lengths = (batch.cached + batch.counts)[: batch.decoding]
        plan_decode(lengths, batch.table, batch.shared, block_size=64, workers=396, queries=16)
        upload = self._table_upload(batch)
        self._staging[: upload.size] = upload.ravel()
        now = time.perf_counter()
        self.idle_s += max(0.0, now - self.free_at)
        end = self.free_at = max(now, self.free_at) + self.step_s
        done = SimpleNamespace(synchronize=lambda: self.step_s and time.sleep(max(0.0, end - time.perf_counter())))
        draws = Draws(torch.from_numpy(RANDOM.integers(300, VOCABULARY, len(samples))), -torch.rand(len(samples)))
        routing = None
        if self._routes:
            routing = torch.from_numpy(batch.places), torch.ones(len(batch.tokens), 48, 8, dtype=torch.int32)
        return Launched(samples, [sample.id for sample in samples], version, draws, routing, done, batch)


def start_world() -> None:
    parallel.init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    parallel.init_megatron()


def replace_runner(runner: type[SimulatedGpu]) -> None:
    """Make every later engine of this process use `runner`, which has no kernels for the engine to check at its start."""
    engine_module.ModelRunner = runner
    engine_module.require_sound_kernels = lambda runner: None


def build_rank(
    cache_tokens: int, *, tokenizer: bool = False, runner: type[SimulatedGpu] = SimulatedGpu, **settings: Any
) -> RolloutRank:
    replace_runner(runner)
    engine_module.cache_size = lambda *_, **__: CacheSize(cache_tokens // 64, 0)
    config = EngineConfig(dtype="float32", async_scheduling=True, max_requests=1024, **settings)
    with tempfile.TemporaryDirectory() as directory:
        path = write_config("narrow", Path(directory), tokenizer=tokenizer)
        rank = RolloutRank(RolloutSpec(str(path), config, load_weights=False))
        rank.do_randomize_weights(0)
    gc.collect()
    gc.freeze()  # As a server does.
    return rank


@contextlib.contextmanager
def serving(rank: RolloutRank, settings: FrontendSettings | None = None) -> Iterator[tuple[StepLoop, int]]:
    """Run the step loop and the HTTP server, and yield the loop and the port."""
    loop = StepLoop(rank, torch.distributed.HashStore())
    loop.start()
    server = serve(build_app(LeaderClient(loop), settings), bind_socket("127.0.0.1", 0))
    yield loop, server.port
    loop.abort(None)
    server.stop()


def call(port: int, path: str, body: bytes | None = None) -> None:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=600)) as connection:
        connection.request("POST" if body else "GET", path, body, {"content-type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"{path} answered {response.status}: {response.read(300)!r}")
        while response.read(1 << 20):
            pass


def random_ids(count: int) -> tuple[int, ...]:
    return tuple(RANDOM.integers(300, VOCABULARY, count).tolist())


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def wait_until(condition: Callable[[], bool], poll_s: float = 0.1) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the server did not start all requests within 600 s")
        time.sleep(poll_s)


def leak(requests: int, **_: int) -> dict[str, float]:
    """Send short requests over HTTP, 100 per call, and compare the memory after a warm-up and at the end."""
    body = dict(input_ids=[random_ids(4) for _ in range(100)], sampling_params=dict(max_new_tokens=1))

    def memory_after(count: int) -> int:
        list(clients.map(lambda _: call(port, "/generate", json.dumps(body).encode()), range(count // 100)))
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        return resident_bytes()

    with serving(build_rank(2**18)) as (_, port), ThreadPoolExecutor(2) as clients:
        warm = memory_after(5_000)
        return {"requests": requests, "bytes_per_request": round((memory_after(requests) - warm) / requests, 1)}


def steps(steps: int, **_: int) -> dict[str, float]:
    """Time the host's part of decode steps, for two engines in turn, so that a busy machine slows both."""
    engines = []
    for longest in (2048, 2**17):
        engine = build_rank(2**22, max_sequence_length=2**17 + 1024).engine
        for i, length in enumerate([2048] * 1023 + [longest]):
            engine.add(GenerationRequest(str(i), random_ids(length), SamplingParams(max_new_tokens=1000)))
        while engine.scheduler.waiting_request_ids:
            engine.step()
        engines.append(engine)
    times: list[list[float]] = [[], []]
    for _round in range(4):
        for engine, own in zip(engines, times, strict=True):
            for _step in range(steps // 4):
                start = time.thread_time()
                engine.step()
                own.append(time.thread_time() - start)
    if any(len(engine.context.slots) != 1024 for engine in engines):
        raise RuntimeError("some requests ended during the measurement")
    short, long = (round(median(own) * 1e3, 2) for own in times)
    return {"step_ms": short, "step_ms_with_long_request": long, "long_request_ratio": round(long / short, 2)}


def drafts(steps: int, **_: int) -> dict[str, float]:
    from benchmarks.server import host_drafts  # Imported late, because earlier releases lack some of its imports.

    return host_drafts.drafts(steps)


def answers(one_by_one: int, at_once: int, **_: int) -> dict[str, float]:
    """End long answers with logprobs and routed experts, while another request keeps the GPU busy."""
    count = one_by_one + at_once
    rank = build_rank((count + 2) * 2**16, tokenizer=True, max_sequence_length=2**16, return_routed_experts=True)
    engine, add = rank.engine, rank.engine.add
    gpu = engine.runner
    add(GenerationRequest("busy", random_ids(8), SamplingParams(max_new_tokens=60_000, ignore_eos=True)))

    def add_almost_finished(request: GenerationRequest, **options: Any) -> None:
        logprobs = tuple((-torch.rand(ANSWER_TOKENS)).tolist())
        add(replace(request, output_ids=random_ids(ANSWER_TOKENS), logprobs=logprobs), **options)

    def read_reply() -> None:
        if (size := int(clients.stdout.readline())) < ANSWER_TOKENS * 48 * 8 * 4:
            raise RuntimeError(f"a reply of {size} bytes cannot hold the routed experts")

    def idle_ms(work: Callable[[], Any]) -> float:
        before = gpu.idle_s
        work()
        time.sleep(0.05)  # A gap is counted when the next step starts.
        return (gpu.idle_s - before) * 1e3

    def end_one(name: str) -> None:
        loop.abort([name])
        read_reply()

    engine.add = add_almost_finished
    gpu.step_s = STEP_S
    with (
        serving(rank) as (loop, port),
        subprocess.Popen([sys.executable, "-c", CLIENTS, str(port), str(count)], stdout=subprocess.PIPE) as clients,
    ):
        wait_until(lambda: len(engine.context.slots) > count and not engine.scheduler.waiting_request_ids)
        time.sleep(0.5)
        quiet = median(idle_ms(lambda: time.sleep(0.2)) for _ in range(5))
        single = median(idle_ms(lambda i=i: end_one(str(i))) for i in range(one_by_one))
        memory = peak = resident_bytes()
        start = time.perf_counter()
        slowest = 0.0
        loop.abort([str(i) for i in range(one_by_one, count)])
        while clients.poll() is None:
            asked = time.perf_counter()
            call(port, "/health_generate")
            slowest = max(slowest, time.perf_counter() - asked)
            peak = max(peak, resident_bytes())
            time.sleep(0.05)
        seconds = time.perf_counter() - start
        for _reply in range(at_once):
            read_reply()
    return {
        "idle_ms_per_answer": round(single, 1),
        "idle_ms_per_quiet_250_ms": round(quiet, 1),
        "answers_at_once": at_once,
        "health_check_s": round(slowest, 2),
        "all_answers_s": round(seconds, 1),
        "all_answers_gb": round((peak - memory) / 1e9, 2),
    }


if __name__ == "__main__":
    start_world()
    figures: dict[str, Any] = {"source": megatron_rollout.__file__}
    for name in sys.argv[2:]:
        figures |= {"leak": leak, "steps": steps, "drafts": drafts, "answers": answers}[name](**json.loads(sys.argv[1]))
    print(json.dumps(figures), flush=True)
    os._exit(0)  # The step loops never end.
