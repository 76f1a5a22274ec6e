"""Measure the goodput of a run with one cell at the --recovery-save-interval that it advises, on a virtual clock.

A rollout generates for 10 minutes and trains for 10, a restart takes 10, and the cell fails once a day on average. The run
has --save-interval 20, as in slime's scripts, and advises an interval from its own times. `worst_gap_points` is the largest
distance between the goodput of that interval and that of the best one, in percentage points.
tests/fast/support/simulation/save_intervals.py has the method.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
from pathlib import Path

from benchmarks import ROOT
from benchmarks.result_file import commit

sys.path.insert(0, str(ROOT / "tests/fast/support"))

#: 16 minutes are DeepSeek-R1's 9.4 TB at 10 GB/s.
WRITE_MINUTES = (1, 5, 16, 45)
DAY_S = 86400.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, help="A JSON file to write")
    args = parser.parse_args()

    from simulation.patching import simulated
    from simulation.save_intervals import compare_intervals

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
    results = {"worst_gap_points": round(max(gaps), 2), "runs": rows, "commit": commit()}
    if args.output:
        args.output.write_text(json.dumps(results, indent=1) + "\n")
    print(json.dumps(results))
    return int(max(gaps) > 1)


if __name__ == "__main__":
    sys.exit(main())
