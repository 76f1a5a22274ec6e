"""The cost of the sampler's options, each as the time of a step's sampling over that of plain requests.

    python -m benchmarks.server.bench_sampling [--quick] [--tokenizer DIRECTORY]

The logits are random, with Qwen3's vocabulary. A grammar, a bias or min-p applies to one request in eight. With
`--tokenizer`, it also times the compilation of a JSON schema and its masks, which the host computes during the forward
pass. The last line is JSON.

On one CPU core, Gumbel noise takes 11 times as long as plain sampling, and a grammar, a bias or min-p 1.2 to 1.4 times.
With `--tokenizer HuggingFaceTB/SmolLM2-135M-Instruct`, a small JSON schema compiles in 0.3 s.
"""

from __future__ import annotations

import argparse
import json
import math
import time
import timeit
from statistics import median

import torch

from megatron_rollout.runtime import device

_VOCAB = 151_936
_CASES = {
    "plain": {},
    "gumbel": {},
    "grammar": {"regex": "a"},
    "logit_bias": {"logit_bias": {5: -100}},
    "min_p": {"min_p": 0.05},
}
_ITEM = {"type": "object", "properties": {"name": {"type": "string"}, "count": {"type": "integer"}}}
_ANSWER = [{"name": f"the item with the number {i}", "count": 37 * i} for i in range(20)]


def step_ms(requests: int, repeats: int) -> dict[str, float]:
    """Time all cases in turn, so that a busy machine slows them alike."""
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    logits = torch.randn(requests, _VOCAB, device=device.device()).mul(4).bfloat16()
    masks = torch.randint(256, (requests // 8, _VOCAB // 8), dtype=torch.uint8, device=device.device())
    slots = list(range(requests))
    samplers = {name: RequestSampler(_VOCAB, device.device(), gumbel=name == "gumbel") for name in _CASES}
    for name, sampler in samplers.items():
        for slot in slots:
            sampler.register(slot, SamplingParams(**({} if slot % 8 else _CASES[name])), seed=slot, drawn=0)
    steps = 20 if device.on_gpu() else 1
    seconds: dict[str, list[float]] = {name: [] for name in _CASES}
    for _ in range(repeats + 1):
        for name, sampler in samplers.items():
            start = time.perf_counter()
            for _ in range(steps):
                sampler.sample(logits, slots, masks=masks if name == "grammar" else None)
            device.synchronize()
            seconds[name].append((time.perf_counter() - start) / steps)
    return {name: median(found[1:]) * 1e3 for name, found in seconds.items()}


def grammar_times(directory: str) -> dict[str, float]:
    """Follow a JSON answer token by token, on one thread."""
    from transformers import AutoTokenizer

    from megatron_rollout.engine.grammar.compiler import Grammars
    from megatron_rollout.types import SamplingParams

    tokenizer = AutoTokenizer.from_pretrained(directory)
    grammars = Grammars(tokenizer, len(tokenizer), [tokenizer.eos_token_id])
    marks = [time.perf_counter()]
    for schema in ({}, {"type": "array", "items": _ITEM}):
        matcher = grammars.check(SamplingParams(json_schema=json.dumps(schema))).deep_copy()
        marks.append(time.perf_counter())
    ids = tokenizer.encode(json.dumps(_ANSWER), add_special_tokens=False)
    start = time.perf_counter()
    for token in ids:
        matcher.compute_bitmask()
        assert matcher.consume_token(token), matcher.get_error()
    return {
        "first_grammar_s": round(marks[1] - marks[0], 2),
        "next_grammar_s": round(marks[2] - marks[1], 2),
        "mask_us": round((time.perf_counter() - start) / len(ids) * 1e6),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="use 8 requests and few repetitions")
    parser.add_argument("--tokenizer", help="a tokenizer's directory or Hub name")
    args = parser.parse_args()
    device.setup_process()
    requests = 8 if args.quick else 256 if device.on_gpu() else 32
    times = step_ms(requests, 3 if args.quick else 11)
    logprobs = torch.randn(256).tolist()
    found = {
        "requests": requests,
        "plain_ms": round(times["plain"], 3),
        **{name: round(times[name] / times["plain"], 2) for name in list(_CASES)[1:]},
        "finite_check_us": round(min(timeit.repeat(lambda: math.isfinite(sum(logprobs)), number=1000)) * 1e3, 1),
    }
    print(json.dumps(found | (grammar_times(args.tokenizer) if args.tokenizer else {})))


if __name__ == "__main__":
    main()
