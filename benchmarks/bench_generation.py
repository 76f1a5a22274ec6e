"""Compare the throughput of the Python API, the HTTP server and two cells with megatron-core's bare engine.

    python benchmarks/bench_generation.py [--quick] [--in-turn] [--output FILE] [--points POINT ...]

All variants get the same requests. On the CPU, each engine has one torch thread.

    bare: megatron-core's dynamic engine with its own sampling, in one process.
    python, two: `Generation` on one cell and on two cells. Two cells need two GPUs.
    http: One concurrent `/generate` call per request, to one cell.

A point is MODEL:CONCURRENT:PROMPT:OUTPUT[:REQUESTS]. It names a shape in shapes.py, the number of requests that decode
at once, and token lengths as N or FROM-TO. The default is a small point on the CPU and GPU_POINTS on a GPU. Points that
are already in --output are skipped, so an interrupted run resumes. With --in-turn, the bare engine exits before the
cells start, for a model that does not fit on the GPU twice.

The last line of stdout is JSON. Each ratio is the median over the repeats, and is given per point and for the worst
one.

    python_ratio, http_ratio: Tokens/s relative to the bare engine.
    cells_ratio: Tokens/s of two cells relative to one.
    processor: The same ratios by the engines' CPU time, which other load on the machine hardly affects. Of two cells,
        the busier one counts.

A short run on 2 CPU cores gave these figures. One server is 1.39 times as fast as megatron-core's engine through
Python, and 1.23 times over HTTP. Two servers are 1.37 times as fast as one (--quick, results/generation-cpu.json).
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"
os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")

from bare_engine import DEADLINE_S, BareEngine, Work  # noqa: E402
from result_file import Results  # noqa: E402
from shapes import SHAPES, hold_all, write_config  # noqa: E402

CPU_POINTS, CPU_QUICK = ["cells-cpu:256:8-24:64"], ["cells-cpu:64:8-24:16"]
# The most important points come first, in case the run is cut short.
GPU_POINTS = [
    "1.5b:256:128:256",
    "1.5b:1024:128:256",
    "1.5b:64:128:256",
    "8b:256:128:256",
    "0.5b:256:1024:64-1024:512",
]
_RATIOS = {"python_ratio": ("bare", "python"), "http_ratio": ("bare", "http"), "cells_ratio": ("python", "two")}


@dataclass(frozen=True)
class Point:
    """One workload.

    `concurrent` of the `requests` decode at once. `prompt` and `output` are (shortest, longest) lengths in tokens.
    """

    model: str
    concurrent: int
    prompt: tuple[int, int]
    output: tuple[int, int]
    requests: int

    @classmethod
    def parse(cls, text: str) -> Point:
        """Parse MODEL:CONCURRENT:PROMPT:OUTPUT[:REQUESTS], or raise argparse.ArgumentTypeError."""
        parts = text.split(":")
        try:
            model, concurrent, prompt, output, *rest = parts
            requests = int(rest[0]) if rest else int(concurrent)
            point = cls(model, int(concurrent), _lengths(prompt), _lengths(output), requests)
        except ValueError:
            raise argparse.ArgumentTypeError(f"{text!r} is not MODEL:CONCURRENT:PROMPT:OUTPUT[:REQUESTS]") from None
        if model not in SHAPES:
            raise argparse.ArgumentTypeError(f"{text!r}: the model must be one of {', '.join(SHAPES)}")
        return point

    @property
    def longest(self) -> int:
        return self.prompt[1] + self.output[1]

    def work(self) -> Work:
        """Return prompts without shared prefixes, and log-uniform output lengths."""
        (shortest, longest), vocab = self.prompt, SHAPES[self.model]["vocab_size"]
        rng = random.Random(0)
        prompts = [
            [(7919 * i + 31 * j) % (vocab - 3) + 3 for j in range(shortest + i % (longest - shortest + 1))]
            for i in range(self.requests)
        ]
        low, high = self.output
        return Work(prompts, [round(low * (high / low) ** rng.random()) for _ in range(self.requests)])


def _lengths(text: str) -> tuple[int, int]:
    first, _, last = text.partition("-")
    return int(first), int(last or first)


class HttpClients:
    """A minimal HTTP client, so that the measurement reflects the server.

    Like a trainer's connection pool, it opens one keep-alive connection per request in advance.
    """

    def __init__(self, url: str) -> None:
        host, _, port = url.removeprefix("http://").partition(":")
        self._address = host, int(port)
        self._runner = asyncio.Runner()
        self._connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    def seconds(self, work: Work) -> float:
        """Time all requests, sent concurrently as separate HTTP calls."""
        return self._runner.run(self._all(work))

    async def _all(self, work: Work) -> float:
        while len(self._connections) < len(work.prompts):
            self._connections.append(await asyncio.open_connection(*self._address, limit=2**24))
        start = time.perf_counter()
        async with asyncio.timeout(DEADLINE_S):
            calls = zip(self._connections, work.prompts, work.outputs, strict=False)
            await asyncio.gather(*(self._one(c, i, p, n) for i, (c, p, n) in enumerate(calls)))
        return time.perf_counter() - start

    async def _one(self, connection: tuple[Any, Any], index: int, prompt: list[int], tokens: int) -> None:
        reader, writer = connection
        sampling = {"max_new_tokens": tokens, "ignore_eos": True, "sampling_seed": index}
        body = json.dumps({"input_ids": prompt, "sampling_params": sampling, "return_logprob": True}).encode()
        head = f"POST /generate HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\ncontent-length: {len(body)}"
        writer.write(head.encode() + b"\r\n\r\n" + body)
        status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
        length = next(int(line.partition(":")[2]) for line in lines if line.startswith("content-length:"))
        answer = await reader.readexactly(length)
        if " 200 " not in f"{status} ":
            raise RuntimeError(f"/generate answered {status}: {answer[:300]!r}")
        if (found := json.loads(answer)["meta_info"]["completion_tokens"]) != tokens:
            raise RuntimeError(f"/generate gave {found} tokens where {tokens} were asked for")

    def close(self) -> None:
        for _, writer in self._connections:
            writer.close()
        self._runner.close()


@dataclass
class Measured:
    """The timings of one point, as {variant: one value per repeat}."""

    seconds: dict[str, list[float]] = field(default_factory=dict)
    processor: dict[str, list[float]] = field(default_factory=dict)
    bare_attention: str = ""

    def figures(self, work: Work) -> dict[str, Any]:
        tokens = sum(work.outputs)
        return {
            **_ratios(self.seconds),
            "processor": _ratios(self.processor),
            "tokens_per_s": {name: round(tokens / statistics.median(t)) for name, t in self.seconds.items()},
            "seconds": {name: [round(t, 3) for t in series] for name, series in self.seconds.items()},
            "requests": len(work.outputs),
            "tokens": tokens,
            "bare_attention": self.bare_attention,
            "load": os.getloadavg()[0],
        }


class Sides:
    """A context manager that starts the bare engine, the cells or both for one model. Ray must be running."""

    def __init__(self, points: Sequence[Point], directory: Path, *, bare: bool = True, cells: bool = True) -> None:
        from megatron_rollout.config import EngineConfig
        from megatron_rollout.device import on_gpu

        self._cells = 2 if not on_gpu() or _gpus() > 1 else 1
        checkpoint = str(write_config(points[0].model, directory, tokenizer=True))
        engine = EngineConfig.for_device(
            "cuda" if on_gpu() else "cpu",
            max_sequence_length=max(256, *(p.longest for p in points)),
            max_requests=max(p.concurrent for p in points),
        )
        engine = hold_all(points[0].model, engine)
        self._http: HttpClients | None = None
        self._bare = BareEngine(checkpoint, engine) if bare else None  # It starts concurrently with the cells.
        try:
            if cells:
                self._generation = self._start_cells(checkpoint, engine)
                self._http = HttpClients(self._generation.dp_openai_server_base_urls[0].removesuffix("/v1"))
            self._attention = self._bare.attention() if self._bare else ""
        except BaseException:
            self.close()
            raise

    def _start_cells(self, checkpoint: str, engine: Any) -> Any:
        import ray

        from megatron_rollout.config import RolloutConfig
        from megatron_rollout.device import on_gpu
        from megatron_rollout.generation import Generation
        from megatron_rollout.rank.worker import RolloutWorker

        actor = ray.remote(num_cpus=1, num_gpus=int(on_gpu()), max_concurrency=8)(RolloutWorker)
        generation = Generation(
            RolloutConfig(engine=engine, num_rollout_cells=self._cells, expose_http=True, skip_weight_load=True),
            lambda index: [actor.remote()],
            hf_checkpoint=checkpoint,
        )
        self._generation = generation
        answers = generation.call_all("randomize_weights", cells=range(self._cells), version=1, deadline_s=DEADLINE_S)
        for index, answer in answers.items():
            if isinstance(answer, Exception):
                raise answer
            generation.refitted(generation.cells[index], 1)
        return generation

    def __enter__(self) -> Sides:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        if self._bare is not None:
            self._bare.close()
        if self._http is not None:
            self._http.close()
        if (generation := getattr(self, "_generation", None)) is not None:
            generation.shutdown()

    def measure(self, point: Point, repeats: int, found: Measured) -> None:
        """Run the variants alternately, `repeats` times after a warm-up, and add the timings to `found`."""
        work = point.work()
        ways: dict[str, Callable[[], tuple[float, float]]] = {}
        if (bare := self._bare) is not None:
            ways["bare"] = lambda: bare.run(work)
            found.bare_attention = self._attention
        if (http := self._http) is not None:
            ways["python"] = lambda: self._of_cells(lambda: self._through_python(work, 1))
            ways["http"] = lambda: self._of_cells(lambda: http.seconds(work))
            if self._cells > 1:
                ways["two"] = lambda: self._of_cells(lambda: self._through_python(work, 2))
        for repeat in range(repeats + 1):
            for name, measure in ways.items():
                seconds, used = measure()
                if repeat:
                    found.seconds.setdefault(name, []).append(seconds)
                    found.processor.setdefault(name, []).append(used)

    def _through_python(self, work: Work, cells: int) -> float:
        from megatron_rollout.types import GenerationRequest, SamplingParams

        generation = self._generation
        wanted = [
            GenerationRequest(str(i), tuple(p), SamplingParams(max_new_tokens=n, ignore_eos=True, seed=i))
            for i, (p, n) in enumerate(zip(work.prompts, work.outputs, strict=True))
        ]
        if alone := cells < self._cells:
            generation.dispatcher.router.cell_down(1)
        start = time.perf_counter()
        outputs = generation.run(wanted)
        seconds = time.perf_counter() - start
        if alone:
            generation.dispatcher.cell_up(1)
        if wrong := [o for o, n in zip(outputs, work.outputs, strict=True) if len(o.output_ids) != n]:
            raise RuntimeError(f"{len(wrong)} samples do not have the requested length; the first: {wrong[0].error}")
        return seconds

    def _of_cells(self, measure: Callable[[], float]) -> tuple[float, float]:
        pids = [pid for cell in self._generation.cells.values() for pid in cell.pids]
        before = [_processor_seconds(pid) for pid in pids]
        seconds = measure()
        return seconds, max(_processor_seconds(pid) - b for pid, b in zip(pids, before, strict=True))


def _gpus() -> int:
    import torch

    return torch.cuda.device_count()


def _processor_seconds(pid: int) -> float:
    """Return the CPU time that a process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _ratios(of: dict[str, list[float]]) -> dict[str, float]:
    return {
        name: round(statistics.median(b / max(o, 1e-9) for b, o in zip(of[base], of[other], strict=True)), 3)
        for name, (base, other) in _RATIOS.items()
        if other in of
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="run one point twice (a smaller one on the CPU)")
    parser.add_argument("--repeats", type=int, help="default 5 on the CPU, 3 on a GPU, with --quick 2")
    parser.add_argument("--points", nargs="+", type=Point.parse, metavar="POINT")
    parser.add_argument("--in-turn", action="store_true", help="stop the bare engine before starting the cells")
    parser.add_argument("--output", type=Path, help="store the results in this file, and skip the points it has")
    args = parser.parse_args()

    import ray

    from megatron_rollout.device import on_gpu
    from megatron_rollout.placement import start_ray

    default = (GPU_POINTS[:1] if args.quick else GPU_POINTS) if on_gpu() else CPU_QUICK if args.quick else CPU_POINTS
    points: list[Point] = args.points or [Point.parse(text) for text in default]
    repeats = args.repeats or (2 if args.quick else 3 if on_gpu() else 5)
    results = Results(args.output)
    groups: dict[str, list[Point]] = {}
    for point in points:
        if _name(point) not in results:
            groups.setdefault(point.model, []).append(point)
    failed = 0
    if groups:
        start_ray(num_cpus=2, object_store_memory=128 * 2**20)
    rounds = [{"cells": False}, {"bare": False}] if args.in_turn else [{}]
    for model, group in groups.items():
        found = {point: Measured() for point in group}
        with tempfile.TemporaryDirectory() as directory:
            try:
                for number, without in enumerate(rounds, 1):
                    with Sides(group, Path(directory), **without) as sides:
                        for point in group:
                            sides.measure(point, repeats, found[point])
                            if number == len(rounds):
                                results.add(_name(point), found[point].figures(point.work()))
            except Exception:  # Continue with the other models.
                print(f"{model}:\n{traceback.format_exc()}", file=sys.stderr, flush=True)
                failed += 1
    ray.shutdown()
    known = {_name(p): results[_name(p)] for p in points if _name(p) in results}
    worst = {
        name: min(f[name] for f in known.values() if name in f)
        for name in _RATIOS
        if any(name in f for f in known.values())
    }
    print(json.dumps({**worst, "points": known, **results.machine}))
    return int(failed > 0)


def _name(point: Point) -> str:
    (p0, p1), (o0, o1) = point.prompt, point.output
    prompt, output = (str(a) if a == b else f"{a}-{b}" for a, b in ((p0, p1), (o0, o1)))
    return f"{point.model}:{point.concurrent}:{prompt}:{output}:{point.requests}"


if __name__ == "__main__":
    sys.exit(main())
