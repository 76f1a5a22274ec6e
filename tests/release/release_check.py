"""Run the checks that CI leaves out and that need no GPU, and say whether a commit has passed.

    .ci/release CHECKOUTS                          the release tier, on the commit that is to be released
    .ci/release CHECKOUTS --rotate                 the steps of the rotation that have not passed since the last release
    .ci/release CHECKOUTS --only PATTERN ...       steps of any tier, such as those that cover a change
    .ci/release --status                           whether the commit of this version's release has passed
    .ci/release --status --next                    whether this commit can be the next release
    .ci/release --record                           write the results into the record, and name the release if it has passed

A commit has passed if every step of the release tier has passed on that very commit, and no step of the rotation has failed
in its last run. Until the version is recorded as a release, --status judges the present commit.

Each result is stored at once in runs/release-results.jsonl, so you can stop with Ctrl-C or --minutes, and continue with the
same command. To continue in another clone, commit the record after --record. A commit of the record alone is no change.

Only "passed" is a pass. The other standings are:

    stale            a pass of the rotation from before the last release
    other commit     a pass on another commit, where this one needs its own
    other framework  a pass with another commit of a framework than the given or tested one
    uncommitted      a pass with uncommitted edits
    partly skipped   a pass with a skipped test
    passed on retry  a pass on a commit on which the step has failed; like "failed" and "out of time", it is a failure

Random trials draw a new seed, after repeating the last one if that has failed. The exit status is 1 unless the commit has
passed. With --only or --rotate, it is 1 unless all chosen steps have passed.

To use two cores, start the same command twice, with different --work. The processes share the steps, and take turns at those
that need the whole machine.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import fnmatch
import functools
import re
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import release_status
import verdicts
from release_status import Candidate
from release_steps import CHECKOUTS, ENVIRONMENTS, STEPS, Step, Tier
from step_runner import ROOT, run_step
from verdicts import FAILURES, commit_of

_ENVIRONMENT_LIMIT_S = 1800.0
_LOCKS = ROOT / "runs/release-locks"


class Runner:
    """Builds the environments and runs the steps, with logs and output under `work`."""

    def __init__(self, work: Path, checkouts: Mapping[str, Path | None]) -> None:
        self.work = work
        self.absent = [variable for variable, path in checkouts.items() if path is None]
        self.variables = {variable: str(path.resolve()) for variable, path in checkouts.items() if path}
        self.variables |= {
            "ENVS": str(work / "envs"),
            "OMP_NUM_THREADS": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "RAY_ENABLE_AUTO_CONNECT": "0",
            "SGLANG_HOST_IP": "127.0.0.1",  # Otherwise SGLang looks for its address through a public one.
        }
        self._build = functools.cache(self._build_environment)

    def missing_checkouts(self, step: Step) -> list[str]:
        """Return the options that would give the step the checkouts that it lacks."""
        return [CHECKOUTS[variable].option for variable in self.absent if step.uses_checkout(variable)]

    def run(self, step: Step, seeds: Sequence[int]) -> dict[str, Any] | None:
        """Run a step with each seed until one does not pass, and return the last outcome with its seed.

        Return None if one of its environments cannot be built.
        """
        if not all(map(self._build, step.environments)):
            return None
        output = self.work / step.name
        for seed in seeds:
            shutil.rmtree(output, ignore_errors=True)
            output.mkdir(parents=True)
            outcome = self._shell(step.name, step.command, step.minutes * 60, OUT=str(output), SEED=str(seed))
            if outcome["status"] != "passed":
                break
        return outcome | {"seed": seed}

    def _build_environment(self, name: str) -> bool:
        outcome = self._shell(f"environment-{name}", ENVIRONMENTS[name], _ENVIRONMENT_LIMIT_S)
        if outcome["status"] != "passed":
            print(f"the environment {name} could not be built; see {self.work}/environment-{name}.log", flush=True)
        return outcome["status"] == "passed"

    def _shell(self, name: str, command: str, limit_s: float, **variables: str) -> dict[str, Any]:
        self.work.mkdir(parents=True, exist_ok=True)
        words = ["bash", "-euo", "pipefail", "-c", command]
        return run_step(words, limit_s, self.work / f"{name}.log", self.variables | variables)


@contextlib.contextmanager
def _locked(path: Path, mode: int) -> Iterator[bool]:
    """Hold a file's lock, and provide whether that succeeded. With LOCK_NB, it fails if another process has the lock."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "w") as file:
        try:
            fcntl.flock(file, mode)
            has_lock = True
        except BlockingIOError:
            has_lock = False
        yield has_lock


