"""The results of `.ci/release`, the committed record of the releases, and what follows from both."""

from __future__ import annotations

import json
import random
import re
import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from release_steps import Step
from step_runner import ROOT, write_record

Result = Mapping[str, Any]
#: `releases` has each version's commit, because a clone may lack the tags. `last_release` has each step's result and
#: standing at the newest of them, and `later` the results that were saved since.
RECORD = ROOT / "benchmarks/results/release.json"
#: This clone's results since the last release, one per line. Git ignores the file.
JOURNAL = ROOT / "runs/release-results.jsonl"
FAILURES = ("failed", "out of time", "passed on retry")
_EDITED = "+edited"


def read_record() -> dict[str, Any]:
    return json.loads(RECORD.read_text())


def previous_release() -> tuple[str, str]:
    """Return the version and the commit of the newest release."""
    return list(read_record()["releases"].items())[-1]


def version() -> str:
    """Return the release number in the source, without importing the package."""
    (number,) = re.findall(r'(?m)^RELEASE = "(.+)"', (ROOT / "plugins/megatron_rollout/version.py").read_text())
    return number


def later_results() -> list[Result]:
    """Return the results since the last release, from the record and the journal, the oldest first."""
    results = read_record()["later"]
    for number, line in enumerate(JOURNAL.read_text().splitlines() if JOURNAL.exists() else [], 1):
        try:
            result = json.loads(line)
        except json.JSONDecodeError:
            raise SystemExit(f"error: line {number} of {JOURNAL} is no JSON; delete that line") from None
        if result not in results:
            results.append(result)
    return sorted(results, key=lambda result: result["time"])


def results_of(step: Step) -> list[Result]:
    """Return all known results of a step, the oldest first."""
    results = [*read_record()["last_release"], *later_results()]
    return [result for result in results if result["step"] == step.name and "status" in result]


def add(result: Result) -> None:
    """Append a result to the journal. Another process may be appending too."""
    JOURNAL.parent.mkdir(exist_ok=True)
    with open(JOURNAL, "a") as journal:
        journal.write(json.dumps(result) + "\n")


def save_results() -> None:
    """Copy the journal into the record, so that another clone can continue."""
    write_record(RECORD, read_record() | {"later": later_results()})


def save_release(commit: str, standings: Sequence[Result]) -> None:
    """Name `commit` as the release of the source's version. Only each step's deciding result is kept."""
    releases = read_record()["releases"] | {version(): commit}
    write_record(RECORD, {"releases": releases, "last_release": standings, "later": []})
    JOURNAL.unlink(missing_ok=True)


def is_edited(commit: str) -> bool:
    return commit.endswith(_EDITED)


def predates_previous_release(commit: str) -> bool:
    """Return whether a commit lacks the previous release's changes. That is assumed if this clone lacks either commit."""
    words = ["git", "merge-base", "--is-ancestor", previous_release()[1], commit]
    return subprocess.run(words, cwd=ROOT, capture_output=True, timeout=60).returncode != 0


def seeds_after(step: Step, before: Result | None) -> list[int]:
    """Return the seeds to run, in order. One that has failed comes first, so that a new seed cannot hide its fault."""
    seeds = [random.randrange(1_000_000)]
    if "$SEED" in step.command and before and "seed" in before and before["status"] in FAILURES:
        seeds.insert(0, before["seed"])
    return seeds


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds")


def commit_of(checkout: Path) -> str:
    """Return a checkout's commit, with "+edited" after uncommitted edits, or "" if it is no checkout.

    Writing the record, or committing it alone, does not count as a change.
    """
    if not (checkout / ".git").exists():
        return ""
    paths = ["--", ".", f":!{RECORD.relative_to(ROOT)}"] if checkout == ROOT else []
    commit = _git(checkout, "log", "-1", "--format=%H", *paths)[:9]
    untracked = "normal" if checkout == ROOT else "no"  # Installing a framework leaves files in its checkout.
    return commit + _EDITED * bool(commit and _git(checkout, "status", "-s", f"-u{untracked}", *paths))


def _git(directory: Path, *words: str) -> str:
    """Return git's output, which is empty on failure."""
    return subprocess.run(["git", *words], cwd=directory, capture_output=True, text=True, timeout=60).stdout.strip()
