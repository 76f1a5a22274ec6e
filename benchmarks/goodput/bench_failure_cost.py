"""Measure the seconds that slime's `train.py` loses to one failure, with three cells, with --run-dir, and with neither.

    python -m benchmarks.goodput.bench_failure_cost --host-root ../slime --host-python host/bin/python --output FILE

The runs follow each other, with the job of bench_goodput.py and the same kills. Those with one cell or none save after every
rollout. The last is started again as soon as it has ended. Each kill has three rollouts to itself. Its cost is their time,
with any restart and repeated work, less three times the median of the same run's rollouts before the first kill.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

from benchmarks.goodput.bench_goodput import FIRST_ROLLOUT, Run
from benchmarks.result_file import commit, machine, write_json
from tests.chaos.slime import Slime
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

#: Each kill's side, number and seconds into its rollout, which generates for 14 s and then trains for 6 s.
KILLS = (("trainer", 1, 7.0), ("trainer", 0, 18.0), ("server", 1, 7.0))
ROLLOUTS_PER_KILL = 3
MODES = (("with_cells", "separate"), ("with_run_dir", "run_dir"), ("without_cells", "restart"))


def start_of(run: Run, rollout: int) -> float:
    """Wait until the run has begun a rollout for the first time, and return when that was."""
    while not (times := [at for number, at in run.progress() if number == rollout]):
        time.sleep(0.1)
    return times[0]


def measure(run: Run, planned_kills: Sequence[tuple[str, int, float]] = KILLS) -> dict[str, Any]:
    """Return the seconds of the rollouts without a failure, and the cost of each kill."""
    kills = []
    with run.processes, run.router:
        run.launch()
        rollout = FIRST_ROLLOUT + ROLLOUTS_PER_KILL
        starts = [start_of(run, number) for number in range(FIRST_ROLLOUT, rollout + 1)]
        quiet = [round(end - start, 1) for start, end in pairwise(starts)]
        for side, number, after_s in planned_kills:
            began = start_of(run, rollout)
            time.sleep(max(0.0, began + after_s - time.time()))
            if not run.kill(side, number):
                raise RuntimeError(f"{side} {number} was not running in rollout {rollout}; see {run.directory}")
            launches, rollout = run.launches, rollout + ROLLOUTS_PER_KILL
            lost_s = start_of(run, rollout) - began - ROLLOUTS_PER_KILL * median(quiet)
            kills.append(dict(side=side, after_s=after_s, lost_s=round(lost_s, 1), restarts=run.launches - launches))
        log = run.directory / "events.jsonl"
        if log.exists() and (problems := audit(read_events(log), unfinished=True).problems):
            raise RuntimeError(f"the audit of {log} has failed: {problems[0]}")
    return {"rollout_s": quiet, "kills": kills}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host-root", help="checkout of slime (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", help="Python of slime's environment (default: $SLIME_PYTHON)")
    parser.add_argument("--output", type=Path, help="JSON file for the results")
    parser.add_argument("--quick", action="store_true", help="only the run with cells, and its first kill")
    args = parser.parse_args()
    slime, directory = Slime.find(args.host_root, args.host_python), Path(tempfile.mkdtemp(prefix="failure-cost-"))
    print(f"The logs are in {directory}", flush=True)
    runs: dict[str, Any] = {}
    modes, kills = (MODES[:1], KILLS[:1]) if args.quick else (MODES, KILLS)
    for name, mode in modes:
        runs[name] = measure(Run(mode, slime, directory), kills)
        print(name, json.dumps(runs[name]), flush=True)
    lost_s = {
        side: {
            name: round(fmean(kill["lost_s"] for kill in run["kills"] if kill["side"] == side), 1)
            for name, run in runs.items()
        }
        for side in dict.fromkeys(side for side, _, _ in kills)
    }
    print(json.dumps(lost_s))
    if args.output:
        write_json(args.output, {"lost_s": lost_s, "machine": machine(), "commit": commit(), "runs": runs})


if __name__ == "__main__":
    main()
