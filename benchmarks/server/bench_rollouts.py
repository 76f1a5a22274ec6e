"""Throughput on RL workloads over HTTP: our server and SGLang, one after the other, with the same weights and requests.

    python -m benchmarks.server.bench_rollouts --model qwen3-4b --sglang "SGLANG_ENV/bin/python -m sglang.launch_server"
    python -m benchmarks.server.bench_rollouts --quick      # a tiny model on a CPU, also with --sglang

Both servers get the same --mem-fraction-static and are warmed up. Ours is the one that slime and Miles start. SGLang is
tuned as a script would tune it: it gets CUDA graphs for the largest batch, and runs once with each of --policies, of which
the better counts for each workload. For an FP8 model, run compile_deep_gemm.py first.

With Gated DeltaNet layers, SGLang also runs with its ReplaySSM kernels, under the first policy, and the best of all runs
counts. Their plain decoding excludes the cache strategy `extra_buffer`, so `replayssm` gives up the prefix cache, and
`replayssm_cached` the overlap scheduler. If SGLang cannot start with one of these --variants, its run holds the error.

The weights are random, so our drafts are useless, and `ratio` is their worst case. Each of --also runs our server once more:

| Name | Server | Figure |
| --- | --- | --- |
| `plain` | With --no-rollout-drafts | `plain_ratio`, over SGLang |
| `drafts` | With drafts at the SIMULATED acceptance of real responses, on long answers | `drafts_ratio`, over SGLang |
| `fp8_cache` | With an FP8 KV cache | `fp8_cache_ratio`, over our first run |

The models named `...-rank-of-N` are what one rank computes at TP N, on one GPU and WITHOUT COMMUNICATION. With those named
`...-mtp`, both servers make two drafts with the MTP head, at a SIMULATED acceptance of two tokens per step.

The last line is one JSON object. The run also updates the model's entries in --output after each workload of ours, so that
an interruption keeps the figures so far. Ratios are of generated tokens per second, and `logprob_diff` is the mean absolute
difference between a server's logprobs and those of a Megatron training forward in the same dtype.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import json
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median_low
from typing import Any

from benchmarks import RESULTS
from benchmarks.drafts.simulated_acceptance import chances_for_two_tokens, real_chances
from benchmarks.quick import QUICK_FLAGS
from benchmarks.result_file import commit, machine, write_json
from benchmarks.server.rollout_workloads import WARMUPS, WORKLOADS, Answer, Workload, measure
from megatron_rollout.serve.speculation_flags import BY_DEFAULT
from trainer_hooks.compare.client import Client
from trainer_hooks.compare.servers import Process, ServerError, free_ports

Figures = dict[str, Any]
_RESULTS = RESULTS / "rollouts-h200.json"
_START_S, _WORKLOAD_S = 600.0, 300.0
#: These are compared with our own `short`, so SGLang does not run them.
_CLIFFS = ("top_p", "stop")
#: The simulated acceptance is that of long answers.
_LONG_ANSWERS = ("math", "medium", "few")
_POLICIES = ("fcfs", "lpm")
_MTP = "--speculative-algorithm EAGLE --speculative-num-steps 2 --speculative-eagle-topk 1 --speculative-num-draft-tokens 3"
_SERVER = "-m megatron_rollout.serve"
#: Answers per workload that are scored by the training forward.
_SCORED = 4
_SGLANG_ON_CPU = "--device cpu --attention-backend torch_native --disable-overlap-schedule --max-total-tokens 32768"


@dataclass(frozen=True)
class Plan:
    workloads: tuple[str, ...]
    memory: float = 0.4
    routing: bool = False
    sglang_flags: str = ""
    our_flags: str = ""
    #: Each workload runs so often, with new prompts, and the median counts.
    repeats: int = 1
    #: SGLang's shape, if it divides the model among its ranks in another way.
    sglang_shape: str | None = None
    #: By name, other flags that SGLang also tries in place of `sglang_flags`.
    sglang_variants: dict[str, str] = field(default_factory=dict)


PLANS = {
    "qwen3-4b": Plan(("short", "gsm", "few", "math", "medium", "document", "agent", "swe")),
    "qwen3-4b-fp8": Plan(("short", "gsm", "few")),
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
        # SGLang needs one state per request without the prefix cache, and three with `no_buffer`.
        sglang_variants={
            "replayssm": "--enable-linear-replayssm --disable-radix-cache --max-mamba-cache-size 512",
            "replayssm_cached": "--enable-linear-replayssm --mamba-radix-cache-strategy no_buffer "
            "--disable-overlap-schedule --max-mamba-cache-size 768",
        },
    ),
    "qwen3.5-4b-mtp": Plan(
        ("math", "few"),
        memory=0.6,
        sglang_flags="--mamba-radix-cache-strategy extra_buffer",
        sglang_variants={"replayssm": "--mamba-radix-cache-strategy extra_buffer --enable-linear-replayssm-spec"},
    ),
    # SGLang needs five states per request here too.
    "nemotron-3-nano": Plan(("short", "document"), memory=0.88, sglang_flags="--max-mamba-cache-size 1280"),
    "nemotron-3-super-rank-of-8": Plan(("short", "document"), memory=0.7, sglang_flags="--max-mamba-cache-size 1280"),
    "tiny-cpu": Plan(
        ("short", *_CLIFFS, "document", "agent"), sglang_flags=_SGLANG_ON_CPU, our_flags=QUICK_FLAGS, repeats=2
    ),
}


async def _wait_until_healthy(client: Client, server: Process) -> None:
    async with asyncio.timeout(_START_S):
        while not await client.answers("/health"):
            server.check()
            await asyncio.sleep(0.5)


@dataclass(frozen=True)
class Serving:
    """A server that is warmed up. `measure` takes a workload and its seed."""

    http: Client
    measure: Callable[[Workload, str], Awaitable[tuple[Figures, list[Answer]]]]
    start: Figures


@contextlib.asynccontextmanager
async def serving(label: str, command: str, model: Path, plan: Plan, scale: float) -> AsyncIterator[Serving]:
    """Start a server, warm it up, and kill it afterwards. SGLang's `label` begins with its name."""
    (port,) = free_ports(1)
    flags = ["--model-path", str(model), "--host", "127.0.0.1", "--port", str(port)]
    flags += ["--mem-fraction-static", str(plan.memory), *["--enable-return-routed-experts"] * plan.routing]
    if label.startswith("sglang"):
        batch = max(work.prompts * work.samples for work in (*WARMUPS, *map(WORKLOADS.__getitem__, plan.workloads)))
        flags += ["--cuda-graph-max-bs", str(batch), *plan.sglang_flags.split()]
    else:
        flags += plan.our_flags.split()
    flags += [BY_DEFAULT] * (label in ("ours", "fp8_cache"))
    vocab = json.loads((model / "config.json").read_text())["vocab_size"]
    start = time.monotonic()
    server = Process(label, [*shlex.split(command), *flags], verbose=True)
    try:
        async with Client(f"http://127.0.0.1:{port}", routed_experts=plan.routing) as http:

            def run(work: Workload, seed: str) -> Awaitable[tuple[Figures, list[Answer]]]:
                return measure(http, work, seed=seed, vocab=vocab, scale=scale, limit_s=_WORKLOAD_S)

            await _wait_until_healthy(http, server)
            figures: Figures = {"start_s": round(time.monotonic() - start)}
            figures["warmup_s"] = [(await run(work, str(work)))[0]["seconds"] for work in WARMUPS]
            print(label, figures, flush=True)
            yield Serving(http, run, figures)
    finally:
        server.kill()


