"""The account of a run's wall clock: what the run did in each interval, and which failures have cost that time.

Goodput, the cost of each failure and the dashboard's table of times are all sums over these intervals. A failure is
identified by the `seq` of its event, which is called its cause here.
"""

from __future__ import annotations

import bisect
import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from statistics import fmean
from typing import NamedTuple

#: The parts of a failure's cost, with their names for a reader. A second that fits several belongs to the first.
PARTS = {
    "pause": "pauses between launches",
    "restart": "restarts",
    "wait": "waits for replacements",
    "discarded": "discarded attempts",
    "undone": "lost work",
    "slowdown": "slower rollouts",
}
#: Goodput leaves these phases out, unless a failure has cost them.
UNCOUNTED = ("pause", "start", "warm_up")
#: The trainer and the servers can work at the same time. Of one side's phases that overlap, the first counts.
_SIDES = (("offload", "save", "update", "warm_up", "train"), ("evaluate", "generate"))
#: Only some rollouts have these phases, so they say nothing about a slowdown.
_OCCASIONAL = ("save", "evaluate", "warm_up")
#: The number of fault-free rollouts whose mean duration is the baseline.
_BASELINE_ROLLOUTS = 20
#: Shorter times are rounding errors.
_NEGLIGIBLE_S = 1e-4

type Causes = tuple[int, ...]


class Interval(NamedTuple):
    """A time in which the run did one thing.

    Attributes:
        phase: One of `UNCOUNTED`, a phase of either side, one of each side with a space between them, or `other`.
        loss: The key of `PARTS` that says how this time was lost, or "" if its work is kept.
        causes: The failures that share its cost evenly.
    """

    start: float
    end: float
    phase: str
    loss: str = ""
    causes: Causes = ()


@dataclass(slots=True)
class Period:
    """A phase, or with `causes` a time that is lost. `kind` is then a key of `PARTS`.

    Attributes:
        is_logged: Whether an event has reported this phase as complete. Otherwise it is inferred, as from an attempt.
    """

    kind: str
    start: float
    end: float = math.inf
    causes: Causes = ()
    is_logged: bool = False


@dataclass
class Outage:
    """The time for which a failure has kept a cell out of service, or has otherwise slowed the run."""

    cause: int
    start: float
    end: float = math.inf
    is_server: bool = False


