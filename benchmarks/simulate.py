"""Run seeded schedules of overlapping faults against the supervision code, on a virtual clock.

The simulation is in tests/fast/support/simulation. It needs one core, and no GPU, Ray cluster or RL framework.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
import time
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests/fast/support"))

from simulation.patching import simulated
from simulation.world import simulate


def run(seeds: range, limit_s: float) -> dict[str, object]:
    """Run the schedules of `seeds` until `limit_s` seconds have passed, and summarize those that ran."""
    counts: Counter[str] = Counter()
    by_cells: Counter[int] = Counter()
    violations = {}
    virtual_s = 0.0
    deadline = time.monotonic() + limit_s
    began = time.process_time()
    for seed in seeds:
        outcome = simulate(seed)
        counts += outcome.counts
        by_cells[outcome.cells] += 1
        virtual_s += outcome.virtual_s
        if outcome.violation:
            violations[seed] = outcome.violation
            print(f"seed {seed}: {outcome.violation.strip().splitlines()[-1]}", file=sys.stderr, flush=True)
        if time.monotonic() > deadline:
            break
    return {
        "schedules": by_cells.total(),
        "violations": len(violations),
        "first_seed": seeds.start,
        "failing_seeds": violations,
        "schedules_by_cells": dict(sorted(by_cells.items())),
        "virtual_hours": round(virtual_s / 3600),
        "cpu_ms_per_schedule": round(1000 * (time.process_time() - began) / by_cells.total(), 1),
        "counts": dict(sorted(counts.items())),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=20_000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=float("inf"), help="Stop early after this time")
    parser.add_argument("--replay", type=int, metavar="SEED", help="Print one schedule's plan, warnings and events")
    parser.add_argument("--output", type=Path, help="A JSON file to update. Its list `found` is kept.")
    args = parser.parse_args()
    gc.freeze()  # Collections would otherwise scan all of torch.
    with simulated(verbose=args.replay is not None):
        if args.replay is not None:
            violation = simulate(args.replay, show=lambda item: print(repr(item))).violation
            print(violation or "All rules held.")
            return int(bool(violation))
        summary = run(range(args.first_seed, args.first_seed + args.schedules), args.seconds)
    print(json.dumps(summary, indent=1))
    if args.output is not None:
        earlier = json.loads(args.output.read_text()) if args.output.exists() else {}
        args.output.write_text(json.dumps(summary | {"found": earlier.get("found", [])}, indent=1) + "\n")
    return int(bool(summary["violations"]))


if __name__ == "__main__":
    sys.exit(main())
