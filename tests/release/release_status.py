"""What the results say about a commit: each step's standing, and whether the commit can be released."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import verdicts
from release_steps import Step, Tier
from verdicts import FAILURES, Result


@dataclass(frozen=True)
class Candidate:
    """A commit that is to pass.

    Attributes:
        frameworks: The commit of each framework, by the variable that holds its checkout.
        is_strict: Whether the rotation's steps need a pass on this very commit too.
    """

    commit: str
    frameworks: Mapping[str, str]
    is_strict: bool = False

    def frameworks_of(self, step: Step) -> dict[str, str]:
        return {variable: commit for variable, commit in self.frameworks.items() if step.uses_checkout(variable)}

    def own_result(self, step: Step) -> Result | None:
        """Return the step's last result on this commit, with these frameworks."""
        expected = self.commit, self.frameworks_of(step)
        results = reversed(verdicts.results_of(step))
        return next(
            (result for result in results if (result["commit"], result.get("frameworks", {})) == expected), None
        )

    def result(self, step: Step) -> Result | None:
        """Return the result that decides: this commit's, or else the last one on a commit without edits."""
        committed = [result for result in verdicts.results_of(step) if not verdicts.is_edited(result["commit"])]
        return self.own_result(step) or (committed[-1] if committed else None)

    def standing(self, step: Step) -> Result:
        """Return the deciding result with the step's `tier` and `standing`. Only the standing "passed" is a pass."""
        result = self.result(step)
        return {**(result or {"step": step.name}), "tier": step.tier.value, "standing": self._judge(step, result)}

    def _judge(self, step: Step, result: Result | None) -> str:
        if result is None:
            return "not run"
        if result["status"] != "passed":
            return result["status"]
        if result.get("frameworks", {}) != self.frameworks_of(step):
            return "other framework"
        if any(map(verdicts.is_edited, (result["commit"], *self.frameworks_of(step).values()))):
            return "uncommitted"
        if self.is_strict or step.tier is Tier.RELEASE:
            return "passed" if result["commit"] == self.commit else "other commit"
        return "stale" if verdicts.predates_previous_release(result["commit"]) else "passed"


def blocks_a_release(standing: Result) -> bool:
    must_pass = standing["tier"] == Tier.RELEASE.value
    return standing["standing"] != "passed" if must_pass else standing["standing"] in FAILURES


def line_of(standing: Result) -> str:
    line = f"{standing['step']:24} {standing['tier']:9} {standing['standing']:16}"
    if "status" in standing:
        line += f" {standing['seconds']:5.0f} s  {standing['commit']}  {standing['time'][:10]}  {standing['counts']}"
    return line.rstrip()


def print_standings(standings: Sequence[Result]) -> None:
    """Print a line for each step, and for each tier how much of it is open."""
    print(*map(line_of, standings), sep="\n")
    for tier in Tier:
        if not (of_tier := [standing for standing in standings if standing["tier"] == tier.value]):
            continue
        left = [standing for standing in of_tier if standing["standing"] != "passed"]
        seconds = [standing["seconds"] for standing in left if "seconds" in standing]
        summary = (
            f"In the {tier.value} tier, {len(of_tier) - len(left)} of {len(of_tier)} steps have a pass that counts."
        )
        if seconds:
            summary += f" Of the others, {len(seconds)} have run before, and took {sum(seconds) / 3600:.1f} hours."
        print(summary)


def report_steps(candidate: Candidate, steps: Sequence[Step]) -> int:
    """Print the standings of some steps, and return 1 unless all have passed."""
    print_standings(standings := [candidate.standing(step) for step in steps])
    left = [standing["step"] for standing in standings if standing["standing"] != "passed"]
    print(f"These steps still have to pass: {', '.join(left)}." if left else "All of them have passed.")
    return int(bool(left))


def report_candidate(candidate: Candidate, steps: Sequence[Step]) -> int:
    """Print the standings of all steps, and return 1 if one of them keeps the commit from being released."""
    print_standings(standings := [candidate.standing(step) for step in steps])
    if blocking := [standing["step"] for standing in standings if blocks_a_release(standing)]:
        print(f"Before {candidate.commit} can be released, these steps have to pass: {', '.join(blocking)}.")
    else:
        print(f"{candidate.commit} has passed. `.ci/release --record` names it as a release.")
    return int(bool(blocking))


def report_release(candidate: Candidate, steps: Sequence[Step]) -> int:
    """Print the standings with which the last release was recorded, and return 1 if its commit had not passed."""
    version, commit = verdicts.previous_release()
    print_standings(standings := verdicts.read_record()["last_release"])
    blocking = [standing["step"] for standing in standings if blocks_a_release(standing)]
    outcome = f"{len(blocking)} steps have no pass on it" if blocking else "it has passed"
    print(f"Release {version} is the commit {commit}, and {outcome}.")
    if failed := [step.name for step in steps if candidate.standing(step)["standing"] in FAILURES]:
        print(f"These steps have failed since: {', '.join(failed)}.")
    if candidate.commit != commit:
        print(f"That says nothing about this checkout, {candidate.commit}. `--status --next` judges it.")
    return int(bool(blocking))