async def run_server(
    label: str, command: str, model: Path, plan: Plan, scale: float, measured: Callable[[Figures], None] | None = None
) -> tuple[Figures, list[Answer]]:
    """Run the plan's workloads on a new server. Return the figures and some of the answers.

    `measured` gets the figures so far after each workload.
    """
    kept = []
    async with serving(label, command, model, plan, scale) as server:
        figures = dict(server.start)
        for name in plan.workloads:
            runs = [await server.measure(WORKLOADS[name], f"{name}{i}") for i in range(plan.repeats)]
            speeds = [run["tokens_per_s"] for run, _ in runs]
            figures[name] = runs[speeds.index(median_low(speeds))][0] | {"repeats": speeds}
            kept += runs[0][1][:_SCORED] * (name not in _CLIFFS)
            print(label, name, figures[name], flush=True)
            if measured:
                measured(figures)
    return figures, kept


def logprob_differences(model: Path, answers: dict[str, list[Answer]]) -> dict[str, float]:
    """Return each server's mean absolute logprob difference from the model's plain forward, which training runs."""
    import torch

    from megatron_rollout.runtime import device

    device.setup_process()
    from megatron_rollout.config.engine import EngineConfig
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


def speed_ratios(ours: Figures, *others: Figures) -> dict[str, float]:
    """Divide our tokens per second by those of the fastest of the `others`, for each workload that one of them has run."""
    ratios = {}
    for name in filter(WORKLOADS.__contains__, ours):
        if speeds := [theirs[name]["tokens_per_s"] for theirs in others if name in theirs]:
            ratios[name] = round(ours[name]["tokens_per_s"] / max(speeds), 3)
    return ratios


def _only(plan: Plan, workloads: Iterable[str]) -> Plan:
    return replace(plan, workloads=tuple(name for name in plan.workloads if name in workloads))


