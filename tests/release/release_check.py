"""Run every check that needs no GPU, and record which have passed for the present source.

    .ci/release --slime CHECKOUT --miles CHECKOUT --miles-dev CHECKOUT --nemo-rl CHECKOUT [--only PATTERN ...]
    .ci/release --status

Each step records its verdict, counts and time with a hash of its command, of the code that it depends on, and of the commits
of its frameworks. Comments, docstrings and the release's name are left out. A framework whose checkout is not given counts
as its tested commit. A step runs again only if that hash changes, or with --again.

Only "passed" is a pass. A step with a skipped test is "partly skipped", and one that passes with a hash with which it has
failed is "passed on retry". Random trials take their seed from the hash, after repeating the last seed if that has failed.

Several processes may run at once, each with its own --only and --work. The steps ci-fast, ci-e2e, slow-* and simulated-gpu-*
use two cores each. The exit status is 0 if every chosen step has passed.
"""

from __future__ import annotations

import argparse
import fcntl
import fnmatch
import functools
import hashlib
import json
import re
import shutil
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from check_inputs import commit_of, source_files  # noqa: E402
from release_steps import CHECKOUTS, ENVIRONMENTS, STEPS, Step  # noqa: E402
from step_runner import ROOT, run_step, write_record  # noqa: E402

RECORD = ROOT / "benchmarks/results/release.json"
_FAILURES = ("failed", "out of time", "passed on retry")
_ENVIRONMENT_LIMIT_S = 1800.0


def step_hash(step: Step, files: Mapping[str, str], commits: Mapping[str, str]) -> str:
    """Hash the step's commands, the files that it depends on, and the commits of the frameworks that it uses."""
    used = [f"{path} {digest}" for path, digest in files.items() if path.startswith(step.depends_on)]
    lines = [commands_of(step), *used, *commits_of(step, commits).values()]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]


def commands_of(step: Step) -> str:
    """Return the step's command, and those that build its environments."""
    return "\n".join([step.command, *(ENVIRONMENTS[name] for name in needs(step))])


def commits_of(step: Step, commits: Mapping[str, str]) -> dict[str, str]:
    """Return those of the `commits`, by variable, whose checkouts the step uses."""
    return {variable: commit for variable, commit in commits.items() if f'"${variable}"' in commands_of(step)}


def seeds_of(step: Step, entry: Mapping[str, Any] | None, current_hash: str) -> list[int]:
    """Return the seeds to run, in order. A seed that has failed comes first, so that no edit makes us forget it."""
    seed = int(current_hash, 16) % 1_000_000
    if "$SEED" in step.command and entry and entry["status"] in _FAILURES and entry.get("seed", seed) != seed:
        return [entry["seed"], seed]
    return [seed]


def needs(step: Step) -> list[str]:
    """Return the environments that the step's command names, after the project's own."""
    return [name for name in ENVIRONMENTS if name == "project" or f"$ENVS/{name}/" in step.command]


def standing(entry: Mapping[str, Any] | None, current_hash: str) -> str:
    """Return what the record says about a step for the present source."""
    if entry is None:
        return "not run"
    return entry["status"] if entry["hash"] == current_hash else "outdated"


def _line(name: str, status: str, entry: Mapping[str, Any] | None) -> str:
    details = f"{entry['seconds']:6.0f} s  {entry['counts']}" if entry and status == entry["status"] else ""
    return f"{name:28} {status:16} {details}".rstrip()


class Release:
    """Builds the environments and runs the steps, with logs and output under `work`."""

    def __init__(self, work: Path, checkouts: Mapping[str, Path | None], commits: Mapping[str, str]) -> None:
        self.work = work
        self.commits = commits
        self.absent = [variable for variable, path in checkouts.items() if path is None]
        self.variables = {variable: str(path.resolve()) for variable, path in checkouts.items() if path}
        self.variables |= {
            "ENVS": str(work / "envs"),
            "OMP_NUM_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "RAY_ENABLE_AUTO_CONNECT": "0",
        }
        self._build = functools.cache(self._build_environment)

    def missing_checkouts(self, step: Step) -> list[str]:
        """Return the options that would give the step the checkouts that it lacks."""
        return [CHECKOUTS[variable].option for variable in commits_of(step, self.commits) if variable in self.absent]

    def run(self, step: Step, seeds: Sequence[int]) -> dict[str, Any] | None:
        """Run a step with each seed until one does not pass, and return the last outcome with its seed.

        Return None if one of its environments cannot be built.
        """
        if not all(map(self._build, needs(step))):
            return None
        output = self.work / step.name
        for seed in seeds:
            shutil.rmtree(output, ignore_errors=True)
            output.mkdir(parents=True)
            found = self._shell(step.name, step.command, step.minutes * 60, OUT=str(output), SEED=str(seed))
            if found["status"] != "passed":
                break
        return found | {"seed": seed}

    def _build_environment(self, name: str) -> bool:
        found = self._shell(f"environment-{name}", ENVIRONMENTS[name], _ENVIRONMENT_LIMIT_S)
        if found["status"] != "passed":
            print(f"the environment {name} could not be built; see {self.work}/environment-{name}.log", flush=True)
        return found["status"] == "passed"

    def _shell(self, name: str, command: str, limit_s: float, **variables: str) -> dict[str, Any]:
        self.work.mkdir(parents=True, exist_ok=True)
        words = ["bash", "-euo", "pipefail", "-c", command]
        return run_step(words, limit_s, self.work / f"{name}.log", self.variables | variables)


