"""Run the checks that CI leaves out and that need no GPU, and record each verdict with its commit and time.

    .ci/release CHECKOUTS                          before a tag: the steps of the release tier that still have to pass
    .ci/release CHECKOUTS --rotate --minutes 60    the rotation, the oldest verdict first
    .ci/release CHECKOUTS --only PATTERN ...       steps of any tier, such as those that cover a fix
    .ci/release --status                           each step's last result, and whether the source has changed since

A step that has a verdict for the present commit is left out unless you give --again, so an interrupted check continues.
The source is the two packages, pyproject.toml and install.py. It also counts as changed after a run with uncommitted edits.

Only "passed" is a pass. A step with a skipped test is "partly skipped", and one that passes at the commit at which it has
failed is "passed on retry". Random trials draw a new seed, after repeating the last one if that has failed. A verdict for
another commit of a framework than the given or tested one is "other framework".

The exit status is 1 if a step of any tier has failed, or if one of the release tier has not passed on the present source.
With --only or --rotate, it is about the chosen steps, and --only needs such a pass of each.

Several processes may run at once, each with its own --only and --work. The steps slow-* and simulated-gpu-* use two cores.
Run network and the steps with a real SGLang (*-sglang, *-image, slime-trial, miles-rl and benchmarks-steps) alone. The
frameworks give SGLang a port from 15,000 on without holding it, so a server of another step can take that port first.
"""

from __future__ import annotations

import argparse
import fnmatch
import functools
import re
import shutil
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import verdicts
from release_steps import CHECKOUTS, ENVIRONMENTS, STEPS, Step, Tier
from step_runner import ROOT, run_step
from verdicts import FAILURES, Verdict, commit_of

_ENVIRONMENT_LIMIT_S = 1800.0


def commands_of(step: Step) -> str:
    """Return the step's command, and those that build its environments."""
    return "\n".join([step.command, *(ENVIRONMENTS[name] for name in needs(step))])


def commits_of(step: Step, commits: Mapping[str, str]) -> dict[str, str]:
    """Return those of the `commits`, by variable, whose checkouts the step uses."""
    return {variable: commit for variable, commit in commits.items() if f'"${variable}"' in commands_of(step)}


def needs(step: Step) -> list[str]:
    """Return the environments that the step's command names, after the project's own."""
    return [name for name in ENVIRONMENTS if name == "project" or f"$ENVS/{name}/" in step.command]


def standing(step: Step, verdict: Verdict | None, commits: Mapping[str, str]) -> str:
    """Return what the record says about a step, with the frameworks at `commits`."""
    if verdict is None:
        return "not run"
    if verdict["status"] not in FAILURES and verdict.get("frameworks", {}) != commits_of(step, commits):
        return "other framework"
    return verdict["status"]


def has_current_pass(step: Step, verdict: Verdict | None, commits: Mapping[str, str]) -> bool:
    """Return whether the step has passed on the present source, with the frameworks at `commits`."""
    if verdict is None or standing(step, verdict, commits) != "passed":
        return False
    return not verdicts.source_has_changed(verdict)


def _line(step: Step, status: str, verdict: Verdict | None) -> str:
    line = f"{step.name:22} {step.tier.value:9} {status:16}"
    if verdict:
        source = "source changed" if verdicts.source_has_changed(verdict) else "same source"
        line += f" {source:14} {verdict['seconds']:5.0f} s  {verdict['commit']}, {verdicts.age(verdict)}"
        line += f"  {verdict['counts']}"
    return line.rstrip()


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
            "SGLANG_HOST_IP": "127.0.0.1",  # Otherwise SGLang looks for its address through a public one.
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


