"""Run seeded schedules of overlapping faults against the supervision code, on a virtual clock.

The simulation is in tests/fast/support/simulation. It needs one core, and no GPU, Ray cluster or RL framework. Each mode
updates only its own keys of --output, and --resume continues the schedules where that file ends, after
running its failing seeds again. Slices of consecutive seeds can run side by side, each with its own --output, and --merge
adds them up.

A seed chooses 1 to 64 cells, a synchronous or an asynchronous script, and up to ten overlapping faults, one of which
may last. The weights must equal those of a fault-free run, no request may reach stale weights, only what a fault
explains may be killed or excluded, and the run must return to its full size. Over hours of a lasting fault, it must
keep 0.8 of the throughput that its working hardware allows. One schedule in forty has a fault that all nodes share,
that follows a cell, or that is easily misjudged. The run must then be back at full size within 30 minutes or two
rollouts, or one start and one rollout after ten times the cost of an attempt. No cell may take more than two extra GPU sets.

Every schedule then goes on for a calm day, in which the clock skips the time between two rollouts. The run must still be at
its full size, unless a GPU is broken and has no spare. Training may have ended only for bad samples, with its restarts used
up, after two failures before its first step, after the same exception twice in one rollout, if too few GPUs are not
excluded, or while its storage hides its log or its checkpoints. A failed write may end the run, as it does without cells.

The framework starts its first servers itself, Ray chooses among equal nodes at random, and some CUDA errors prove no fault.

A rank and a colocated server may never hold a GPU's memory together, and neither may use memory that it has released.

A lost node closes no connection. A server may also go silent in a weight update, and no abort ends the first broadcast of a
group. One schedule in eight has a network partition: between two nodes, or between one node and a random subset of the
others.

No driver may go without a commit for more than an hour, or for five hung attempts at a step. A restart gets no new hour
if it repeats a placement while sound nodes could carry the run, and none may use an excluded GPU.
That leaves out the durations of the passing faults, and --cell-start-timeout where the run waits for a start: with
--on-cell-failure wait, for a colocated start that fails, or for its last server before it restarts. With --deterministic,
a step also gets the time that the remaining cells need for the samples of the dead ones. A hung save adds its documented
timeout: an hour for a driver's first save, and four hours if it hangs on a second cell too. `longest_stall_s` is the longest
time between two commits, without the planned generation. It includes those timeouts, the faults' durations, which reach
3.5 hours, and all restarts.
A restart by the last resort needs a lasting fault, and must lose no rollout that the cells could have saved.

The timeouts are the defaults. Heartbeats are four times as rare, and a silent cell is found after the same 60 s. Nine
schedules in ten skip the polls of the servers while all of those are well. A hung copy of a server's weights is given up
after 100 s.

compare_recovery.py runs other schedules, with steps of up to 90 minutes and without an operator, on two releases.

The simulation does not cover the critic, resuming on fewer GPUs unless some are excluded, the built-in trainer's loop,
the frameworks' own code, the dataset position, or what ranks do with tensors, such as the checkpoint's record and the
weights of padding.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import itertools
import json
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.result_file import update_json

sys.path.insert(0, str(Path(__file__).parents[2] / "tests/fast/support"))

#: The results are written after this many schedules.
PIECE = 100
PLANTED_SCHEDULES = 300
STALLS = "longest_stall_s", "longest_stall_with_a_partition_s"
#: Of the nodes that crash every half hour, this share must head the closing message.
MIN_LISTED_FIRST = 0.9


def run(seeds: Sequence[int], default_timeouts: bool) -> dict[str, Any]:
    """Run the schedules of `seeds`, and return their summary."""
    from simulation.cluster import CUTS
    from simulation.plan import draw
    from simulation.world import simulate

    parts = []
    for seed in seeds:
        began = time.process_time()
        plan = draw(seed, default_timeouts)
        outcome = simulate(seed, plan=plan)
        has_partition = any(fault.kind in CUTS for fault in plan.faults)
        outcome.counts["lasting faults watched for hours"] += outcome.throughput is not None
        if outcome.violation:
            print(f"seed {seed}: {outcome.violation.strip().splitlines()[-1]}", file=sys.stderr, flush=True)
        part = {
            "schedules": 1,
            "default_timeouts": default_timeouts,
            "first_seed": seed,
            "failing_seeds": {str(seed): outcome.violation} if outcome.violation else {},
            "lowest_throughput": outcome.throughput,
            "longest_stall_s": outcome.longest_stall_s,
            "longest_stall_with_a_partition_s": outcome.longest_stall_s * has_partition,
            "schedules_with_a_partition": int(has_partition),
            "schedules_by_cells": {outcome.cells: 1},
            "virtual_hours": outcome.virtual_s / 3600,
            "cpu_ms_per_schedule": 1000 * (time.process_time() - began),
            "counts": outcome.counts,
        }
        parts.append(part)
    return total(parts)


def total(parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Add up summaries."""
    counts: Counter[str] = Counter()
    by_cells: Counter[int] = Counter()
    failing = {}
    for part in parts:
        counts += Counter(part["counts"])
        by_cells += Counter({int(cells): count for cells, count in part["schedules_by_cells"].items()})
        failing |= part["failing_seeds"]
    throughputs = [part["lowest_throughput"] for part in parts if part["lowest_throughput"] is not None]
    cpu_ms = sum(part["cpu_ms_per_schedule"] * part["schedules"] for part in parts)
    return {
        "schedules": by_cells.total(),
        "violations": len(failing),
        "default_timeouts": parts[0]["default_timeouts"],
        "first_seed": parts[0]["first_seed"],
        "failing_seeds": failing,
        "lowest_throughput": round(min(throughputs), 3) if throughputs else None,
        **{key: round(max(part.get(key, 0) for part in parts)) for key in STALLS},
        "schedules_with_a_partition": sum(part.get("schedules_with_a_partition", 0) for part in parts),
        "schedules_by_cells": dict(sorted(by_cells.items())),
        "virtual_hours": round(sum(part["virtual_hours"] for part in parts), 1),
        "cpu_ms_per_schedule": round(cpu_ms / by_cells.total(), 1),
        "counts": dict(sorted(counts.items())),
    }


