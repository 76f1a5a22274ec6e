"""Count what n-gram drafts add to a decode step of Qwen3-4B. It needs no GPU.

    SIMULATED_CUDA_DRY=1 tests/simulated_gpu/run python -m benchmarks.drafts.bench_draft_cost [--before] [--output FILE]

On the simulated GPU, it runs plain steps, idle drafts, and one and three drafts, with 14 and 256 requests, Qwen3-4B's
vocabulary and one of its layers. For each it lists the launches inside and outside CUDA graphs, the bytes that they move,
the host's waits, and the host's time without that of the simulation. That time is noisy, and includes torch's detour into
the simulation; `bench_host.py --only drafts` measures it better. The counts do not predict the speed on a GPU, which
`profile_drafts.py` measures.

--before records the imported code as `before`, for which PYTHONPATH names another checkout.
"""

from __future__ import annotations

import argparse
import collections
import json
import os
import time
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import RESULTS
from benchmarks.drafts.draft_cases import LOADS, decoding_engines
from benchmarks.shapes import SHAPES


def count() -> dict[str, dict[str, Any]]:
    """Return the counts of one step, by the number of requests and the case."""
    from benchmarks.drafts.step_counts import Counter, instructions

    SHAPES["qwen3-4b"] |= dict(num_hidden_layers=1)
    counter = Counter()
    counts: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    for case, requests, engine in decoding_engines("qwen3-4b", LOADS, buffer_size_gb=2.0, num_cuda_graphs=8):
        steps = []
        for _ in range(15):
            counter.reset()
            start = time.thread_time()
            engine.step()
            steps.append(
                (counter.eager, counter.replayed, counter.waits, time.thread_time() - start - counter.simulating_s)
            )
        eager, replayed, waits, _ = min(steps, key=lambda step: len(step[0]))  # A few steps also add KV blocks.
        decoders = [graph for (kind, _), graph in engine.runner.graphs.items() if isinstance(kind, bool)]
        captured = [launch for graph in replayed if graph not in decoders for launch in graph.launches]
        around = [launch for launch in eager + captured if launch.name != "mm"]  # The logits count as the decoder's.
        (sampling,) = (instructions(launch.kernel) for launch in around if launch.name == "_reduce_chunks")
        counts[str(requests)][case] = found = {
            "launches": len(around),
            "in_graphs": len(captured),
            "graphs": len(replayed) - 1,
            "megabytes": round(sum(launch.bytes for launch in around) / 1e6, 1),
            "sampler_instructions": sampling,
            "waits": waits,
            "host_ms": round(1e3 * median(step[3] for step in steps), 2),
            "kernels": ", ".join(
                f"{n} {name}" for name, n in collections.Counter(x.name for x in around).most_common()
            ),
        }
        print(requests, case, found, flush=True)
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", action="store_true")
    parser.add_argument("--output", type=Path, default=RESULTS / "draft-cost.json")
    args = parser.parse_args()
    if not (os.environ.get("SIMULATED_CUDA") and os.environ.get("SIMULATED_CUDA_DRY") == "1"):
        parser.error("it needs the simulated GPU: put SIMULATED_CUDA_DRY=1 tests/simulated_gpu/run before the command")
    counts = count()
    kept = json.loads(args.output.read_text()) if args.output.exists() else {}
    result = kept | ({"before": {"counts": counts}} if args.before else {"counts": counts})
    args.output.write_text(json.dumps(result, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
