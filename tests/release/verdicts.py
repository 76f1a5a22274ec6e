"""The record of `.ci/release`: each step's last verdict, and what follows from it."""

from __future__ import annotations

import fcntl
import json
import random
import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from release_steps import STEPS, Step
from step_runner import ROOT, write_record

Verdict = Mapping[str, Any]
RECORD = ROOT / "benchmarks/results/release.json"
FAILURES = ("failed", "out of time", "passed on retry")
#: What users install. A change to these files ends the passes of the release tier.
SOURCE = ("plugins", "trainer_hooks", "pyproject.toml", "install.py")


def read() -> dict[str, Verdict]:
    return json.loads(RECORD.read_text()) if RECORD.exists() else {}


def add(name: str, verdict: Verdict) -> None:
    """Replace one step's verdict. Another process may be running other steps."""
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        record = read() | {name: verdict}
        write_record(RECORD, {step.name: record[step.name] for step in STEPS if step.name in record})


def source_has_changed(verdict: Verdict) -> bool:
    """Return whether the source in the working tree may differ from the source that the step ran on.

    That cannot be ruled out if the step ran with uncommitted edits, or if this clone lacks its commit.
    """
    if verdict["commit"].endswith("+edited"):
        return True
    diff = subprocess.run(
        ["git", "diff", "--quiet", verdict["commit"], "--", *SOURCE], cwd=ROOT, capture_output=True, timeout=60
    )
    new_files = _git(ROOT, "ls-files", "--others", "--exclude-standard", "--", *SOURCE)
    return diff.returncode != 0 or bool(new_files)


def oldest_first(steps: Sequence[Step], record: Mapping[str, Verdict]) -> list[Step]:
    """Sort by the time of the last verdict, beginning with the steps that have none."""
    return sorted(steps, key=lambda step: record[step.name]["time"] if step.name in record else "")


def seeds_after(step: Step, before: Verdict | None) -> list[int]:
    """Return the seeds to run, in order. One that has failed comes first, so that a new seed cannot hide its fault."""
    seeds = [random.randrange(1_000_000)]
    if "$SEED" in step.command and before and "seed" in before and before["status"] in FAILURES:
        seeds.insert(0, before["seed"])
    return seeds


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def age(verdict: Verdict) -> str:
    """Say how many days and commits ago the verdict was given."""
    days = (datetime.now(UTC) - datetime.fromisoformat(verdict["time"])).total_seconds() / 86400
    later = _git(ROOT, "rev-list", "--count", f"{verdict['commit'].partition('+')[0]}..HEAD", *_without_record(ROOT))
    return f"{days:.1f} days and {later or 'unknown'} commits ago"


def commit_of(checkout: Path) -> str:
    """Return a checkout's commit, with "+edited" after uncommitted edits, or "" if it is no checkout.

    Recording a verdict, or committing that, does not count as a change.
    """
    if not (checkout / ".git").exists():
        return ""
    paths = _without_record(checkout)
    commit = _git(checkout, "log", "-1", "--format=%H", *paths)[:9]
    untracked = "normal" if checkout == ROOT else "no"  # Installing a framework leaves files in its checkout.
    return commit + "+edited" * bool(commit and _git(checkout, "status", "-s", f"-u{untracked}", *paths))


def _without_record(checkout: Path) -> list[str]:
    return ["--", ".", f":!{RECORD.relative_to(ROOT)}"] if checkout == ROOT else []


def _git(directory: Path, *words: str) -> str:
    """Return git's output, which is empty on failure."""
    return subprocess.run(["git", *words], cwd=directory, capture_output=True, text=True, timeout=60).stdout.strip()
