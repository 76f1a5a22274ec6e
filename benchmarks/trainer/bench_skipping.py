"""Run the main job and the recipe for sums with --skip-zero-advantages and without, one after the other.

    uv run --with reasoning-gym python -m benchmarks.trainer.bench_skipping [--jobs main sums] [--output FILE]

Both runs of a job have the same seeds, but rounding lets their samples drift apart. The figures of a job are:

    share: The mean of `rollout/zero_advantage_share` over the run with the option.
    step_speedup: The seconds of all rollouts but the first without the option, over those with it. A rollout includes
        generation, training and the weight update.
    train_speedup: The same for the trainer's passes alone.

The recipe evaluates only 8 prompts here, which no figure includes. The other keys of --output are kept.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.result_file import commit, machine, update_json
from trainer_hooks.zero_advantages import SHARE, SKIP

JOBS = {
    "main": ["-m", "trainer_hooks.trainer"],
    "sums": [
        str(ROOT / "docs/recipes/sums.py"),
        "--rollout-seed",
        "1",
        "--eval-prompt-data",
        "runs/sums/held_out.jsonl@[0:8]",
    ],
}
LIMIT_S = 3600


def run(job: str, *more: str) -> dict[str, list[float]]:
    """Run a job, and return its figures by rollout."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, *JOBS[job], "--output-dir", f"{directory}/run", *more]
        subprocess.run(command, cwd=directory, check=True, timeout=LIMIT_S)
        rows = list(map(json.loads, Path(directory, "run/metrics.jsonl").read_text().splitlines()))
    rollouts = [row for row in rows if SHARE in row]
    columns = {
        "share": [row[SHARE] for row in rollouts],
        "reward": [row["rollout/reward"] for row in rollouts],
        "step_s": [row["seconds/total"] for row in rollouts],
        "train_s": [row["seconds/freeze"] + row["seconds/train"] for row in rollouts],
        "held_out_reward": [row["eval/reward"] for row in rows if "eval/reward" in row],
    }
    return {name: [round(value, 3) for value in column] for name, column in columns.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--output", type=Path, help="a JSON file to update")
    given = parser.parse_args()
    for job in given.jobs:
        plain, skipping = run(job), run(job, SKIP)
        figures: dict[str, Any] = {"share": round(fmean(skipping["share"]), 3)}
        for part in ("step", "train"):
            figures[f"{part}_speedup"] = round(sum(plain[f"{part}_s"][1:]) / sum(skipping[f"{part}_s"][1:]), 3)
        print(job, json.dumps(figures), flush=True)
        if given.output:
            figures |= {"machine": machine(), "commit": commit(), "without": plain, "with": skipping}
            update_json(given.output, {job: figures})


if __name__ == "__main__":
    main()