@dataclass(eq=False)
class Span:
    """A pause between launches, a start, or the work up to a rollout's last commit or up to the end of its launch.

    A span of work thus begins with the save and the evaluation of the rollout before it, which are called results here.

    Attributes:
        idle: `pause` or `start`, or "" for work.
        after: The rollout whose weights the trainer had at the beginning.
        rollout_id: The rollout whose `steps` it has committed, or -1 if there is none or they were rolled back.
        stalls: The times that are known to be lost, which may overlap.
        gaps: The times that may have been waits for a replacement, each with the phases that cannot go on without
            it. None stands for the time between two phases.
        outages: The cells that were down, and the restart that has preceded it.
        incidents: The slow cells and the failed steps and weight updates, which count if no cell was down.
        missing: The largest fraction of the trainer cells or of the servers that was down.
        abandoned: The failures that have lost its work for good.
        undone: Those, or else the failures that will lose it unless a resume finds a later checkpoint.
        results_undone: The same for its results.
        usual_s: Its seconds without stalls and occasional phases.
        losses: The seconds that it charges, by cause and part. Those of a slowdown may be negative.
    """

    index: int
    start: float
    end: float
    idle: str
    after: int
    rollout_id: int = -1
    steps: int = 0
    phases: list[Period] = field(default_factory=list)
    stalls: list[Period] = field(default_factory=list)
    gaps: list[tuple[Period, Collection[str | None]]] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    incidents: list[Outage] = field(default_factory=list)
    missing: float = 0.0
    abandoned: Causes = ()
    undone: Causes = ()
    results_undone: Causes = ()
    intervals: list[Interval] = field(default_factory=list)
    elapsed_s: float = 0.0
    usual_s: float = 0.0
    losses: dict[tuple[int, str], float] = field(default_factory=dict)

    @property
    def is_disturbed(self) -> bool:
        return bool(self.outages or self.incidents)

    def extend(self, later: Span) -> None:
        """Add the time up to the commit of a further step."""
        self.end, self.missing = later.end, max(self.missing, later.missing)
        self.phases += [phase for phase in later.phases if phase not in self.phases]
        self.outages += [outage for outage in later.outages if outage not in self.outages]
        self.incidents += later.incidents
        self.stalls += later.stalls
        self.gaps += later.gaps

    def divide(self) -> None:
        """Compute the intervals and their sums, without a slowdown."""
        phases = [] if self.idle else self.phases
        stalls = [*self.stalls, *filter(None, (self._wait_within(*gap) for gap in self.gaps))]
        times = {time for period in (*phases, *stalls) for time in (period.start, period.end)}
        self.intervals, self.losses, self.elapsed_s, self.usual_s = [], defaultdict(float), 0.0, 0.0
        for left, right in pairwise(sorted({self.start, self.end, *(t for t in times if self.start < t < self.end)})):
            active = [phase for phase in phases if phase.start <= left < phase.end]
            phase = self.idle or _name({phase.kind for phase in active})
            loss, causes = self._loss([stall for stall in stalls if stall.start <= left < stall.end], active)
            for cause in causes:
                self.losses[cause, loss] += (right - left) / len(causes)
            if loss or phase not in UNCOUNTED:
                self.elapsed_s += right - left
            if loss in ("", "undone") and phase not in _OCCASIONAL:
                self.usual_s += right - left
            if self.intervals and self.intervals[-1][2:] == (phase, loss, causes):
                left = self.intervals.pop().start
            self.intervals.append(Interval(left, right, phase, loss, causes))

    def _loss(self, stalls: list[Period], phases: list[Period]) -> tuple[str, Causes]:
        if stalls:
            part = min((stall.kind for stall in stalls), key=list(PARTS).index)
            return part, tuple(sorted({cause for stall in stalls if stall.kind == part for cause in stall.causes}))
        if not self.undone:
            return "", ()
        causes = self.results_undone if any(map(self._is_result, phases)) else self.undone
        return "undone" if causes else "", causes

    def _is_result(self, phase: Period) -> bool:
        ends_training = phase.kind == "train" and phase.start < self.start
        return phase.is_logged and (phase.kind in ("save", "evaluate") or ends_training)

    def _wait_within(self, gap: Period, waiting_phases: Collection[str | None]) -> Period | None:
        """Return the part of a time without a step for which the run has waited for the replacement that ends it."""
        phases = [phase for phase in self.phases if phase.kind != "offload"]
        around: set[str | None] = {phase.kind for phase in phases if phase.start < gap.end <= phase.end}
        if not any(phase.is_logged for phase in phases) or not (around or {None}).issubset(waiting_phases):
            return None  # Early releases logged no phases.
        edges = [edge for phase in phases for edge in (phase.start, phase.end) if edge < gap.end]
        return Period("wait", max([gap.start, *edges]), gap.end, gap.causes)

    def charge_slowdown(self, seconds: float) -> None:
        """Charge the seconds by which this rollout was slower to its outages, by how long it has worked during each."""
        suspects, kept = self.outages or self.incidents[:1], [part for part in self.intervals if not part.loss]
        weights = [
            _NEGLIGIBLE_S + sum(max(0.0, min(part.end, outage.end) - max(part.start, outage.start)) for part in kept)
            for outage in suspects
        ]
        for outage, weight in zip(suspects, weights, strict=True):
            self.losses[outage.cause, "slowdown"] += seconds * weight / sum(weights)


def _name(kinds: set[str]) -> str:
    names = (next((kind for kind in side if kind in kinds), "") for side in _SIDES)
    return " ".join(filter(None, names)) or "other"


