"""Profile decode steps without drafts, with idle drafts, and with one and three drafts, for 14 and 256 requests.

    python -m benchmarks.drafts.profile_drafts [--shape qwen3-4b] [--output FILE]    # needs a GPU
    python -m benchmarks.drafts.profile_drafts --quick                               # tiny sizes, also on a CPU

For each step, --output has the median `step_ms` without a profiler, and each kernel's launches and microseconds per step.
The last line is JSON with the step times and their ratios.
"""

from __future__ import annotations

import argparse
import json
import time
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median
from typing import Any

from torch.profiler import ProfilerActivity, profile

from benchmarks.drafts.draft_cases import LOADS, decoding_engines
from benchmarks.quick import QUICK_SETTINGS, quick_shape
from benchmarks.result_file import commit, machine
from megatron_rollout.runtime import device

_TIMED_STEPS, _PROFILED_STEPS = 30, 10


def step_ms(engine: Any, steps: int = _TIMED_STEPS) -> float:
    times = []
    for _ in range(steps):
        start = time.perf_counter()
        engine.step()
        times.append(time.perf_counter() - start)
    return round(1e3 * median(times), 4)


def kernels(engine: Any) -> dict[str, tuple[float, float]]:
    """Return each kernel's launches and microseconds per step, the slowest first."""
    device.synchronize()
    with profile(activities=[ProfilerActivity.CUDA]) as recorded:
        for _ in range(_PROFILED_STEPS):
            engine.step()
        device.synchronize()
    launches: Counter[str] = Counter()
    times: Counter[str] = Counter()
    for event in recorded.events():
        if event.device_type.name == "CUDA":
            launches[event.name[:160]] += 1
            times[event.name[:160]] += event.device_time
    return {
        name: (launches[name] / _PROFILED_STEPS, round(us / _PROFILED_STEPS, 1)) for name, us in times.most_common()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shape", default="qwen3-4b", help="a name in shapes.py")
    parser.add_argument("--output", type=Path)
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    if args.quick:
        cases = decoding_engines(quick_shape(args.shape), {2: 16}, **QUICK_SETTINGS)
    else:
        cases = decoding_engines(args.shape, LOADS, buffer_size_gb=48.0)
    times: dict[int, dict[str, float]] = defaultdict(dict)
    profiles: dict[int, dict[str, Any]] = defaultdict(dict)
    for name, requests, engine in cases:
        times[requests][name] = step_ms(engine)
        profiles[requests][name] = kernels(engine) if device.on_gpu() else {}
        print(f"{name} with {requests} requests: {times[requests][name]} ms", flush=True)
    ratios = {n: {name: round(ms / own["plain"], 4) for name, ms in own.items()} for n, own in times.items()}
    result = {"ratio": ratios, "step_ms": times, "commit": commit(), "machine": machine()}
    if args.output:
        args.output.write_text(json.dumps(result | {"kernels": profiles}, indent=1) + "\n")
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
