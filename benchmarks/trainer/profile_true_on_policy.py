"""Profile decode steps with and without --true-on-policy, for 14, 64 and 256 requests that share no prompt.

    python -m benchmarks.trainer.profile_true_on_policy [--shape qwen3-4b] [--output FILE]    # needs a GPU
    python -m benchmarks.trainer.profile_true_on_policy --quick                               # tiny sizes, also on a CPU

For each step, --output has the median `step_ms` without a profiler, and each kernel's launches and microseconds per step.
The last line is JSON with the step times, and the `ratio` of the speed with --true-on-policy to that without it.
"""

from __future__ import annotations

import argparse
import json
from collections import defaultdict
from pathlib import Path
from typing import Any

from benchmarks.drafts.draft_cases import LOADS, decoding_engines
from benchmarks.drafts.profile_drafts import kernels, step_ms
from benchmarks.result_file import commit, machine, write_json
from benchmarks.trainer.bench_true_on_policy import require_kernels
from megatron_rollout.runtime import device

_ENGINES = [({"true_on_policy": True}, {"exact": 0}), ({}, {"plain": 0})]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shape", default="qwen3-4b", help="a name in shapes.py")
    parser.add_argument("--output", type=Path)
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    require_kernels(parser, quick=args.quick)
    if args.quick:
        cases = decoding_engines("tiny-cpu", {1: 4}, _ENGINES)
    else:
        cases = decoding_engines(args.shape, LOADS | {64: 1300}, _ENGINES, buffer_size_gb=48.0)
    times: dict[int, dict[str, float]] = defaultdict(dict)
    profiles: dict[int, dict[str, Any]] = defaultdict(dict)
    for name, requests, engine in cases:
        times[requests][name] = step_ms(engine, 1) if args.quick else step_ms(engine)
        profiles[requests][name] = kernels(engine) if device.on_gpu() else {}
        print(f"{name} with {requests} requests: {times[requests][name]} ms", flush=True)
    ratios = {requests: round(ms["plain"] / ms["exact"], 4) for requests, ms in times.items()}
    result = {"ratio": ratios, "step_ms": times, "commit": commit(), "machine": machine()}
    if args.output:
        write_json(args.output, result | {"kernels": profiles})
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
