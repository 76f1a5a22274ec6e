"""Count the differences between runs in trainer cells and runs of the framework alone, over seeded draws of its options.

    python tests/release/bench_differential.py --slime ENV/bin/python

The environment comes from tests/hosts/make_env.sh, and the trials are in tests/hosts/differential. The result file grows
with each call, which continues with the seeds that it lacks.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import commit, machine

TRIALS = {"slime": 60}
#: Lower seeds were used to find faults and to choose the tolerances.
FIRST_SEED = 1000


def run(python: str, seeds: list[int], seconds: float) -> list[dict[str, Any]]:
    """Run trials in one framework's environment, and return those that finished."""
    with tempfile.TemporaryDirectory() as directory:
        lines = Path(directory, "results.jsonl")
        lines.touch()
        command = [python, ROOT / "tests/hosts/differential/run_trials.py", lines, *map(str, seeds)]
        done = subprocess.run([*command, "--seconds", str(seconds)], capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"the trials ended with status {done.returncode}:\n{done.stderr[-4000:]}")
        return [json.loads(line) | {"commit": commit()} for line in lines.read_text().splitlines()]


def summary(runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the counts, how often each option was drawn, and the error that came closest to its limit."""
    drawn: dict[str, dict[str, Counter[str]]] = defaultdict(lambda: defaultdict(Counter))
    closest: dict[str, float] = defaultdict(float)
    for one in runs:
        for kind, choice in one["choices"].items():
            drawn[one["framework"]][kind][choice] += 1
        dtype = one["choices"]["dtype"]
        closest[dtype] = max(closest[dtype], round(one["closest"][0], 3))
    return {
        "trials": Counter(one["framework"] for one in runs),
        "differences": sum(len(one["differences"]) for one in runs),
        "largest_error_over_its_limit": closest,
        "options_drawn": drawn,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for framework in TRIALS:
        parser.add_argument(
            f"--{framework}", metavar="PYTHON", help=f"the interpreter of an environment of {framework}"
        )
    parser.add_argument("--first-seed", type=int, default=FIRST_SEED)
    parser.add_argument(
        "--seconds", type=float, default=float("inf"), help="for each framework, begin no trial after this"
    )
    parser.add_argument("--output", type=Path, default=RESULTS / "differential-cpu.json")
    args = parser.parse_args()
    runs = json.loads(args.output.read_text())["runs"] if args.output.exists() else []
    for framework, count in TRIALS.items():
        finished = {one["seed"] for one in runs if one["framework"] == framework}
        seeds = [seed for seed in range(args.first_seed, args.first_seed + count) if seed not in finished]
        if seeds and (python := getattr(args, framework)):
            runs += run(python, seeds, args.seconds)
            head = json.dumps({"machine": machine(), **summary(runs)}, indent=1).removesuffix("\n}")
            rows = ",\n  ".join(map(json.dumps, runs))
            args.output.write_text(f'{head},\n "runs": [\n  {rows}\n ]\n}}\n')
    for one in runs:
        for difference in one["differences"]:
            print(f"{one['framework']}, seed {one['seed']}: {difference}", file=sys.stderr)
    found = summary(runs)
    print(json.dumps({name: value for name, value in found.items() if name != "options_drawn"}))
    sys.exit(bool(found["differences"]))


if __name__ == "__main__":
    main()