def _simulated(command: str, chances: list[float]) -> str:
    """Return the command of our server with a simulated acceptance."""
    if _SERVER not in command:
        raise SystemExit(f"--ours {command}: a simulated acceptance needs a command with `{_SERVER}`")
    return command.replace(_SERVER, f"-m benchmarks.drafts.simulated_acceptance {','.join(map(str, chances))}")


def _sglang_servers(args: argparse.Namespace, name: str, plan: Plan) -> dict[str, tuple[str, Plan]]:
    """Return the command and the plan of each run of SGLang."""
    command = f"env SGLANG_SIMULATE_ACC_LEN=2 {args.sglang} {_MTP}" if name.endswith("-mtp") else args.sglang
    plan = _only(plan, WORKLOADS.keys() - _CLIFFS)
    servers = {f"sglang_{policy}": (f"{command} --schedule-policy {policy}", plan) for policy in args.policies}
    for variant, flags in plan.sglang_variants.items():
        if variant in args.variants:
            with_policy = f"{command} --schedule-policy {args.policies[0]}"
            servers[f"sglang_{variant}"] = with_policy, replace(plan, sglang_flags=flags)
    return servers


def _our_servers(args: argparse.Namespace, name: str, plan: Plan) -> dict[str, tuple[str, Plan]]:
    """Return the command and the plan of each run of our server."""
    if name.endswith("-mtp"):  # The default would add this noise too.
        command = f"{_simulated(args.ours, chances_for_two_tokens(2))} {_MTP} --rollout-sampling-noise gumbel"
        return {"ours": (command, plan)}
    servers = {"ours": (args.ours, plan)}
    if "drafts" in args.also:
        servers["drafts"] = f"{_simulated(args.ours, real_chances())} --rollout-drafts", _only(plan, _LONG_ANSWERS)
    others = {"plain": (args.ours, plan), "fp8_cache": (f"{args.ours} --kv-cache-dtype fp8_e4m3", plan)}
    return servers | {label: others[label] for label in args.also if label in others}


def store(path: Path, name: str, result: Figures) -> None:
    """Replace the entries of the model `name` in the result file, and keep those of other models."""
    kept = json.loads(path.read_text()) if path.exists() else {}
    write_json(path, kept | {key: kept.get(key, {}) | {name: value} for key, value in result.items()})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=PLANS, default="qwen3-4b")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, help="default: those of the model")
    parser.add_argument("--ours", default=f"{sys.executable} {_SERVER}", help="our server's command, or '' for none")
    parser.add_argument("--sglang", help="the command of the server to compare with")
    parser.add_argument(
        "--policies", nargs="+", choices=_POLICIES, default=_POLICIES, help="SGLang's --schedule-policy"
    )
    variants = sorted({variant for plan in PLANS.values() for variant in plan.sglang_variants})
    parser.add_argument("--variants", nargs="*", choices=variants, default=variants, help="SGLang's further runs")
    parser.add_argument("--also", nargs="+", choices=("plain", "drafts", "fp8_cache"), default=[])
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
        if output and args.ours and (args.sglang or args.also):
            store(output, name, result)

    def report(label: str, figures: Figures) -> None:
        runs[label] = figures
        baseline = "ours" if label == "fp8_cache" else "sglang"
        key = "ratio" if label == "ours" else f"{label}_ratio"
        result[key] = speed_ratios(figures, *(run for other, run in runs.items() if other.startswith(baseline)))
        print(json.dumps({key: result[key]}), flush=True)
        save()

    with tempfile.TemporaryDirectory(prefix="bench-rollouts-") as temporary:
        directory = args.weights_dir or Path(temporary)
        model = _checkpoint(name, directory)
        for label, (command, its_plan) in _sglang_servers(args, name, plan).items() if args.sglang else ():
            theirs = _checkpoint(plan.sglang_shape or name, directory)
            try:
                runs[label], some = asyncio.run(run_server(label, command, theirs, its_plan, scale))
            except ServerError as error:
                if label.removeprefix("sglang_") not in plan.sglang_variants:
                    raise
                runs[label] = {"error": str(error)}  # Not every release of SGLang has these flags.
                print(label, runs[label], flush=True)
                continue
            if theirs == model:
                answers.setdefault("sglang", some)
        for label, (command, its_plan) in _our_servers(args, name, plan).items() if args.ours else ():
            _, some = asyncio.run(run_server(label, command, model, its_plan, scale, functools.partial(report, label)))
            if "simulated_acceptance" not in command:
                answers[label] = some
        result["machine"] = machine()  # This takes GPU memory, so it waits until the servers have ended.
        save()
        if not args.skip_logprobs:
            result["logprob_diff"] = logprob_differences(model, answers)
            save()
    print(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
