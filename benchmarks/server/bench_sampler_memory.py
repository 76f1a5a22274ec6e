"""The sampler's peak memory for each option, and the rows that it sorts for one penalized request.

    python -m benchmarks.server.bench_sampler_memory [--output FILE]
    SIMULATED_CUDA_DRY=1 tests/simulated_gpu/run python -m benchmarks.server.bench_sampler_memory    # without a GPU

All 1,024 requests have top-p and the option. The batch grows over three steps, and each step's results are read only after
the next is launched, as in the engine. `peak_gib` is the largest peak beyond the logits and the table of penalty counts.
`total_gib` includes those, and has to stay below the server's `estimate_gib`. The simulated GPU counts tensors, but not
the buffers inside torch's sort, and its nuclei are empty. The last line is JSON.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.result_file import commit, machine
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.sampler import sampler as module
from megatron_rollout.engine.sampler.memory import sampling_bytes
from megatron_rollout.runtime import device
from megatron_rollout.types import SamplingParams

ROWS = 1024
VOCAB = 248_320
OPTIONS: dict[str, dict[str, Any]] = {
    "none": {},
    "top_logprobs": {"top_logprobs": 20},
    "grammar": {"regex": "a"},
    "min_p": {"min_p": 0.05},
    "logit_bias": {"logit_bias": {5: -100}},
    "nucleus": {"return_nucleus": True},
    "nucleus_distribution": {"return_nucleus_distribution": True},
    "penalty": {"presence_penalty": 1.5},
    "min_new_tokens": {"min_new_tokens": 100},
}
OPTIONS["grammar_and_distribution"] = OPTIONS["grammar"] | OPTIONS["nucleus_distribution"]
OPTIONS["all"] = {key: value for one in OPTIONS.values() for key, value in one.items() if key != "min_new_tokens"}


def sampler_for(options: list[dict[str, Any]], vocab: int) -> module.RequestSampler:
    sampler = module.RequestSampler(vocab, device.device())
    for slot, own in enumerate(options):
        params = SamplingParams(top_p=0.95, **own)
        sampler.register(slot, params, seed=slot, drawn=0)
        sampler.penalties.register(slot, params, [], [0])
    return sampler


def peak_bytes(options: dict[str, Any], rows: int = ROWS, vocab: int = VOCAB) -> tuple[int, int]:
    """Return the peak with the logits and the penalty counts, and without them."""
    before = torch.cuda.memory_allocated()
    logits = torch.empty(rows, vocab, dtype=torch.bfloat16, device="cuda").normal_()
    torch.cuda.reset_peak_memory_stats()
    sampler = sampler_for([options] * rows, vocab)
    previous = None
    for count in (rows // 2, rows - 1, rows):
        masks = logits.new_full((count, vocab // 8), 255, dtype=torch.uint8) if "regex" in options else None
        draws = sampler.sample(logits[:count], list(range(count)), masks=masks)[1]
        del masks
        device.synchronize()
        if previous and previous.kept:
            assert previous.nuclei
        previous = draws
    total = torch.cuda.max_memory_allocated() - before
    return total, total - logits.nbytes - sampler.penalties._counts.nbytes


def sorted_rows(options: dict[str, Any], rows: int = ROWS, vocab: int = VOCAB) -> int:
    """Return how many rows a step sorts if one of its requests has `options`."""
    sampler = sampler_for([options] + [{}] * (rows - 1), vocab)
    with patch.object(module, "apply_top_k_top_p", wraps=module.apply_top_k_top_p) as sort:
        sampler.sample(torch.zeros(rows, vocab, dtype=torch.bfloat16, device="cuda"), list(range(rows)))
    return sum(len(call.args[0]) for call in sort.call_args_list)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    if not device.on_gpu():
        parser.error("this needs a GPU; --help shows how to use the simulated one")
    peaks = {name: [round(size / 2**30, 2) for size in peak_bytes(options)] for name, options in OPTIONS.items()}
    sorts = {name: sorted_rows(OPTIONS[name]) for name in ("none", "penalty", "min_new_tokens", "logit_bias")}
    found = {
        "sorted_rows": max(sorts.values()),
        "peak_gib": max(own for _, own in peaks.values()),
        "total_gib": max(total for total, _ in peaks.values()),
        "estimate_gib": round(sampling_bytes(VOCAB, EngineConfig(max_requests=ROWS)) / 2**30, 2),
        "requests": ROWS,
        "vocabulary": VOCAB,
        "sorted_rows_by_option": sorts,
        "peak_gib_by_option": {name: own for name, (_, own) in peaks.items()},
        "machine": machine(),
        "commit": commit(),
    }
    if args.output:
        args.output.write_text(json.dumps(found, indent=1) + "\n")
    print(json.dumps(found))


if __name__ == "__main__":
    main()
