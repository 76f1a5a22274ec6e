"""Measure what score centering's request, with 128 top logprobs per token, costs the host, through slime's own client.

    python -m benchmarks.server.bench_centering --slime CHECKOUT --slime-python PYTHON [--only steps batch long]

The server is that of `bench_options.py`, so the GPU's own work, which finds the top logprobs, is left out. Every token is
generated. `batch` is 256 separate calls of 8,000 tokens, and `long` four of 131,072. A workload's calls end together.

| Figure | Meaning | Target |
| --- | --- | --- |
| `step_ratio` | CPU time of a step of 256 such requests, over that of plain ones on a second server | 1.5 |
| `runner_ratio`, `drafts_ratio` | The same with the real runner of `host_drafts.py`, without and with drafts | 1.5 |
| `decoding_s`, `health_s` | During the replies, another request's longest step, and the slowest `/health` | 0.5 |
| `memory_ratio` | The peak growth of the server's resident memory, over the arrays that it returns | 2 |
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import gc
import os
import subprocess
import time
import traceback
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks import RESULTS
from benchmarks.result_file import Results
from benchmarks.server import host_drafts
from benchmarks.server import host_workloads as host
from benchmarks.server.bench_options import elapsed, step_ms
from benchmarks.server.option_cases import PLAIN
from benchmarks.server.option_server import TOP_LOGPROBS, SamplingGpu, Server, clocks
from megatron_rollout.distributed.ports import FrontendSettings

WORKLOADS = {"batch": (256, 8_000), "long": (4, 131_072)}
TARGETS = dict(step_ratio=1.5, runner_ratio=1.5, drafts_ratio=1.5, decoding_s=0.5, health_s=0.5, memory_ratio=2.0)
_ROUNDS = 41


def _start_server(stack: contextlib.ExitStack) -> Server:
    rank = host.build_rank(2**22, tokenizer=True, runner=SamplingGpu, max_sequence_length=2**17 + 1024)
    return Server(*stack.enter_context(host.serving(rank, FrontendSettings(score_centering=True))))


def runner_ratios() -> dict[str, float]:
    figures = {}
    for name, settings in (("runner", {}), ("drafts", host_drafts.DRAFTS)):
        plain, centered = host_drafts.compare(256, 24, settings, settings | {"top_logprobs": TOP_LOGPROBS})
        figures |= {f"{name}_plain_ms": plain, f"{name}_ratio": centered / plain}
    return figures


def _step_ratio(server: Server, plain: Server) -> dict[str, float]:
    times = [(step_ms(server), step_ms(plain)) for _ in range(_ROUNDS)]
    return {"step_ms": median(own for own, _ in times), "step_ratio": median(own / other for own, other in times)}


def _replies(server: Server, client: subprocess.Popen[bytes]) -> dict[str, float]:
    """Let the calls end while a plain request decodes at the GPU's pace."""
    server.engine.runner.step_s = host.STEP_S
    other = server.prepare(PLAIN.with_fields(max_new_tokens=100_000, ignore_eos=True))()
    server.resume()
    began, health_s, peak = clocks(), 0.0, 0
    while client.poll() is None:
        asked = clocks()
        host.call(server.port, "/health")
        health_s, peak = max(health_s, elapsed(asked, clocks())), max(peak, host.resident_bytes())
        if asked[0] - began[0] > 600:
            raise TimeoutError("the client has not read the replies within 600 s")
        time.sleep(0.02)
    decoding_s = max(elapsed(*pair) for pair in pairwise([began, *server.steps]))
    server.end(other)
    server.engine.runner.step_s = 0.0
    return {"decoding_s": decoding_s, "health_s": health_s, "replies_s": clocks()[0] - began[0], "peak_gb": peak / 1e9}


def measure(
    server: Server, plain: Server | None, args: argparse.Namespace, calls: int, tokens: int
) -> dict[str, float]:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    idle_gb, samples = host.resident_bytes() / 1e9, server.engine._samples
    server.loop.rank.paused = True
    command = [
        args.slime_python,
        Path(__file__).with_name("centering_client.py"),
        *map(str, (server.port, calls, tokens)),
    ]
    environment = os.environ | {"PYTHONPATH": str(args.slime), "PYTHONDONTWRITEBYTECODE": "1"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as client, contextlib.ExitStack() as stack:
        stack.callback(client.kill)
        host.wait_until(lambda: len(samples) == calls or client.poll() is not None)
        if client.returncode is not None:
            raise RuntimeError("slime's client has ended before its calls arrived")
        server.run_until(lambda: all(sample.started for sample in samples.values()))
        figures = _step_ratio(server, plain) if plain else {}
        server.run_until(lambda: next(iter(samples.values())).remaining < 20)
        figures |= _replies(server, client)
        if (arrays := int(client.communicate()[0] or 0)) != calls * tokens * TOP_LOGPROBS * 8:
            raise RuntimeError(f"slime's client has received {arrays} bytes of top logprobs")
    growth_gb = figures["peak_gb"] - idle_gb
    return figures | {"arrays_gb": arrays / 1e9, "memory_ratio": growth_gb / (arrays / 1e9)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--slime", type=Path, required=True, help="A checkout of slime v0.4.0 or later.")
    parser.add_argument("--slime-python", required=True, help="The interpreter of an environment that can import it.")
    parser.add_argument("--only", nargs="+", choices=("steps", *WORKLOADS), default=("steps", *WORKLOADS))
    parser.add_argument("--output", type=Path, default=RESULTS / "host-centering-cpu.json")
    args = parser.parse_args()
    results = Results(args.output)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # As in a server.
    host.start_world()

    def report(name: str, figures: dict[str, float]) -> None:
        results.add(name, rounded := {key: round(value, 2) for key, value in figures.items()})
        missed = [key for key, value in figures.items() if value > TARGETS.get(key, value)]
        print(f"{name}: {rounded}" + f" MISSES the target for {', '.join(missed)}" * bool(missed), flush=True)

    if "steps" in args.only:
        report("steps", runner_ratios())
    with contextlib.ExitStack() as stack:
        server = _start_server(stack) if WORKLOADS.keys() & args.only else None
        if server and "long" in args.only:
            report("long", measure(server, None, args, *WORKLOADS["long"]))
        if server and "batch" in args.only:
            with (plain := _start_server(stack)).running(PLAIN, 256, 100):
                report("batch", measure(server, plain, args, *WORKLOADS["batch"]))


if __name__ == "__main__":
    try:
        main()
    except Exception:
        traceback.print_exc()
        os._exit(1)  # The step loops never end.
    os._exit(0)
