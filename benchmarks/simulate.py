"""Run seeded schedules of overlapping faults against the supervision code, on a virtual clock.

The simulation is in tests/fast/support/simulation. It needs one core, and no GPU, Ray cluster or RL framework. Each mode
updates only its own keys of --output, and --resume continues the schedules where that file ends, after
running its failing seeds again.

A seed chooses up to 64 cells, a synchronous or an asynchronous script, and up to nine overlapping faults, one of which
may last. The weights must equal those of a fault-free run, no request may reach stale weights, only what a fault
explains may be killed or excluded, and the run must return to its full size. Over hours of a lasting fault, it must
keep 0.8 of the throughput that its working hardware allows. One schedule in fifty has a fault that all nodes share,
that follows a cell, or that slows all starts. The run must then be back at full size within 30 minutes, two rollouts or ten
times the cost of a try, and no cell may take more than two extra places.

The timeouts are the defaults. Heartbeats are four times as rare, and a silent cell is found after the same 60 s.

The simulation does not cover the critic, resuming on fewer GPUs, the built-in trainer's loop, the frameworks' own code,
or what ranks do with tensors, such as the checkpoint's record and the weights of padding.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import json
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "tests/fast/support"))

#: The results are written after this many schedules.
PIECE = 250
PLANTED_SCHEDULES = 300
#: Of the schedules whose fault follows a cell, this share may end with a healthy place named as faulty.
MAX_FALSE_VERDICTS = 0.01


def run(seeds: Sequence[int], earlier: dict[str, Any], default_timeouts: bool) -> dict[str, Any]:
    """Run the schedules of `seeds`, and add them to the summary of the `earlier` ones."""
    from simulation.plan import draw
    from simulation.recovery_rules import FALSE_VERDICTS, WITHOUT_FAULTY_PLACE
    from simulation.world import simulate

    counts = Counter(earlier.get("counts"))
    by_cells = Counter({int(cells): count for cells, count in earlier.get("schedules_by_cells", {}).items()})
    violations = dict(earlier.get("failing_seeds", {}))
    throughputs = [earlier.get("lowest_throughput")]
    virtual_s = 3600 * earlier.get("virtual_hours", 0)
    cpu_s = earlier.get("cpu_ms_per_schedule", 0) * by_cells.total() / 1000 - time.process_time()
    for seed in seeds:
        outcome = simulate(seed, plan=draw(seed, default_timeouts))
        counts += outcome.counts
        counts["lasting faults watched for hours"] += outcome.throughput is not None
        by_cells[outcome.cells] += 1
        throughputs.append(outcome.throughput)
        virtual_s += outcome.virtual_s
        if outcome.violation:
            violations[str(seed)] = outcome.violation
            print(f"seed {seed}: {outcome.violation.strip().splitlines()[-1]}", file=sys.stderr, flush=True)
    return {
        "schedules": by_cells.total(),
        "violations": len(violations),
        "default_timeouts": default_timeouts,
        "first_seed": earlier.get("first_seed", seeds[0]),
        "failing_seeds": violations,
        "false_verdict_share": round(counts[FALSE_VERDICTS] / max(1, counts[WITHOUT_FAULTY_PLACE]), 4),
        "lowest_throughput": min((round(one, 3) for one in throughputs if one is not None), default=None),
        "schedules_by_cells": dict(sorted(by_cells.items())),
        "virtual_hours": round(virtual_s / 3600, 1),
        "cpu_ms_per_schedule": round(1000 * (cpu_s + time.process_time()) / by_cells.total(), 1),
        "counts": dict(sorted(counts.items())),
    }


def update(path: Path | None, results: dict[str, Any]) -> None:
    if path is not None:
        earlier = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(earlier | results, indent=1) + "\n")


def schedules(args: argparse.Namespace) -> bool:
    summary = json.loads(args.output.read_text()) if args.resume and args.output.exists() else {}
    if failing := summary.get("failing_seeds"):
        again = run([int(seed) for seed in failing], {}, not args.short_timeouts)
        summary |= {key: again[key] for key in ("violations", "failing_seeds")}
        update(args.output, summary)
    first = summary.get("first_seed", args.first_seed)
    seeds = range(first + summary.get("schedules", 0), first + args.schedules)
    deadline = time.monotonic() + args.seconds
    for at in range(0, len(seeds), PIECE):
        summary = run(seeds[at : at + PIECE], summary, not args.short_timeouts)
        update(args.output, summary)
        if time.monotonic() > deadline:
            break
    print(json.dumps(summary, indent=1))
    return not summary["violations"] and summary["false_verdict_share"] <= MAX_FALSE_VERDICTS


def lasting(args: argparse.Namespace) -> bool:
    from simulation.lasting import CASES, simulate_case

    outcomes = {}
    for name in args.lasting or CASES:
        outcomes[name] = outcome = simulate_case(name)
        print(
            f"{name}: {outcome.throughput or 0:.2f} of the throughput. {outcome.violation or 'All rules held.'}",
            flush=True,
        )
    update(args.output, {"lasting_throughput": {name: round(one.throughput or 0, 3) for name, one in outcomes.items()}})
    return not any(outcome.violation for outcome in outcomes.values())


def planted(args: argparse.Namespace) -> bool:
    from simulation.planted import BUGS, first_violation

    importlib.import_module("megatron.core")  # The slow imports happen once, before the forks.
    gc.freeze()
    found = {}
    for name in BUGS:
        found[name] = first_violation(name, PLANTED_SCHEDULES)
        print(f"{name}: {found[name] or 'NOT FOUND'}", flush=True)
    update(args.output, {"planted_found": sum(map(bool, found.values())), "planted": found})
    return all(found.values())


def replay(args: argparse.Namespace) -> bool:
    from simulation.plan import draw
    from simulation.world import simulate

    plan = draw(args.replay, not args.short_timeouts)
    violation = simulate(args.replay, lambda item: print(repr(item)), plan).violation
    print(violation or "All rules held.")
    return not violation


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--replay", type=int, metavar="SEED", help="Print one schedule's plan, warnings and events")
    mode.add_argument("--lasting", nargs="*", metavar="CASE", help="Run these faults of twelve hours, or all")
    mode.add_argument("--planted", action="store_true", help="Plant one bug at a time, and find it")
    mode.add_argument("--resume", action="store_true", help="Add to the schedules in --output")
    parser.add_argument("--schedules", type=int, default=20_000)
    parser.add_argument("--short-timeouts", action="store_true", help="Use those of the tests and of --planted")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=float("inf"), help="Start no new piece after this time")
    parser.add_argument("--output", type=Path, help="A JSON file to update")
    args = parser.parse_args()
    if args.resume and args.output is None:
        parser.error("--resume needs --output")
    if args.planted:
        return int(not planted(args))
    from simulation.patching import simulated

    gc.freeze()  # Collections would otherwise scan all of torch.
    gc.set_threshold(50_000)
    with simulated(verbose=args.replay is not None):
        return int(not (replay if args.replay is not None else schedules if args.lasting is None else lasting)(args))


if __name__ == "__main__":
    sys.exit(main())
