"""Throughput and distribution of real samples under a steady load: our server with and without drafts, and SGLang.

    python -m benchmarks.drafts.bench_real_text --sglang "SGLANG_ENV/bin/python -m sglang.launch_server"
    python -m benchmarks.drafts.bench_real_text --quick    # on a CPU, with a tiny random model unless --model is given

Draft tokens are accepted only on real text, and speed means something only with a real model's size. So --model is embedded
in a model with the sizes of --shape (`inflated_model.py`). It answers step-by-step questions of arithmetic and programming,
in groups of eight. Answers end by themselves, and a new request starts whenever one ends.

The first requests get random length limits, so that they do not end together. The window opens when twice as many requests
have ended as run at once. `tokens_per_s` counts the answers that end within it, and the load stays constant until it closes.
`halves` has that figure for each half of the window, which shows a drift or the noise.

| Server | Flags | Figure |
| --- | --- | --- |
| `ours` | Those of slime and Miles, with n-gram drafts | `ratio` over the best SGLang, and `drafts_gain` over `plain` |
| `plain` | No speculative decoding | `plain_ratio`, over the best SGLang |
| `sglang` | Its defaults, with CUDA graphs for 256 requests | |
| `sglang_tuned` | Also mixed chunks and the policy `lpm` | |
| `sglang_ngram` | Also NGRAM with four verified tokens | |

transformers then scores the samples with the small model in float32. `z` is the sum of logprob plus entropy, divided by its
standard deviation, which is standard normal for a right sampler. It notices a wrong temperature or a bias towards likely
tokens, but not every fault. The exit status is 1 if one of our z-scores exceeds 4.

A small model's answers are short, and may repeat themselves more or less than a large model's. The questions come from four
templates, which helps n-grams. Many weights are zero, which saves every server some power.

The last line is one JSON object. --output has it after each server, so that an interruption keeps the speeds so far.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import string
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import RESULTS
from benchmarks.drafts.inflated_model import Sizes, inflate, read_config, read_weights, write_model
from benchmarks.result_file import commit, machine, write_json
from benchmarks.server.bench_rollouts import PLANS, Figures, serving
from benchmarks.shapes import SHAPES
from megatron_rollout.model.hub import local_checkpoint
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
_RESULTS = RESULTS / "real-text-h200.json"
#: The further flags of each server. `serving` gives `ours` the default drafts.
_SERVERS = {
    "ours": "",
    "plain": "",
    "sglang": "",
    "sglang_tuned": "--enable-mixed-chunk --schedule-policy lpm",
    "sglang_ngram": "--speculative-algorithm NGRAM --speculative-num-draft-tokens 4 --max-running-requests 256",
}
_GROUP, _SCORED_AT_ONCE, _SCORED_SAMPLES = 8, 16, 512
_Z_LIMIT = 4.0
#: A load may take so many seconds beyond its window.
_SLACK_S = 300.0
_NAMES = ["Ana", "Ben", "Chloe", "Dev", "Emma", "Farid", "Gus", "Hana"]
_THINGS = ["apples", "books", "coins", "stamps", "eggs", "pens", "tickets", "shells"]
_TASKS = [
    "merges two sorted lists", "counts the words in a file", "finds the longest palindrome in a string", "parses a date",
    "checks a sudoku", "computes the edit distance", "flattens nested lists", "converts Roman numerals",
    "sorts by merge sort",
]  # fmt: skip


class Load(NamedTuple):
    requests: int
    temperature: float

    @classmethod
    def parse(cls, text: str) -> Load:
        requests, temperature = text.split("@")
        load = cls(int(requests), float(temperature))
        if min(load) <= 0:
            raise ValueError(text)
        return load

    def __str__(self) -> str:
        return f"{self.requests} at {self.temperature}"


@dataclass
class Sample:
    """A finished request. `steps` counts its forward passes, and `ended_at` is in seconds since the window opened."""

    prompt: list[int]
    tokens: list[int]
    logprobs: list[float]
    steps: int
    ended_at: float


def question(rng: random.Random) -> str:
    (first, second), things, n = rng.sample(_NAMES, 2), rng.choice(_THINGS), rng.choices(range(3, 91), k=6)
    texts = [
        f"{first} has {n[0]} {things}. {second} has {n[1]} more than {first}, and gives away {n[2]}. "
        f"Each costs {n[3]} cents. What are all worth?",
        f"Solve the system {n[0]}x + {n[1]}y = {n[2]} and {n[3]}x - {n[4]}y = {n[5]}.",
        f"A train goes {n[0]} km at {n[1]} km/h and then {n[2]} km at {n[3]} km/h. What is its average speed?",
        f"Write a Python function that {rng.choice(_TASKS)}, with {rng.randint(2, 6)} tests.",
    ]
    return f"{rng.choice(texts)} Think step by step, and explain each step."


def _prompts(tokenizer: Any, seed: str) -> Iterator[list[int]]:
    rng = random.Random(seed)
    while True:
        chat = [{"role": "user", "content": question(rng)}]
        text = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        yield from itertools.repeat(tokenizer.encode(text, add_special_tokens=False), _GROUP)


async def hold_load(
    generate: Callable[[np.ndarray, dict[str, Any]], Awaitable[dict[str, Any]]],
    prompts: Iterator[list[int]],
    load: Load,
    *,
    seconds: float,
    longest: int,
    clock: Callable[[], float] = time.monotonic,
) -> list[Sample]:
    """Keep the load until the window closes, and return all samples in the order in which they started.

    None is aborted, because samples that are chosen by their length would fail the test of the distribution.
    """
    samples: dict[int, Sample] = {}
    numbers, rng = itertools.count(), random.Random(0)
    opened_at = float("inf")

    async def client(limit: int) -> None:
        nonlocal opened_at
        while clock() < opened_at + seconds:
            number, prompt = next(numbers), next(prompts)
            meta = await generate(np.array(prompt), {"temperature": load.temperature, "max_new_tokens": limit})
            logprobs, tokens, *_ = map(list, zip(*meta["output_token_logprobs"], strict=True))
            # The prefill gives the first token, and SGLang's count of verifying steps leaves it out.
            steps = 1 + (meta.get("spec_verify_ct") or len(tokens) - 1)
            samples[number], limit = Sample(prompt, tokens, logprobs, steps, clock()), longest
            if len(samples) == 2 * load.requests:
                opened_at = samples[number].ended_at

    async with asyncio.timeout(seconds + _SLACK_S):
        await asyncio.gather(*(client(rng.randint(1, longest)) for _ in range(load.requests)))
    for sample in samples.values():
        sample.ended_at -= opened_at
    return [samples[number] for number in sorted(samples)]


def window_figures(samples: Sequence[Sample], seconds: float) -> Figures:
    """Return the figures of the samples that ended within the window."""
    counted = [sample for sample in samples if 0 < sample.ended_at <= seconds]
    if not counted:
        raise SystemExit(f"--seconds {seconds:g}: no answer has ended within the window; make it longer")
    tokens = sum(len(sample.tokens) for sample in counted)
    early = sum(len(sample.tokens) for sample in counted if sample.ended_at <= seconds / 2)
    return {
        "tokens_per_s": round(tokens / seconds, 1),
        "halves": [round(2 * count / seconds, 1) for count in (early, tokens - early)],
        "tokens_per_step": round(tokens / sum(sample.steps for sample in counted), 3),
        "samples": len(counted),
        "mean_length": round(tokens / len(counted)),
        "distinct": len({tuple(sample.tokens) for sample in counted}),
    }


@torch.no_grad()
def distribution_figures(reference: Any, samples: Sequence[Sample], temperature: float) -> Figures:
    """Return the z-score of the samples under a transformers model, and the mean error of their logprobs."""
    excess = variance = error = 0.0
    for batch in itertools.batched(samples, _SCORED_AT_ONCE):
        rows = [torch.tensor(sample.prompt + sample.tokens) for sample in batch]
        ids = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True).to(reference.device)
        for sample, row, logits in zip(batch, ids, reference(ids).logits, strict=True):
            start, end = len(sample.prompt), len(sample.prompt) + len(sample.tokens)
            table = (logits[start - 1 : end - 1].float() / temperature).log_softmax(-1)
            logprobs = table.gather(1, row[start:end, None])[:, 0]
            expected = (table.exp() * table).sum(-1)
            excess += (logprobs - expected).sum().item()
            variance += (table.exp() * (table - expected[:, None]) ** 2).sum().item()
            error += (logprobs.cpu() - torch.tensor(sample.logprobs)).abs().sum().item()
    count = sum(len(sample.tokens) for sample in samples)
    return {"z": round(excess / variance**0.5, 2), "scored": count, "logprob_diff": round(error / count, 6)}


def ratios(runs: dict[str, dict[str, Figures]]) -> Figures:
    """Return the ratios of tokens per second, by load, that the servers so far allow."""

    def divide(server: str, baseline: str) -> dict[str, float]:
        others = [run for name, run in runs.items() if name.startswith(baseline)]
        return {
            load: round(figures["tokens_per_s"] / max(run[load]["tokens_per_s"] for run in others), 3)
            for load, figures in runs.get(server, {}).items()
            if others
        }

    pairs = {"ratio": ("ours", "sglang"), "plain_ratio": ("plain", "sglang"), "drafts_gain": ("ours", "plain")}
    return {key: divide(*pair) for key, pair in pairs.items()}


async def _run_server(name: str, model: Path, args: argparse.Namespace) -> dict[Load, list[Sample]]:
    command = args.sglang if name.startswith("sglang") else f"{sys.executable} -m megatron_rollout.serve"
    plan = replace(PLANS["tiny-cpu" if args.quick else "qwen3-4b"], workloads=("short",))
    scale, longest = (0.01, 12) if args.quick else (1.0, 768)
    tokenizer, samples = AutoTokenizer.from_pretrained(model), {}
    async with serving(name, f"{command} {_SERVERS[name]}", model, plan, scale) as server:
        for load in args.loads:
            prompts = _prompts(tokenizer, str(load))
            samples[load] = await hold_load(server.http.generate, prompts, load, seconds=args.seconds, longest=longest)
    return samples


def _write_models(args: argparse.Namespace, directory: Path) -> tuple[Path, Path]:
    """Return the folders of the small model, which scores, and of the large one, which is served."""
    if args.model:
        source = Path(local_checkpoint(args.model))
    else:
        chat = "{{ messages[0].content }}"
        tiny = dict(kind="llama", characters=string.printable, max_positions=2048, chat_template=chat)
        source = make_checkpoint(directory / "tiny", **tiny)
    small = write_model(source, directory / "small", {k: v.bfloat16() for k, v in read_weights(source).items()})
    sizes = Sizes.of(read_config(small)).slightly_larger() if args.quick else Sizes.of(SHAPES[args.shape])
    return small, inflate(small, directory / "large", sizes)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", help=f"a small Llama model's Hub name or folder, which may be packed (default: {_MODEL})")
    add("--shape", choices=("qwen3-4b", "8b"), default="qwen3-4b")
    add("--sglang", help="the command of the server to compare with")
    add("--servers", nargs="+", choices=_SERVERS, help="default: ours, plain and, with --sglang, sglang")
    add("--loads", nargs="+", type=Load.parse, help="REQUESTS@TEMPERATURE (default: 32@1.0 256@1.0 32@0.6)")
    add("--seconds", type=float, help="the window's length (default: 15)")
    add("--output", type=Path, help=f"default: results/{_RESULTS.name}, or none with --quick")
    add("--quick", action="store_true")
    if parser.parse_args().quick:
        parser.set_defaults(loads=[Load(4, 1.0)], seconds=3.0)
    else:
        loads = [Load(32, 1.0), Load(256, 1.0), Load(32, 0.6)]
        parser.set_defaults(loads=loads, seconds=15.0, model=_MODEL, output=_RESULTS)
    args = parser.parse_args()
    args.servers = args.servers or ["ours", "plain", *["sglang"] * bool(args.sglang)]
    if not args.sglang and any(name.startswith("sglang") for name in args.servers):
        parser.error(f"--servers {' '.join(args.servers)}: SGLang's servers need its command; add --sglang")
    return args


def main() -> int:
    args = _parse()
    runs: dict[str, dict[str, Figures]] = {}
    samples: dict[str, dict[Load, list[Sample]]] = {}
    result: Figures = {"model": Path(args.model or "random").name, "shape": "" if args.quick else args.shape}
    result |= {"method": f"answers that ended in a window of {args.seconds:g} s", "commit": commit(), "runs": runs}

    def save() -> None:
        if args.output:
            write_json(args.output, ratios(runs) | result)

    with tempfile.TemporaryDirectory(prefix="bench-real-text-") as directory:
        try:
            small, large = _write_models(args, Path(directory))
        except (ValueError, OSError) as error:
            raise SystemExit(f"--model {args.model}: {error}") from None
        for name in args.servers:
            samples[name] = asyncio.run(_run_server(name, large, args))
            runs[name] = {str(load): window_figures(some, args.seconds) for load, some in samples[name].items()}
            print(name, runs[name], ratios(runs), flush=True)
            save()
        result["machine"] = machine()  # This and the reference take GPU memory, so they wait for the servers' end.
        reference = AutoModelForCausalLM.from_pretrained(small, dtype=torch.float32)
        reference.to("cuda" if torch.cuda.is_available() else "cpu")
        torch.backends.cuda.matmul.allow_tf32 = True
        for name, load in itertools.product(args.servers, args.loads):
            scored = samples[name][load][:_SCORED_SAMPLES]
            runs[name][str(load)] |= distribution_figures(reference, scored, load.temperature)
            save()
    z_scores = [figures["z"] for name in runs.keys() & {"ours", "plain"} for figures in runs[name].values()]
    result["largest_z"] = max(map(abs, z_scores), default=0.0)
    save()
    print(json.dumps(ratios(runs) | result))
    return int(not all(abs(z) <= _Z_LIMIT for z in z_scores))


if __name__ == "__main__":
    sys.exit(main())
