"""Run the same simulated schedules on this checkout and on an earlier release, and compare the rollouts that they train.

The schedules have users' times: steps and rollouts from seconds to 90 minutes, waves of preemptions, outages, faults in an
operator's start, NaN rewards, damaged checkpoints, and faults of a node that nobody repairs. Each runs for an hour and
eight rollouts' time. A run that ends stays ended, and only its checkpointed rollouts count. That end is needless, unless
the storage has failed, the data is bad for good, or too few nodes are free of faults.

The command fails if, in any schedule, this checkout:

- crashes, or breaks a rule of simulate.py for weights, checkpoints, kills or exclusions, whatever the baseline does,
- ends needlessly, while the baseline goes on training, or
- trains over 10 % fewer rollouts than the baseline, and more than one fewer.

It lists those schedules, and counts the ended runs by their cause.

Each release runs in its own simulation. This checkout draws the schedules, and its `user_runs.py` injects the faults
and counts the rollouts. A timed hang waits for the same phase of its cell's work in every release.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.result_file import update_json

ROOT = Path(__file__).parents[2]
#: The simulation, and the modules beside it that it imports.
SUPPORT = Path("tests/fast/support")
PLAYER = ROOT / SUPPORT / "simulation/user_runs.py"
sys.path.insert(0, str(ROOT / SUPPORT))

#: The commit of 0.8.0. A clone may lack the tags.
LAST_RELEASE = "86a5b206"
#: The directories whose code decides a schedule's result.
PACKAGES = "trainer_hooks", "plugins"
SOURCES = *PACKAGES, str(SUPPORT)
#: A schedule is listed if it trains less than this fraction of the baseline's rollouts.
LEAST_FRACTION = 0.9
#: A schedule takes about half a second. This many seconds for each, and ten more for the imports, mean that one hangs.
TIMEOUT_S = 30

#: Why a run has ended, by the first of these phrases that its last message contains.
CAUSES = {
    "--max-run-restarts": "restarts used up",
    "has never trained": "two failures before the first step",
    "the same exception": "the same exception twice in one rollout",
    " twice, so it does not start over": "two failures in one rollout before the first checkpoint",
    "no step was taken": "failure before the first step",
    "has no checkpoint of this run yet": "no checkpoint yet",
    "is cut short": "a damaged checkpoint",
    "error: The run failed": "another failure that allows no restart",
    "": "an error that also ends a run without cells",
}

type Result = dict[str, Any]


def git(*words: str) -> bytes:
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True)
    if done.returncode:
        sys.exit(f"error: git {words[0]} failed: {done.stderr.decode().strip()}. Name a checkout with --baseline.")
    return done.stdout


def checkout_of(source: str, scratch: Path) -> Path:
    """Return the directory `source`, or extract the revision of that name into `scratch`."""
    if Path(source).is_dir():
        return Path(source).resolve()
    directory = Path(tempfile.mkdtemp(dir=scratch))
    subprocess.run(["tar", "-x", "-C", directory], input=git("archive", source, *SOURCES), check=True)
    return directory


def digest_of(checkout: Path) -> str:
    folders = *(checkout / package for package in PACKAGES), checkout / SUPPORT
    files = [PLAYER, *(path for folder in folders for path in sorted(folder.rglob("*.py")))]
    return hashlib.blake2b(b"".join(path.read_bytes() for path in files), digest_size=8).hexdigest()


def results_of(checkout: Path, schedules: Sequence[str], cache: Path) -> list[Result]:
    """Return the result of each schedule on a checkout, and run only those that `cache` lacks for that code."""
    stored = cache / f"{digest_of(checkout)}.jsonl"
    stored.touch()

    def read() -> dict[str, Result]:
        return {result["schedule"]: result for result in map(json.loads, stored.read_text().splitlines())}

    known = read()
    if missing := [schedule for schedule in schedules if schedule not in known]:
        paths = os.pathsep.join(map(str, (checkout, checkout / "plugins", checkout / SUPPORT)))
        with stored.open("a") as output:
            subprocess.run(
                [sys.executable, "-P", PLAYER],
                input="\n".join(missing).encode(),
                stdout=output,
                cwd=checkout,
                env=os.environ | {"PYTHONPATH": paths},
                timeout=TIMEOUT_S * (len(missing) + 10),
                check=True,
            )
        known = read()
    return [known[schedule] for schedule in schedules]


def compare(candidate: Sequence[Result], baseline: Sequence[Result]) -> dict[str, Any]:
    """Summarize how two checkouts' results on the same schedules differ."""
    pairs = list(zip(candidate, baseline, strict=True))
    far_fewer = {}
    regressions = []
    for new, old in pairs:
        has_far_fewer = new["rollouts"] < LEAST_FRACTION * old["rollouts"]
        if has_far_fewer:
            far_fewer[str(new["seed"])] = [new["rollouts"], old["rollouts"]]
        baseline_goes_on = old["rollouts"] and not old["ending"]  # A start that hangs for good has no ending either.
        # One rollout more or less can depend on a few seconds at the end of the watched time.
        if (has_far_fewer and old["rollouts"] - new["rollouts"] > 1) or (new["ends_needlessly"] and baseline_goes_on):
            regressions.append(new["seed"])
    return {
        "more_rollouts_than": sum(new["rollouts"] > old["rollouts"] for new, old in pairs),
        "fewer_rollouts_than": sum(new["rollouts"] < old["rollouts"] for new, old in pairs),
        "over_10_percent_fewer_than": far_fewer,
        "regressions_from": regressions,
        "ends_unlike": [new["seed"] for new, old in pairs if new["ending"] and not old["ending"]],
        **{f"{name}_of": figure for name, figure in totals(baseline).items()},
    }


