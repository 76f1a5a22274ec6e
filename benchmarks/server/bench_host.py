"""Measure the host's work at real sizes: the real scheduler, step loop and HTTP server around a simulated GPU.

    python -m benchmarks.server.bench_host [--before CHECKOUT] [--quick] [--only leak steps drafts answers]

The model has the layers, experts and vocabulary of Qwen3-30B-A3B. `host_workloads.py` has the workloads, and runs in a
new process for this source and for the one that `--before` names.

| Figure | Meaning | Target |
| --- | --- | --- |
| `stall_ratio` | GPU idle time per finished 32k answer with routed experts, over that of `--before` | 0.05 |
| `health_check_s` | The slowest `/health_generate` while 100 such answers end at once | 2 |
| `long_request_ratio` | Host time per step for 1,024 requests with one of 128k tokens, over the same without it | 1.2 |
| `drafts_ratio` | Host time per step with three n-gram drafts, over that without; the worse of 32 and 256 requests | 1.3 |
| `bytes_per_request` | Growth of the resident memory over 50,000 requests | 16 |

A short run on 2 CPU cores gave these figures. Scheduling a step of 1,024 requests takes 6.7 ms, and no longer with one
of 128k tokens. A finished answer of 32k tokens stalls the steps for 11 ms, and 100 of them delay a health check by 0.4
s (results/host-cpu.json).
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import Results

WORKLOADS = ("leak", "steps", "drafts", "answers")
TARGETS = {
    "stall_ratio": 0.05,
    "health_check_s": 2.0,
    "long_request_ratio": 1.2,
    "drafts_ratio": 1.3,
    "bytes_per_request": 16,
}
SIZES = dict(requests=50_000, steps=64, one_by_one=8, at_once=100)
QUICK_SIZES = dict(requests=5_000, steps=24, one_by_one=3, at_once=8)
#: Release a5018e4 needs about 0.1 GB and 0.5 s for each answer that ends at the same time.
MOST_AT_ONCE_BEFORE = 40


def measure(checkout: Path, workloads: list[str], sizes: dict[str, int]) -> dict[str, Any]:
    """Run the workloads of `checkout` on its own source, and return their figures."""
    command = [sys.executable, "-m", "benchmarks.server.host_workloads", json.dumps(sizes), *workloads]
    environment = os.environ | {"PYTHONPATH": str(checkout / "plugins"), "OMP_NUM_THREADS": "1"}
    environment["TOKENIZERS_PARALLELISM"] = "false"  # As in a server.
    done = subprocess.run(
        command, cwd=checkout, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=1200
    )
    figures = json.loads(done.stdout.splitlines()[-1])
    if not Path(source := figures.pop("source")).is_relative_to(checkout):
        raise RuntimeError(f"the workloads imported {source}, which is not in {checkout}")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, help="A checkout of an earlier release. `stall_ratio` needs it.")
    parser.add_argument("--quick", action="store_true", help="Use fewer requests.")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--output", type=Path, help="By default, a full run writes results/host-cpu.json.")
    args = parser.parse_args()
    if args.before and not (args.before / "plugins/megatron_rollout").is_dir():
        parser.error(f"--before {args.before} has no plugins/megatron_rollout; make one with `git worktree add`")
    workloads = [name for name in WORKLOADS if name in args.only]
    sizes = QUICK_SIZES if args.quick else SIZES
    full = args.before and not args.quick and len(workloads) == len(WORKLOADS)
    results = Results(args.output or (RESULTS / "host-cpu.json" if full else None))

    after = measure(ROOT, workloads, sizes)
    figures: dict[str, Any] = {name: after[name] for name in TARGETS if name in after} | {"after": after}
    if args.before:
        fewer = sizes | {"at_once": min(sizes["at_once"], MOST_AT_ONCE_BEFORE)}
        before = figures["before"] = measure(args.before.resolve(), [w for w in workloads if w != "drafts"], fewer)
        head = ["git", "-C", str(args.before), "rev-parse", "--short", "HEAD"]
        before["commit"] = subprocess.run(head, capture_output=True, text=True).stdout.strip()
        if "answers" in workloads:
            figures["stall_ratio"] = round(after["idle_ms_per_answer"] / before["idle_ms_per_answer"], 4)
    results.add("host", figures)

    for name, value in after.items():
        print(f"{name:28}{value:>12}" + (f"   before {figures['before'].get(name, '-')}" if args.before else ""))
    for name, target in TARGETS.items():
        if name in figures:
            print(f"{name} {figures[name]} {'meets' if figures[name] <= target else 'MISSES'} the target of {target}")


if __name__ == "__main__":
    main()
