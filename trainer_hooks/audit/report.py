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


@dataclass
class AuditReport:
    """The violated rules, one message each, and counts of events, committed samples, shrinks and heals.

    `finished` says whether the log ends with `run_finished`.
    """

    problems: list[str]
    counts: dict[str, int]
    finished: bool = True

    @property
    def clean(self) -> bool:
        """Whether the audit found no problem."""
        return not self.problems


def audit(
    events: Iterable[Event], *, unfinished: bool = False, shrinks: int | None = None, heals: int | None = None
) -> AuditReport:
    """Check a whole log in one pass.

    Args:
        events: The log, from `iter_events` or `read_events`, which verify the checksum chain.
        unfinished: Accept a log without `run_finished`, and samples that have not been committed yet.
        shrinks: Require that exactly this many cells left a quorum.
        heals: Require that exactly this many cells were healed by a peer.
    """
    counts: Counter[str] = Counter()
    problems: list[str] = []
    kinds = (RunRules, StepRules, MembershipRules, WeightRules, StalenessRules, AheadRules, CheckpointRules, FaultRules)
    groups = [rules(counts) for rules in kinds]
    finished = False
    for event in events:
        finished = event.kind == "run_finished"
        counts[event.kind] += 1
        for rules in groups:
            problems += [f"{event}: {problem}" for problem in rules.see(event)]
    for rules in groups:
        problems += rules.end(unfinished)
    for name, expected in (("shrinks", shrinks), ("heals", heals)):
        if expected not in (None, counts[name]):
            problems.append(f"expected {expected} {name}, the log holds {counts[name]}")
    return AuditReport(problems, dict(sorted(counts.items())), finished)