def report(summary: dict[str, Any]) -> bool:
    print(json.dumps(summary, indent=1))
    return not summary["violations"]


def update(path: Path | None, results: dict[str, Any]) -> None:
    if path is not None:
        update_json(path, results)


def schedules(args: argparse.Namespace) -> bool:
    summary = json.loads(args.output.read_text()) if args.resume and args.output.exists() else {}
    default_timeouts = summary.get("default_timeouts", not args.short_timeouts)
    if failing := summary.get("failing_seeds"):
        again = run([int(seed) for seed in failing], default_timeouts)
        summary |= {key: again[key] for key in ("violations", "failing_seeds")}
        update(args.output, summary)
    first = summary.get("first_seed", args.first_seed)
    seeds = range(first + summary.get("schedules", 0), first + args.schedules)
    deadline = time.monotonic() + args.seconds
    for at in range(0, len(seeds), PIECE):
        piece = run(seeds[at : at + PIECE], default_timeouts)
        summary = total([summary, piece]) if "schedules" in summary else piece
        update(args.output, summary)
        if time.monotonic() > deadline:
            break
    return report(summary)


def merge(args: argparse.Namespace) -> bool:
    parts = sorted((json.loads(path.read_text()) for path in args.merge), key=lambda part: part["first_seed"])
    for earlier, later in itertools.pairwise(parts):
        end = earlier["first_seed"] + earlier["schedules"]
        if end != later["first_seed"]:
            sys.exit(
                f"error: a slice ends before seed {end}, but the next begins at {later['first_seed']}. Slices must be "
                "consecutive, so finish an incomplete one with --resume."
            )
        if earlier["default_timeouts"] != later["default_timeouts"]:
            sys.exit("error: only some slices have run with --short-timeouts. Merge those of one kind.")
    summary = total(parts)
    update(args.output, summary)
    return report(summary)


def crashing_node(args: argparse.Namespace) -> bool:
    from simulation.plan import with_crashing_node
    from simulation.recovery_rules import LISTED_FIRST
    from simulation.world import simulate

    seeds = range(args.first_seed, args.first_seed + args.crashing_node)
    outcomes = [simulate(seed, plan=with_crashing_node(seed)) for seed in seeds]
    failing = {str(outcome.seed): outcome.violation for outcome in outcomes if outcome.violation}
    share = sum(outcome.counts[LISTED_FIRST] for outcome in outcomes) / len(seeds)
    details = {"schedules": len(seeds), "first_seed": seeds[0], "failing_seeds": failing}
    results = {"crashing_node_listed_first_share": round(share, 3), "crashing_node": details}
    update(args.output, results)
    print(json.dumps(results, indent=1))
    return share >= MIN_LISTED_FIRST and not failing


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


def gains(args: argparse.Namespace) -> bool:
    from simulation.gains import LAYOUTS, RULES, gain_of

    seeds = range(args.first_seed, args.first_seed + args.gains)
    found = {rule: {layout: round(gain_of(rule, layout, seeds), 4) for layout in LAYOUTS} for rule in RULES}
    results = {"gain_at_a_failure_an_hour": found, "gain_runs": {"first_seed": seeds[0], "days": len(seeds)}}
    update(args.output, results)
    print(json.dumps(results, indent=1))
    return True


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
    mode.add_argument("--crashing-node", type=int, metavar="N", help="Let a node crash every half hour in N schedules")
    mode.add_argument("--gains", type=int, metavar="DAYS", help="Run with a failure an hour, with and without a rule")
    mode.add_argument("--merge", nargs="+", type=Path, metavar="FILE", help="Add up these slices")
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
    if args.merge:
        return int(not merge(args))
    from simulation.patching import simulated

    gc.freeze()  # Collections would otherwise scan all of torch.
    gc.set_threshold(50_000)
    if args.replay is not None:
        chosen = replay
    elif args.lasting is not None:
        chosen = lasting
    elif args.crashing_node:
        chosen = crashing_node
    elif args.gains:
        chosen = gains
    else:
        chosen = schedules
    with simulated(verbose=args.replay is not None):
        return int(not chosen(args))


if __name__ == "__main__":
    sys.exit(main())