def in_running_order(candidate: Candidate, steps: Sequence[Step]) -> list[Step]:
    """Begin with the steps that can share the machine. In each group, those most likely to fail come first.

    These are the steps that failed in their last run, and then those whose last run is the oldest.
    """

    def priority(step: Step) -> tuple[bool, bool, str]:
        result = candidate.result(step) or {}
        return step.alone, result.get("status") not in FAILURES, result.get("time", "")

    return sorted(steps, key=priority)


def run_steps(runner: Runner, candidate: Candidate, steps: Sequence[Step], again: bool, end: float) -> None:
    """Run the steps that have neither a pass that counts nor a result on this commit, and store each result."""
    began = verdicts.now()

    def is_due(step: Step) -> bool:
        result = candidate.own_result(step)
        if again or any(map(verdicts.is_edited, (candidate.commit, *candidate.frameworks_of(step).values()))):
            return result is None or result["time"] < began
        return result is None and candidate.standing(step)["standing"] != "passed"

    def fits(step: Step) -> bool:
        return time.monotonic() + (candidate.result(step) or {}).get("seconds", 0) <= end

    due = in_running_order(candidate, list(filter(is_due, steps)))
    for number, step in enumerate(due, 1):
        progress = f"[{number}/{len(due)}] {step.name}"
        if missing := runner.missing_checkouts(step):
            print(f"{progress} needs {' and '.join(missing)}", flush=True)
            continue
        with _locked(_LOCKS / f"step-{step.name}", fcntl.LOCK_EX | fcntl.LOCK_NB) as is_ours:
            if not (is_ours and is_due(step) and fits(step)):  # Another process may have taken it.
                continue
            with _locked(_LOCKS / "machine", fcntl.LOCK_EX if step.alone else fcntl.LOCK_SH):
                if fits(step):  # The wait for the lock can last as long as another step.
                    print(f"{progress}: at most {step.minutes} min, log in {runner.work}/{step.name}.log", flush=True)
                    _run_and_store(runner, candidate, step)


def _run_and_store(runner: Runner, candidate: Candidate, step: Step) -> None:
    if (outcome := runner.run(step, verdicts.seeds_after(step, candidate.result(step)))) is None:
        return
    if (commit := commit_of(ROOT)) != candidate.commit:
        sys.exit(
            f"error: the checkout changed from {candidate.commit} to {commit} while {step.name} ran, so that result is "
            "dropped. Make changes in another worktree, and see `git status` for files that the step has left."
        )
    status, before = outcome["status"], candidate.own_result(step)
    if status not in FAILURES and before and before["status"] in FAILURES and not verdicts.is_edited(commit):
        status = "passed on retry"
    # Other lines than a count of tests may hold paths of this machine, so only the log has them.
    is_count = re.match(r"\d+ (passed|failed|skipped|errors?)\b", str(outcome["result"]))
    counts = outcome["result"].partition(" in ")[0] if is_count else ""
    result = {"step": step.name, "status": status, "counts": counts, "seconds": outcome["seconds"]}
    result |= {"commit": commit, "time": verdicts.now()}
    if "$SEED" in step.command:
        result["seed"] = outcome["seed"]
    if frameworks := candidate.frameworks_of(step):
        result["frameworks"] = frameworks
    verdicts.add(result)
    print(f"{step.name}: {status} after {outcome['seconds']:.0f} s", flush=True)