def cause_of(ending: str) -> str:
    return next(cause for phrase, cause in CAUSES.items() if phrase in ending)


def totals(results: Sequence[Result]) -> dict[str, Any]:
    return {
        "rollouts": sum(result["rollouts"] for result in results),
        "ended_runs": sum(bool(result["ending"]) for result in results),
        "ends_by_cause": Counter(cause_of(result["ending"]) for result in results if result["ending"]),
        "needless_ends": sum(result["ends_needlessly"] for result in results),
        "needless_ends_by_cause": Counter(
            cause_of(result["ending"]) for result in results if result["ends_needlessly"]
        ),
        "last_resorts": sum(result["last_resorts"] for result in results),
        "violations": sum(bool(result["violation"]) for result in results),
    }


def summarize(candidate: Sequence[Result], baselines: Mapping[str, Sequence[Result]]) -> dict[str, Any]:
    summary: dict[str, Any] = {"schedules": len(candidate), "first_seed": candidate[0]["seed"], **totals(candidate)}
    for name, baseline in baselines.items():
        summary |= {f"{key}_{name}": figure for key, figure in compare(candidate, baseline).items()}
    failing = {str(result["seed"]): result["violation"] for result in candidate if result["violation"]}
    summary["failing_seeds"] = {seed: re.sub(r"/\S+/(output|save)\b", r"\1", text) for seed, text in failing.items()}
    return summary


def has_failed(summary: Mapping[str, Any]) -> bool:
    return any(value for key, value in summary.items() if key == "failing_seeds" or key.startswith("regressions_from_"))


def replay(seed: int) -> int:
    from simulation.patching import simulated
    from simulation.user_plans import draw_user_plan
    from simulation.user_runs import play

    print(plan := draw_user_plan(seed))
    with simulated(verbose=True):
        result = play(seed, plan, lambda event: print(repr(event)))
    print(json.dumps(result, indent=1))
    return int(bool(result["violation"]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--baseline", nargs="+", metavar="SOURCE", help="Revisions or checkouts (default: last release)"
    )
    parser.add_argument("--candidate", default=str(ROOT), metavar="SOURCE", help="The same (default: this checkout)")
    parser.add_argument("--schedules", type=int, default=1000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--cache", type=Path, help="A directory that keeps each result, by the code and the schedule")
    parser.add_argument("--output", type=Path, help="A JSON file to update")
    parser.add_argument("--replay", type=int, metavar="SEED", help="Print one schedule's plan, warnings and events")
    args = parser.parse_args()
    if args.replay is not None:
        return replay(args.replay)
    if args.schedules < 1:
        parser.error(f"--schedules is {args.schedules}, but must be at least 1")
    from simulation.user_plans import draw_user_plan
    from simulation.user_runs import to_json

    seeds = range(args.first_seed, args.first_seed + args.schedules)
    schedules = [to_json(seed, draw_user_plan(seed)) for seed in seeds]
    with tempfile.TemporaryDirectory() as scratch:
        cache = args.cache or Path(scratch)
        cache.mkdir(parents=True, exist_ok=True)
        sources = args.baseline or [LAST_RELEASE]
        checkouts = {Path(source).name: checkout_of(source, Path(scratch)) for source in sources}
        candidate = checkout_of(args.candidate, Path(scratch))
        baselines = {name: results_of(checkout, schedules, cache) for name, checkout in checkouts.items()}
        summary = summarize(results_of(candidate, schedules, cache), baselines)
    if args.output is not None:
        update_json(args.output, summary)
    print(json.dumps(summary, indent=1))
    return int(has_failed(summary))


if __name__ == "__main__":
    sys.exit(main())