def run_steps(release: Release, steps: Sequence[Step], again: bool, end: float) -> None:
    """Run the steps that have no verdict for the present commit, and write the record after each."""
    for number, step in enumerate(steps, 1):
        commit, frameworks = commit_of(ROOT), commits_of(step, release.commits)
        before = verdicts.read().get(step.name)
        is_repeat = before is not None and (before["commit"], before.get("frameworks", {})) == (commit, frameworks)
        progress = f"[{number}/{len(steps)}]"
        is_edited = any(one.endswith("+edited") for one in (commit, *frameworks.values()))
        if is_repeat and not (again or is_edited):
            continue
        if missing := release.missing_checkouts(step):
            print(f"{progress} {step.name} needs {' and '.join(missing)}", flush=True)
            continue
        if time.monotonic() > end:
            return
        print(f"{progress} {step.name}: at most {step.minutes} min, log in {release.work}/{step.name}.log", flush=True)
        if (found := release.run(step, verdicts.seeds_after(step, before))) is None:
            continue
        status = found["status"]
        if status not in FAILURES and is_repeat and before and before["status"] in FAILURES:
            status = "passed on retry"
        # Other lines than a count of tests may hold paths of this machine, so only the log has them.
        is_count = re.match(r"\d+ (passed|failed|skipped|errors?)\b", str(found["result"]))
        counts = found["result"].partition(" in ")[0] if is_count else ""
        verdict = dict(status=status, counts=counts, seconds=found["seconds"], commit=commit, time=verdicts.now())
        if "$SEED" in step.command:
            verdict["seed"] = found["seed"]
        if frameworks:
            verdict["frameworks"] = frameworks
        verdicts.add(step.name, verdict)
        print(progress, _line(step, status, verdict), flush=True)


def report(steps: Sequence[Step], commits: Mapping[str, str], all_must_pass: bool) -> int:
    """Print the steps' verdicts, and return the exit status."""
    record, blocking = verdicts.read(), []
    for step in steps:
        verdict = record.get(step.name)
        status = standing(step, verdict, commits)
        print(_line(step, status, verdict))
        must_pass = all_must_pass or step.tier is Tier.RELEASE
        if status in FAILURES or (must_pass and not has_current_pass(step, verdict, commits)):
            blocking.append(step.name)
    for tier in Tier:
        if times := [record[step.name]["seconds"] for step in steps if step.tier is tier and step.name in record]:
            print(
                f"When they last ran, {len(times)} steps of the {tier.value} tier took {sum(times) / 3600:.2f} hours."
            )
    print(f"These steps still have to pass: {', '.join(blocking)}." if blocking else "None of them blocks a release.")
    return int(bool(blocking))


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(".ci/release", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for variable, framework in CHECKOUTS.items():
        meaning = f"a git checkout of {framework.package}, normally at {framework.tested}"
        parser.add_argument(framework.option, dest=variable, type=Path, metavar="CHECKOUT", help=meaning)
    parser.add_argument("--status", action="store_true", help="only read the record")
    chosen = parser.add_mutually_exclusive_group()
    chosen.add_argument("--only", nargs="+", default=[], metavar="PATTERN", help="steps by name, such as 'slime-*'")
    chosen.add_argument("--rotate", action="store_true", help="the steps of the rotation, the oldest first")
    parser.add_argument("--again", action="store_true", help="run the chosen steps although they have a verdict here")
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
            commits[variable] = commit_of(path)
            if not commits[variable] or not (path / package).is_dir():
                parser.error(f"{option} {path} is no git checkout of {package}; clone it, and check out {tested}")

    if args.only:
        shown = steps = [step for step in STEPS if any(fnmatch.fnmatch(step.name, one) for one in args.only)]
    elif args.rotate:
        shown = steps = verdicts.oldest_first([step for step in STEPS if step.tier is Tier.ROTATION], verdicts.read())
    else:
        shown, record = list(STEPS), verdicts.read()
        steps = [step for step in STEPS if step.tier is Tier.RELEASE]
        if not args.again:
            steps = [step for step in steps if not has_current_pass(step, record.get(step.name), commits)]
    if not args.status:
        if not commit_of(ROOT):
            parser.error(f"{ROOT} is no git checkout, so a verdict would have no commit; run this in a clone")
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM also stops the running step.
        end = time.monotonic() + args.minutes * 60
        run_steps(Release(args.work.resolve(), checkouts, commits), steps, args.again, end)
    return report(shown, commits, all_must_pass=bool(args.only))


if __name__ == "__main__":
    sys.exit(main())
