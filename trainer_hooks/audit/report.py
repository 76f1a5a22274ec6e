"""Apply all audit rules to an event log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from trainer_hooks.audit.checkpoints import CheckpointRules
from trainer_hooks.audit.faults import FaultRules
from trainer_hooks.audit.membership import MembershipRules
from trainer_hooks.audit.rules import RunRules
from trainer_hooks.audit.staleness import AheadRules, StalenessRules
from trainer_hooks.audit.steps import StepRules
from trainer_hooks.audit.weights import WeightRules
from trainer_hooks.events.log import Event

_RULES = (RunRules, StepRules, MembershipRules, WeightRules, StalenessRules, AheadRules, CheckpointRules, FaultRules)

#: What a clean audit does not show, by the count that calls for the note.
_NOTES = {
    "data_changed": "the training data has changed since a checkpoint, and the events `data_changed` say how",
    "inexact": "some steps ran with fewer cells or other shards, so the run is not bitwise reproducible",
    "steps of the framework": "the framework itself took the steps. The log shows that each rollout was trained once, and "
    "from which checkpoint. It cannot show which cell trained a sample, or that the cells' weights agree",
}


@dataclass
class AuditReport:
    """The violated rules, one message each, and counts of events, committed samples, shrinks and heals.

    `finished` says whether the log ends with `run_finished`, or with a stop.
    """

    problems: list[str]
    counts: dict[str, int]
    finished: bool = True

    @property
    def clean(self) -> bool:
        """Whether the audit found no problem."""
        return not self.problems

    @property
    def notes(self) -> list[str]:
        """The limits of this audit."""
        return [note for count, note in _NOTES.items() if self.counts.get(count)]


class Auditor:
    """Applies all rules to the events of a log in order, and can report on them at any point."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        #: The problems that no later event can resolve. A report adds those that depend on where the log ends.
        self.problems: list[str] = []
        self._groups = [rules(self.counts) for rules in _RULES]
        self._finished = self._is_stopped = False

    def see(self, event: Event) -> None:
        if event.kind in ("run_started", "launch_ended"):
            self._is_stopped = event.get("outcome") == "stopped"
        self._finished = self._is_stopped or event.kind == "run_finished"
        self.counts[event.kind] += 1
        for rules in self._groups:
            self.problems += [f"{event}: {problem}" for problem in rules.see(event)]

    def report(self, unfinished: bool) -> AuditReport:
        """Return the report on the events so far. `unfinished` is as in `audit`."""
        unfinished |= self._is_stopped
        problems = self.problems + [problem for rules in self._groups for problem in rules.end(unfinished)]
        return AuditReport(problems, dict(sorted(self.counts.items())), self._finished)


def audit(
    events: Iterable[Event], *, unfinished: bool = False, shrinks: int | None = None, heals: int | None = None
) -> AuditReport:
    """Check a whole log in one pass.

    Args:
        events: The log, from `iter_events` or `read_events`, which verify the checksum chain.
        unfinished: Accept a log without `run_finished`, and samples that have not been committed yet. The log of a
            stopped run is always accepted.
        shrinks: Require that exactly this many cells left a quorum.
        heals: Require that exactly this many cells were healed by a peer.
    """
    auditor = Auditor()
    for event in events:
        auditor.see(event)
    report = auditor.report(unfinished)
    for name, expected in (("shrinks", shrinks), ("heals", heals)):
        if expected not in (None, count := report.counts.get(name, 0)):
            report.problems.append(f"expected {expected} {name}, the log holds {count}")
    return report
