"""Measure the goodput of a run with one cell at the --recovery-save-interval that it advises, on a virtual clock.

A rollout generates for 10 minutes and trains for 10, a restart takes 10, and the cell fails once a day on average. The run
has --save-interval 20, as in slime's scripts, and advises an interval from its own times. `worst_gap_points` is the largest
distance between the goodput of that interval and that of the best one, in percentage points.

`lost_points` is the mean goodput that a run of 14 days loses, with rollouts and restarts of 10 minutes and synchronous saves
of 110 s. It compares the interval for the run's own failure rate with that for a fixed rate of one failure a day.

tests/fast/support/simulation/save_intervals.py has the method.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
from pathlib import Path
from statistics import fmean

from benchmarks import ROOT
from benchmarks.result_file import commit
from trainer_hooks.frameworks.checkpoints.recovery_interval import DAY_S, SaveTimer

sys.path.insert(0, str(ROOT / "tests/fast/support"))

#: 16 minutes are DeepSeek-R1's 9.4 TB at 10 GB/s.
WRITE_MINUTES = (1, 5, 16, 45)
#: The days between two failures, and the runs that are drawn for each.
FAILURES = {
    "never": (1e9, 1),
    "every 100 days": (100, 100),
    "weekly": (7, 100),
    "daily": (1, 100),
    "every 4 hours": (1 / 6, 30),
}


class DailyFailures(SaveTimer):
    between_failures_s = DAY_S


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, help="A JSON file to write")
    args = parser.parse_args()

    from simulation.patching import simulated
    from simulation.save_intervals import compare_intervals, lost_share

    gc.freeze()  # Collections would otherwise scan all of torch.
    rows = []
    gaps = []
    with simulated():
        for minutes in WRITE_MINUTES:
            for async_save in (False, True):
                found = compare_intervals(60.0 * minutes, async_save, DAY_S)
                gaps.append(100 * (found["best"][1] - found["advised"][1]))
                figures = {name: {"interval": n, "goodput": round(share, 4)} for name, (n, share) in found.items()}
                rows.append({"write_min": minutes, "async_save": async_save, **figures})
                print(rows[-1], file=sys.stderr, flush=True)
    lost = {
        name: {
            rate: round(100 * fmean(lost_share(timer, days * DAY_S, seed) for seed in range(runs)), 2)
            for rate, timer in (("fixed", DailyFailures), ("measured", SaveTimer))
        }
        for name, (days, runs) in FAILURES.items()
    }
    never, daily = lost["never"], lost["daily"]
    is_cheaper = never["measured"] <= never["fixed"] / 2 and daily["measured"] <= daily["fixed"] + 0.5
    results = {"worst_gap_points": round(max(gaps), 2), "lost_points": lost, "runs": rows, "commit": commit()}
    if args.output:
        args.output.write_text(json.dumps(results, indent=1) + "\n")
    print(json.dumps(results))
    return int(max(gaps) > 1 or not is_cheaper)


if __name__ == "__main__":
    sys.exit(main())