def record(candidate: Candidate) -> int:
    """Write the results into the record, and name the commit as its version's release if it has passed."""
    standings = [candidate.standing(step) for step in STEPS]
    version, path = verdicts.version(), verdicts.RECORD.relative_to(ROOT)
    problem = _problem_of_a_release(candidate)
    if not problem and (blocking := sum(map(release_status.blocks_a_release, standings))):
        problem = f"{blocking} steps still have to pass; `--status --next` lists them"
    if problem:
        verdicts.save_results()
        print(f"{path} has the results so far, but no new release, because {problem}.")
        return 1
    verdicts.save_release(candidate.commit, standings)
    print(f"Release {version} is {candidate.commit}. Commit {path}, and run `git tag v{version} {candidate.commit}`.")
    return 0


def _problem_of_a_release(candidate: Candidate) -> str:
    """Return why no results could make this commit a release, or ""."""
    if verdicts.is_edited(candidate.commit):
        return "the checkout has uncommitted edits; commit them first"
    if verdicts.version() in verdicts.read_record()["releases"]:
        return f"{verdicts.version()} is released already; first raise RELEASE in version.py, and commit that"
    return ""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(".ci/release", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for variable, framework in CHECKOUTS.items():
        meaning = f"a git checkout of {framework.package}, normally at {framework.tested}"
        parser.add_argument(framework.option, dest=variable, type=Path, metavar="CHECKOUT", help=meaning)
    parser.add_argument("--status", action="store_true", help="run nothing")
    chosen = parser.add_mutually_exclusive_group()
    chosen.add_argument("--only", nargs="+", default=[], metavar="PATTERN", help="steps by name, such as 'slime-*'")
    chosen.add_argument("--rotate", action="store_true", help="the steps of the rotation, the oldest first")
    chosen.add_argument("--next", action="store_true", help="with --status, judge this commit and not the release")
    chosen.add_argument("--record", action="store_true", help="write benchmarks/results/release.json")
    parser.add_argument("--again", action="store_true", help="run the chosen steps although they have a result")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="begin only steps that should end by then")
    parser.add_argument("--work", type=Path, default=ROOT / "runs/release", help="for environments, logs and output")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = (parser := _parser()).parse_args(argv)
    if args.status and args.record:
        parser.error("--status only reads the record, and --record writes it; give one of them")
    for pattern in args.only:
        if not fnmatch.filter([step.name for step in STEPS], pattern):
            parser.error(f"--only {pattern} matches no step; --status --next lists them")
    if not (commit := commit_of(ROOT)):
        parser.error(f"{ROOT} is no git checkout, so it has no commit to judge; run this in a clone")
    checkouts = {variable: vars(args)[variable] for variable in CHECKOUTS}
    frameworks = {variable: framework.tested for variable, framework in CHECKOUTS.items()}
    for variable, (option, package, tested) in CHECKOUTS.items():
        if path := checkouts[variable]:
            frameworks[variable] = commit_of(path)
            if not frameworks[variable] or not (path / package).is_dir():
                parser.error(f"{option} {path} is no git checkout of {package}; clone it, and check out {tested}")
    candidate = Candidate(commit, frameworks, is_strict=bool(args.only))
    if args.record:
        return record(candidate)

    is_whole_tier = not (args.only or args.rotate)
    if args.only:
        steps = [step for step in STEPS if any(fnmatch.fnmatch(step.name, pattern) for pattern in args.only)]
    else:
        steps = [step for step in STEPS if step.tier is (Tier.ROTATION if args.rotate else Tier.RELEASE)]
    if not args.status:
        if is_whole_tier and (problem := _problem_of_a_release(candidate)):
            parser.error(f"the release tier's passes hold only for their commit, and {problem}, or use --only")
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM also stops the running step.
        end = time.monotonic() + args.minutes * 60
        with _locked(args.work / "lock", fcntl.LOCK_EX | fcntl.LOCK_NB) as is_free:
            if not is_free:
                parser.error(f"another process uses --work {args.work}, and its environments; name another folder")
            run_steps(Runner(args.work.resolve(), checkouts), candidate, steps, args.again, end)
    if not is_whole_tier:
        return release_status.report_steps(candidate, steps)
    if not args.next and verdicts.version() == verdicts.previous_release()[0]:
        return release_status.report_release(candidate, STEPS)
    return release_status.report_candidate(candidate, STEPS)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("Interrupted. The finished steps keep their results, and the same command continues.", file=sys.stderr)
        sys.exit(130)
