"""Throughput on RL workloads over HTTP: our server and SGLang, one after the other, with the same weights and requests.

    python -m benchmarks.server.bench_rollouts --model qwen3-4b --sglang "SGLANG_ENV/bin/python -m sglang.launch_server"
    python -m benchmarks.server.bench_rollouts --quick      # a tiny model on a CPU, also with --sglang

Both servers get the same --mem-fraction-static and, except for `sglang_flags` in PLANS, otherwise their defaults. Both
are warmed up, and the weights are random. For an FP8 model, run compile_deep_gemm.py first.

The models named `...-rank-of-N` are what one rank computes at TP N, on one GPU and WITHOUT COMMUNICATION.

The last line is one JSON object. A run with both servers also updates the model's entries in --output, after each
workload of ours, so that an interruption keeps the figures so far. `ratio` is ours / SGLang in generated tokens per
second, and `logprob_diff` is the mean absolute difference between a server's logprobs and those of a Megatron training
forward in the same dtype.

--fp8-cache runs our server once more with an FP8 KV cache. The entries are then named MODEL-fp8-cache, and
`fp8_cache_ratio` is that run / our first one.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median_low
from typing import Any

from benchmarks import RESULTS
from benchmarks.result_file import commit, machine, write_json
from benchmarks.server.rollout_workloads import WARMUPS, WORKLOADS, Answer, measure
from trainer_hooks.compare.client import Client
from trainer_hooks.compare.servers import Process, free_ports

Figures = dict[str, Any]
_RESULTS = RESULTS / "rollouts-h200.json"
_START_S, _WORKLOAD_S = 600.0, 300.0
#: These are compared with our own `short`, so SGLang does not run them.
_CLIFFS = ("top_p", "stop")
#: Answers per workload that are scored by the training forward.
_SCORED = 4
_SGLANG_ON_CPU = "--device cpu --attention-backend torch_native --disable-overlap-schedule --max-total-tokens 32768"


@dataclass(frozen=True)
class Plan:
    workloads: tuple[str, ...]
    memory: float = 0.4
    routing: bool = False
    sglang_flags: str = ""
    #: Each workload runs so often, with new prompts, and the median counts.
    repeats: int = 1
    #: SGLang's shape, if it divides the model among its ranks in another way.
    sglang_shape: str | None = None


PLANS = {
    "qwen3-4b": Plan(("short", *_CLIFFS, "tail3", "document", "agent", "math", "overflow")),
    "qwen3-4b-fp8": Plan(("short",), repeats=3),
    "30b-a3b": Plan(("medium",), memory=0.7, routing=True),
    "qwen3-4b-rank-of-2": Plan(("short", "math")),
    "30b-a3b-rank-of-8": Plan(("short", "math"), sglang_shape="30b-a3b-sliced-rank-of-8"),
    "gpt-oss-20b": Plan(("short", "math"), memory=0.8),
    "gemma-4-26b-a4b": Plan(("short", "math"), memory=0.8),
    "moonlight": Plan(("short", "medium")),
    # SGLang picks this strategy by itself only for the multimodal architecture. It then needs five recurrent states per
    # request, and its default share of the memory would not hold those of 256 requests.
    "qwen3.5-4b": Plan(
        ("short", "document"),
        memory=0.6,
        sglang_flags="--mamba-radix-cache-strategy extra_buffer --max-mamba-cache-size 1280",
        repeats=3,
    ),
    # SGLang needs five states per request here too.
    "nemotron-3-nano": Plan(("short", "document"), memory=0.88, sglang_flags="--max-mamba-cache-size 1280"),
    "nemotron-3-super-rank-of-8": Plan(("short", "document"), memory=0.7, sglang_flags="--max-mamba-cache-size 1280"),
    "tiny-cpu": Plan(("short", *_CLIFFS, "document", "agent"), sglang_flags=_SGLANG_ON_CPU, repeats=2),
}


async def _wait_until_healthy(client: Client, server: Process) -> None:
    async with asyncio.timeout(_START_S):
        while not await client.answers("/health"):
            server.check()
            await asyncio.sleep(0.5)


async def run_server(
    label: str, command: str, model: Path, plan: Plan, scale: float, measured: Callable[[Figures], None] | None = None
) -> tuple[Figures, list[Answer]]:
    """Start a server, run the plan's workloads, and kill it. Return the figures and some of the answers.

    `measured` gets the figures so far after each workload.
    """
    (port,) = free_ports(1)
    flags = ["--model-path", str(model), "--host", "127.0.0.1", "--port", str(port)]
    flags += ["--mem-fraction-static", str(plan.memory), *["--enable-return-routed-experts"] * plan.routing]
    flags += plan.sglang_flags.split() if label == "sglang" else []
    vocab = json.loads((model / "config.json").read_text())["vocab_size"]
    options: dict[str, Any] = dict(vocab=vocab, scale=scale, limit_s=_WORKLOAD_S)
    start, kept = time.monotonic(), []
    server = Process(label, [*shlex.split(command), *flags], verbose=True)
    try:
        async with Client(f"http://127.0.0.1:{port}", routed_experts=plan.routing) as http:
            await _wait_until_healthy(http, server)
            figures: Figures = {"start_s": round(time.monotonic() - start), "warmup_s": []}
            for work in WARMUPS:
                figures["warmup_s"].append((await measure(http, work, seed=str(work), **options))[0]["seconds"])
            print(label, figures, flush=True)
            for name in plan.workloads:
                if label != "sglang" or name not in _CLIFFS:
                    work = WORKLOADS[name]
                    runs = [await measure(http, work, seed=f"{name}{i}", **options) for i in range(plan.repeats)]
                    speeds = [run["tokens_per_s"] for run, _ in runs]
                    figures[name] = runs[speeds.index(median_low(speeds))][0] | {"repeats": speeds}
                    kept += runs[0][1][:_SCORED] * (name not in _CLIFFS)
                    print(label, name, figures[name], flush=True)
                    if measured:
                        measured(figures)
    finally:
        server.kill()
    return figures, kept


def logprob_differences(model: Path, answers: dict[str, list[Answer]]) -> dict[str, float]:
    """Return each server's mean absolute logprob difference from the model's plain forward, which training runs."""
    import torch

    from megatron_rollout import device

    device.setup_process()
    from megatron_rollout.config import EngineConfig
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.model.weights import load_hf
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import RolloutSpec

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    config = EngineConfig.for_device(device.device().type, max_requests=1, fp8_weights="dequantize")
    rank = RolloutRank(RolloutSpec(str(model), config, load_weights=False))  # Without weights, no engine is built.
    load_hf(rank.model, rank.weight_map, str(model))

    @torch.no_grad()
    def difference(prompt: list[int], answer: list[int], logprobs: list[float]) -> torch.Tensor:
        ids = torch.tensor([prompt + answer], device=device.device())
        logits = rank.model(ids, None, None)[0, len(prompt) - 1 : -1].float()
        return (
            logits.log_softmax(-1).gather(1, ids[0, len(prompt) :, None])[:, 0].cpu() - torch.tensor(logprobs)
        ).abs()

    return {label: torch.cat([difference(*one) for one in some]).mean().item() for label, some in answers.items()}


def _checkpoint(shape: str, directory: Path) -> Path:
    """Write the weights unless they exist. A subprocess does it, whose exit frees the GPU memory."""
    if not (directory / shape / "model.safetensors.index.json").exists():
        subprocess.run([sys.executable, "-m", "benchmarks.shapes", shape, directory], check=True)
    return directory / shape


def speed_ratios(ours: Figures, theirs: Figures) -> dict[str, float]:
    """Divide the tokens per second of the workloads that both have run."""
    shared = [name for name in ours if name in WORKLOADS and name in theirs]
    return {name: round(ours[name]["tokens_per_s"] / theirs[name]["tokens_per_s"], 3) for name in shared}


def store(path: Path, name: str, result: Figures) -> None:
    """Replace the entries of the model `name` in the result file, and keep those of other models."""
    kept = json.loads(path.read_text()) if path.exists() else {}
    write_json(path, kept | {key: kept.get(key, {}) | {name: value} for key, value in result.items()})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=PLANS, default="qwen3-4b")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, help="default: those of the model")
    parser.add_argument("--ours", default=f"{sys.executable} -m megatron_rollout.serve", help="our server's command")
    parser.add_argument("--sglang", help="the command of the server to compare with")
    parser.add_argument("--fp8-cache", action="store_true", help="also run our server with an FP8 KV cache")
    parser.add_argument("--weights-dir", type=Path, help="keep and reuse the weights here, for example in /dev/shm")
    parser.add_argument("--skip-logprobs", action="store_true", help="do not compare with the training forward")
    parser.add_argument("--output", type=Path, help=f"default: results/{_RESULTS.name}, or none with --quick")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    name, scale = ("tiny-cpu", 0.02) if args.quick else (args.model, 1.0)
    plan = replace(PLANS[name], workloads=tuple(args.workloads or PLANS[name].workloads))
    output = args.output or (None if args.quick else _RESULTS)
    runs: dict[str, Figures] = {}
    answers = {}
    result: Figures = {"ratio": {}, "logprob_diff": {}, "runs": runs, "commit": commit()}
    if "-rank-of-" in name:
        result["method"] = "one rank's shapes, without communication"

    def save() -> None:
        if output and (args.sglang or args.fp8_cache):
            store(output, name + "-fp8-cache" * args.fp8_cache, result)

    def report(ours: Figures) -> None:
        runs["ours"] = ours
        result["ratio"] = speed_ratios(ours, runs.get("sglang", {}))
        print(json.dumps({"ratio": result["ratio"]}), flush=True)
        save()

    with tempfile.TemporaryDirectory(prefix="bench-rollouts-") as temporary:
        directory = args.weights_dir or Path(temporary)
        model = _checkpoint(name, directory)
        if args.sglang:
            theirs = _checkpoint(plan.sglang_shape or name, directory)
            runs["sglang"], some = asyncio.run(run_server("sglang", args.sglang, theirs, plan, scale))
            if theirs == model:
                answers["sglang"] = some
        if args.ours:
            _, answers["ours"] = asyncio.run(run_server("ours", args.ours, model, plan, scale, report))
        if args.fp8_cache:
            command = f"{args.ours} --kv-cache-dtype fp8_e4m3"
            runs["fp8_cache"], answers["fp8_cache"] = asyncio.run(run_server("fp8_cache", command, model, plan, scale))
            result["fp8_cache_ratio"] = speed_ratios(runs["fp8_cache"], runs["ours"])
        result["machine"] = machine()  # This takes GPU memory, so it waits until the servers have ended.
        save()
        if not args.skip_logprobs:
            result["logprob_diff"] = logprob_differences(model, answers)
            save()
    print(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
