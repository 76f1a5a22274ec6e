"""Measure how long each kind of hang stalls a slime or Miles run, and count false kills, on a virtual clock.

The supervision code runs with the options of the README's command. A step takes about 20 minutes, in micro-batches of
about 30 s. In tests/fast/support/simulation, hangs.py has the hangs, and slowness.py the schedules in which nothing
may be killed.

`worst_detection_min` is the longest time from a hang after the first rollout until its kill, and `save_detection_min`
the same for a hang in a save. `long_limit` lists the hangs that deliberately keep a long limit. A server's own watchdog is
modeled by its default timeout. Each part updates only its own keys of --output, and --slow continues where that file ends.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.result_file import commit

sys.path.insert(0, str(Path(__file__).parents[2] / "tests/fast/support"))

#: The results are written after this many schedules.
PIECE = 100
#: One slow schedule in this many has the default heartbeats. The others have one in 20 s, which saves most of the time.
DEFAULT_HEARTBEATS_EVERY = 100
#: The tests have the seeds below this one.
FIRST_SEED = 10_000


def minutes_of(hangs: Mapping[str, Any], seeds: Sequence[int], options: Mapping[str, float]) -> dict[str, Any]:
    """Return the worst times of each hang over `seeds`. Raises AssertionError if a schedule breaks a rule."""
    from simulation.hangs import simulate_hang

    table = {}
    for name, hang in hangs.items():
        stalls = [simulate_hang(hang, seed, **options) for seed in seeds]
        violations = [stall.violation for stall in stalls if stall.violation]
        assert not violations, f"{name}: {violations}"
        table[name] = {"detection_min": round(max(stall.detection_s for stall in stalls) / 60, 1)}
        if any(stall.ends_run for stall in stalls):
            table[name]["ends_run"] = True
        else:
            table[name]["progress_min"] = round(max(stall.progress_s for stall in stalls) / 60, 1)
        print(name, table[name], file=sys.stderr, flush=True)
    return table


def measure_hangs(count: int, quick: bool) -> dict[str, Any]:
    from simulation.hangs import FALSE_ALARM, HANGS, LONG_HANGS
    from simulation.timed import SLOWER_HEARTBEATS

    seeds = range(FIRST_SEED, FIRST_SEED + count)
    table = minutes_of(HANGS, seeds, SLOWER_HEARTBEATS if quick else {})
    return {
        "worst_detection_min": max(row["detection_min"] for name, row in table.items() if "save" not in name),
        "save_detection_min": max(row["detection_min"] for name, row in table.items() if "save" in name),
        "hangs": table,
        "long_limit": minutes_of(LONG_HANGS, seeds[:1], SLOWER_HEARTBEATS),
        "false_alarm": minutes_of({"five minutes in an unknown compiler": FALSE_ALARM}, seeds[:1], SLOWER_HEARTBEATS),
        "seeds_per_hang": count,
        "hangs_commit": commit(),
    }


def add_slow_schedules(seeds: Sequence[int], earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Run the schedules of `seeds`, and add them to the `earlier` figures."""
    from simulation.plan import RARE_HEARTBEATS
    from simulation.slowness import simulate_slowness

    counts = Counter(earlier.get("slowness"))
    failing = dict(earlier.get("failing_seeds", {}))
    kills = earlier.get("false_kills", 0)
    retries = earlier.get("false_retries", 0)
    for seed in seeds:
        options = RARE_HEARTBEATS if (seed + 1) % DEFAULT_HEARTBEATS_EVERY else {}
        alarms, violation, slowness = simulate_slowness(seed, **options)
        counts += slowness
        deaths = [event for event in alarms if event.kind.endswith("_dead")]
        kills += len(deaths)
        retries += len(alarms) - len(deaths)
        if alarms or violation:
            failing[str(seed)] = violation or repr(alarms[0])
            print(f"seed {seed}: {failing[str(seed)]}", file=sys.stderr, flush=True)
    return {
        "false_kills": kills,
        "false_retries": retries,
        "fault_free_schedules": earlier.get("fault_free_schedules", 0) + len(seeds),
        "failing_seeds": failing,
        "slowness": dict(sorted(counts.items())),
        "schedules_commit": commit(),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hangs", type=int, default=1, metavar="SEEDS", help="Seeds for each hang; 0 leaves them out")
    parser.add_argument("--slow", type=int, default=2000, metavar="SCHEDULES", help="Fault-free schedules in all")
    parser.add_argument("--quick", action="store_true", help="One seed for each hang, rare heartbeats and 20 schedules")
    parser.add_argument("--output", type=Path, help="A JSON file to update")
    args = parser.parse_args()
    if args.quick:
        args.hangs = 1
        args.slow = 20
    results = json.loads(args.output.read_text()) if args.output and args.output.exists() else {}

    def store(figures: Mapping[str, Any]) -> None:
        results.update(figures)
        if args.output:
            args.output.write_text(json.dumps(results, indent=1) + "\n")

    from simulation.patching import simulated

    gc.freeze()  # Collections would otherwise scan all of torch.
    gc.set_threshold(50_000)
    with simulated():
        if args.hangs:
            store(measure_hangs(args.hangs, args.quick))
        seeds = range(FIRST_SEED + results.get("fault_free_schedules", 0), FIRST_SEED + args.slow)
        for at in range(0, len(seeds), PIECE):
            store(add_slow_schedules(seeds[at : at + PIECE], results))
    print(json.dumps(results))
    return int(bool(results.get("failing_seeds")))


if __name__ == "__main__":
    sys.exit(main())
