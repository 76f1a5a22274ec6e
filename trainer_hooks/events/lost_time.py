"""The time that failures cost: when a run stood still, and to which failure each second is charged.

A failure is identified by the `seq` of its event, which is called its cause here.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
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
#: Shorter times are rounding errors.
_NEGLIGIBLE_S = 1e-4


class Period(NamedTuple):
    """A phase of the training loop, or with `causes` a time that is lost. `kind` is then a key of `PARTS`."""

    kind: str
    start: float
    end: float
    causes: Collection[int] = ()


class Loss(NamedTuple):
    """The seconds between two times that one failure has cost. Those of a slowdown are an estimate, and may be negative."""

    part: str
    start: float
    end: float
    cause: int
    seconds: float


@dataclass
class Outage:
    """The time for which a failure has kept a cell out of service, or has otherwise slowed the run."""

    cause: int
    start: float
    end: float = math.inf
    is_server: bool = False


def wait_within(gap: Period, phases: Sequence[Period], waiting_phases: Collection[str | None]) -> Period | None:
    """Return the part of `gap` for which the run has waited for a replacement, if any.

    Args:
        gap: A time without a step that ends with the arrival of the replacement.
        waiting_phases: The phases that cannot go on without it. None stands for the time between two phases.
    """
    around: set[str | None] = {phase.kind for phase in phases if phase.start < gap.end <= phase.end}
    if not phases or not (around or {None}).issubset(waiting_phases):  # Early releases logged no phases.
        return None
    edges = [edge for phase in phases for edge in (phase.start, phase.end) if edge < gap.end]
    return gap._replace(start=max([gap.start, *edges]))


def divide(periods: Sequence[Period], start: float, end: float) -> Iterator[Loss]:
    """Charge each lost second between two times once. Failures that hold up the run at the same time share it evenly."""
    edges = {min(end, max(start, edge)) for period in periods for edge in (period.start, period.end)}
    for left, right in pairwise(sorted(edges)):
        if active := [period for period in periods if period.start <= left and right <= period.end]:
            part = min((period.kind for period in active), key=list(PARTS).index)
            causes = {cause for period in active if period.kind == part for cause in period.causes}
            yield from (Loss(part, left, right, cause, (right - left) / len(causes)) for cause in causes)


def divide_slowdown(
    seconds: float, outages: Sequence[Outage], stalls: Sequence[Loss], start: float, end: float
) -> Iterator[Loss]:
    """Charge the seconds by which a rollout was slower to its outages, by how long the run has worked during each."""

    def working_s(outage: Outage) -> float:
        left, right = max(start, outage.start), min(end, outage.end)
        stalled_s = sum(stall.seconds for stall in stalls if left <= stall.start and stall.end <= right)
        return max(right - left - stalled_s, _NEGLIGIBLE_S)

    weights = list(map(working_s, outages))
    for outage, weight in zip(outages, weights, strict=True):
        yield Loss("slowdown", start, end, outage.cause, seconds * weight / sum(weights))


class Costs:
    """The sums of losses. Rollouts vary in length, so a failure's slowdown counts only if its sum is positive."""

    def __init__(self, losses: Iterable[Loss] = ()) -> None:
        self.total_s = 0.0
        self._sums: dict[tuple[int, str], float] = defaultdict(float)
        self.add(losses)

    def add(self, losses: Iterable[Loss], sign: int = 1) -> None:
        """Add these losses, or with a `sign` of -1 take them back."""
        for loss in losses:
            before = self._sums[loss.cause, loss.part]
            after = self._sums[loss.cause, loss.part] = before + sign * loss.seconds
            self.total_s += max(0.0, after) - max(0.0, before)

    def goodput(self, elapsed_s: float) -> float:
        """Return the fraction of `elapsed_s` that is not lost."""
        return round(min(1.0, max(0.0, 1 - self.total_s / elapsed_s)), 6) if elapsed_s > 0 else 1.0

    def by_cause(self) -> dict[int, dict[str, float]]:
        """Return the seconds of each part that each failure has cost. A failure that has cost nothing has no parts."""
        costs: dict[int, dict[str, float]] = {cause: {} for cause, _ in self._sums}
        for cause, parts in costs.items():
            parts |= {part: s for part in PARTS if (s := self._sums.get((cause, part), 0.0)) > _NEGLIGIBLE_S}
        return costs


class Account:
    """What the failures of a run have cost so far. The dashboard and `report` take all such figures from here.

    Attributes:
        elapsed_s: The time that the goodput covers.
        lost_s: The part of it that failures have cost, which is the sum of `costs`.
        costs: As `Costs.by_cause`.
        lost_rollouts: The rollouts whose training each failure has lost.
        unsaved: The rollouts that have been trained since the last checkpoint.
    """

    def __init__(self, losses: list[Loss], elapsed_s: float, lost_rollouts: dict[int, range], unsaved: range) -> None:
        costs = Costs(losses)
        self.elapsed_s, self.lost_s, self.goodput = elapsed_s, costs.total_s, costs.goodput(elapsed_s)
        self.costs, self.lost_rollouts, self.unsaved = costs.by_cause(), lost_rollouts, unsaved
        self._losses = losses

    def periods(self, since: float) -> list[tuple[str, float, float, float]]:
        """Return the losses that end after the time `since`, as (part, start, end, seconds).

        Each failure's slowdown is spread over the rollouts that it has disturbed. The other periods do not overlap.
        """
        stalls: list[Period] = []
        slowed: dict[int, tuple[float, float]] = {}
        for part, start, end, cause, _ in sorted(self._losses, key=lambda loss: loss.start):
            if part == "slowdown":
                slowed[cause] = slowed.get(cause, (start,))[0], end
            elif stalls and stalls[-1].kind == part and start <= stalls[-1].end:
                stalls[-1] = stalls[-1]._replace(end=end)
            else:
                stalls.append(Period(part, start, end))
        periods = [(part, start, end, end - start) for part, start, end, _ in stalls]
        periods += [("slowdown", *times, self.costs[cause].get("slowdown", 0.0)) for cause, times in slowed.items()]
        return [period for period in periods if period[2] > since and period[3] > _NEGLIGIBLE_S]