class Account:
    """The spans of a run, which cover its wall clock without a gap, and the sums of their intervals.

    `RunHealth` changes the spans, calls `revise` for each, and calls `settle` before it lets anyone read. A long run
    thus pays only for its latest spans.

    Attributes:
        elapsed_s: The time that the goodput covers.
        lost_s: The part of it that failures have cost, which is the sum of `costs`.
        lost_rollouts: The rollouts whose training each failure has lost.
        unsaved: The rollouts that have been trained since the last checkpoint.
        changed_from: The index of the first span that has changed since a reader has last set this.
    """

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.elapsed_s = self.lost_s = 0.0
        self.lost_rollouts: dict[int, range] = {}
        self.unsaved = range(0)
        self.changed_from = self._stale_from = 0
        self._baseline: list[Span] = []
        self._sums: dict[tuple[int, str], float] = defaultdict(float)

    @property
    def goodput(self) -> float:
        """The fraction of `elapsed_s` that is not lost."""
        return _goodput(self.lost_s, self.elapsed_s)

    def costs(self) -> dict[int, dict[str, float]]:
        """Return the seconds of each part that each failure has cost. A failure that has cost nothing has no parts."""
        causes = dict.fromkeys(cause for span in self.spans for cause, _ in span.losses)
        return {
            cause: {part: s for part in PARTS if (s := self._sums.get((cause, part), 0.0)) > _NEGLIGIBLE_S}
            for cause in causes
        }

    def goodput_by_rollout(self) -> dict[int, float]:
        """Return the goodput up to each rollout's last commit. The last rollout has that of the whole run."""
        curve, lost_s, elapsed_s = {}, 0.0, 0.0
        for span in self.spans:
            lost_s += sum(seconds for key, seconds in span.losses.items() if self._sums[key] > 0)
            elapsed_s += span.elapsed_s
            if span.rollout_id >= 0:
                curve[span.rollout_id] = _goodput(lost_s, elapsed_s)
        return curve | {max(curve): self.goodput} if curve else curve

    def add_phase(self, phase: Period) -> None:
        """Add a phase to the spans that it overlaps. It may be logged long after it has ended."""
        for span in reversed(self.spans):
            if span.end < phase.start and span is not self.spans[-1]:
                break
            if span.start <= phase.end:
                span.phases.append(phase)
                self.revise(span)

    def add_baseline(self, span: Span) -> None:
        """Count a whole rollout without a failure for the usual duration."""
        self._baseline.append(span)
        if len(self._baseline) <= _BASELINE_ROLLOUTS:  # The rollouts before the first of these are compared with them.
            for early in self.spans[: self._baseline[0].index]:
                if early.steps and early.is_disturbed:
                    self.revise(early)

    def merge_last(self) -> None:
        """Make one span of the last two."""
        self._count(later := self.spans.pop(), -1)
        self.spans[-1].extend(later)
        self.revise(self.spans[-1])

    def revise(self, span: Span) -> None:
        """Note that a span has changed."""
        self._stale_from = min(self._stale_from, span.index)

    def settle(self) -> None:
        """Bring the intervals and the sums up to date."""
        stale = self.spans[self._stale_from :]
        for span in stale:
            self._count(span, -1)
            span.divide()
        for span in stale:
            if span.steps and span.is_disturbed and not span.undone:
                span.charge_slowdown(self._slower_s(span))
            self._count(span, 1)
        self.changed_from, self._stale_from = min(self.changed_from, self._stale_from), len(self.spans)

    def _slower_s(self, span: Span) -> float:
        if not self._baseline:  # Assume that the speed was proportional to the live cells.
            return span.usual_s * span.missing
        earlier = bisect.bisect(self._baseline, span.index, key=attrgetter("index"))
        usual = self._baseline[max(0, earlier - _BASELINE_ROLLOUTS) : earlier or _BASELINE_ROLLOUTS]
        slower_s = span.usual_s - fmean(rollout.usual_s for rollout in usual)
        return slower_s if earlier else max(0.0, slower_s)

    def _count(self, span: Span, sign: int) -> None:
        """Add a span to the sums, or take it back. Rollouts vary, so only a positive sum of slowdowns counts."""
        self.elapsed_s += sign * span.elapsed_s
        for key, seconds in span.losses.items():
            before = self._sums[key]
            self._sums[key] += sign * seconds
            self.lost_s += max(0.0, self._sums[key]) - max(0.0, before)


def _goodput(lost_s: float, elapsed_s: float) -> float:
    return round(min(1.0, max(0.0, 1 - lost_s / elapsed_s)), 6) if elapsed_s > _NEGLIGIBLE_S else 1.0