def read_record() -> dict[str, Any]:
    return json.loads(RECORD.read_text()) if RECORD.exists() else {}


def add_to_record(name: str, entry: Mapping[str, Any]) -> None:
    """Replace one step's entry. Another process may be running other steps."""
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        record = read_record() | {name: entry}
        write_record(RECORD, {one.name: record[one.name] for one in STEPS if one.name in record})


def run_steps(release: Release, steps: Sequence[Step], again: bool, end: float) -> None:
    """Run the steps that have no verdict for the present source, and write the record after each."""
    for number, step in enumerate(steps, 1):
        current = step_hash(step, source_files(), release.commits)
        recorded = read_record().get(step.name)
        before = standing(recorded, current)
        progress = f"[{number}/{len(steps)}]"
        if before not in ("not run", "outdated") and not again:
            continue
        if missing := release.missing_checkouts(step):
            print(f"{progress} {step.name} needs {' and '.join(missing)}", flush=True)
            continue
        if time.monotonic() > end:
            return
        print(f"{progress} {step.name}: at most {step.minutes} min, log in {release.work}/{step.name}.log", flush=True)
        if (found := release.run(step, seeds_of(step, recorded, current))) is None:
            continue
        status = "passed on retry" if found["status"] == "passed" and before in _FAILURES else found["status"]
        # Other lines than a count of tests may hold paths of this machine, so only the log has them.
        is_count = re.match(r"\d+ (passed|failed|skipped|errors?)\b", str(found["result"]))
        counts = found["result"].partition(" in ")[0] if is_count else ""
        entry = {"status": status, "counts": counts, "seconds": found["seconds"], "hash": current}
        if "$SEED" in step.command:
            entry["seed"] = found["seed"]
        if commits := commits_of(step, release.commits):
            entry["commits"] = commits
        add_to_record(step.name, entry)
        print(progress, _line(step.name, status, entry), flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(".ci/release", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for variable, framework in CHECKOUTS.items():
        meaning = f"a git checkout of {framework.package}, normally at {framework.tested}"
        parser.add_argument(framework.option, dest=variable, type=Path, metavar="CHECKOUT", help=meaning)
    parser.add_argument("--status", action="store_true", help="only read the record")
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="steps by name, such as 'slime-*'")
    parser.add_argument("--again", action="store_true", help="run the chosen steps although they have a verdict")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="begin no step after this time")
    parser.add_argument("--work", type=Path, default=ROOT / "runs/release", help="for environments, logs and output")
    args = parser.parse_args(argv)
    for pattern in args.only:
        if not fnmatch.filter([step.name for step in STEPS], pattern):
            parser.error(f"--only {pattern} matches no step; --status lists them")
    checkouts = {variable: vars(args)[variable] for variable in CHECKOUTS}
    commits = {variable: framework.tested for variable, framework in CHECKOUTS.items()}
    for variable, (option, package, tested) in CHECKOUTS.items():
        if path := checkouts[variable]:
            commits[variable] = commit_of(path, package)
            if not commits[variable]:
                parser.error(f"{option} {path} is no git checkout of {package}; clone it, and check out {tested}")

    steps = [step for step in STEPS if any(fnmatch.fnmatch(step.name, pattern) for pattern in args.only)]
    if not args.status:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM also stops the running step.
        end = time.monotonic() + args.minutes * 60
        run_steps(Release(args.work.resolve(), checkouts, commits), steps, args.again, end)
    files, record = source_files(), read_record()
    verdicts = {step.name: standing(record.get(step.name), step_hash(step, files, commits)) for step in steps}
    for name, status in verdicts.items():
        print(_line(name, status, record.get(name)))
    passed = sum(status == "passed" for status in verdicts.values())
    print(f"{passed} of {len(steps)} steps have passed for the present source.")
    return int(passed < len(steps))


if __name__ == "__main__":
    sys.exit(main())
