"""Show where the seconds of a short workload go on our server, from the first request to the last reply.

    python -m benchmarks.server.profile_timeline --model qwen3-4b [--workload short] [--output FILE]    # needs a GPU

The server is that of `bench_rollouts.py`. It runs the workload once to be timed, and once more while torch's profiler
records the GPU. The last line is JSON:

    seconds, profiled_seconds: The client's times for both runs.
    gpu_span_s: From the start of the first kernel to the end of the last. The rest is spent on requests and replies.
    gpu_busy_s: The part of that in which a kernel or a copy ran.
    long_gaps: The start and the length of the longest waits of the GPU, in milliseconds.
    kernels: The launches and milliseconds of each kernel, the slowest first.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from benchmarks.result_file import commit, write_json
from benchmarks.server.bench_rollouts import PLANS, _checkpoint, serving
from benchmarks.server.rollout_workloads import WORKLOADS

_ON_GPU = "kernel", "gpu_memcpy", "gpu_memset"


def summary(events: list[dict[str, Any]]) -> dict[str, Any]:
    """Summarize the events of a Chrome trace, whose times are in microseconds."""
    events = sorted((event for event in events if event.get("cat") in _ON_GPU), key=lambda event: event["ts"])
    if not events:
        raise RuntimeError("the trace has no kernels; this benchmark needs a GPU")
    launches: Counter[str] = Counter()
    times: Counter[str] = Counter()
    first = end = events[0]["ts"]
    gaps = []
    for event in events:
        launches[event["name"][:120]] += 1
        times[event["name"][:120]] += event["dur"]
        gaps.append((max(0, event["ts"] - end), end - first))
        end = max(end, event["ts"] + event["dur"])
    return {
        "gpu_span_s": round((end - first) / 1e6, 3),
        "gpu_busy_s": round((end - first - sum(length for length, _ in gaps)) / 1e6, 3),
        "long_gaps": [(round(at / 1e3, 1), round(length / 1e3, 1)) for length, at in sorted(gaps, reverse=True)[:12]],
        "kernels": {name: (launches[name], round(us / 1e3, 1)) for name, us in times.most_common(40)},
    }


async def timeline(name: str, workload: str, directory: Path) -> dict[str, Any]:
    command = f"{sys.executable} -m megatron_rollout.serve"
    # A server writes traces only below its working directory, which is ours.
    with tempfile.TemporaryDirectory(prefix="traces-", dir=Path.cwd()) as traces:
        async with serving("ours", command, _checkpoint(name, directory), PLANS[name], 1.0) as server:
            timed, _ = await server.measure(WORKLOADS[workload], "timed")
            await server.http.call("/start_profile", {"output_dir": traces, "activities": ["GPU"]})
            profiled, _ = await server.measure(WORKLOADS[workload], "profiled")
            await server.http.call("/stop_profile", {})
        (trace,) = Path(traces).glob("rollout-*.json")
        events = json.loads(trace.read_text())["traceEvents"]
    return {"seconds": timed["seconds"], "profiled_seconds": profiled["seconds"]} | summary(events)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=PLANS, default="qwen3-4b")
    parser.add_argument("--workload", choices=WORKLOADS, default="short")
    parser.add_argument("--output", type=Path)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="profile-timeline-") as directory:
        result = asyncio.run(timeline(args.model, args.workload, Path(directory))) | {"commit": commit()}
    if args.output:
        write_json(args.output, result)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
