"""Derive goodput, live cells, deaths and redone steps from a run's events."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from statistics import fmean

from trainer_hooks.events.ledger import Ledger, owner_of
from trainer_hooks.events.log import Event

logger = logging.getLogger(__name__)

#: The number of recent fault-free rollouts whose mean duration is the baseline.
_BASELINE_ROLLOUTS = 20


@dataclass
class _Rollout:
    """One rollout's time span, from the last committed step of the previous rollout to its own last committed step.

    Attributes:
        whole: False for a driver's first rollout, whose time starts only after its generation.
        disturbed: Whether a cell was down or slow, a step or a weight update failed, or the run was restarted.
        down: The most trainer cells ("actor") and servers ("rollout") that were down at once.
        discarded_s: Seconds spent on discarded attempts, and on waiting to repeat them.
        causes: The `seq` of the failures that have disturbed it.
        elapsed_s: Its contribution to the elapsed time, which includes the downtime of a restart before it.
        useful_s: Its contribution to the goodput, once the next rollout has begun.
    """

    start: float
    whole: bool
    disturbed: bool
    down: Counter[str] = field(default_factory=Counter)
    end: float = 0.0
    rollout_id: int = -1
    discarded_s: float = 0.0
    causes: set[int] = field(default_factory=set)
    elapsed_s: float = 0.0
    useful_s: float | None = None
    steps: int = 0

    @property
    def working_s(self) -> float:
        return max(0.0, self.end - self.start - self.discarded_s)


class RunHealth:
    """Computes goodput and failure counts from a run's events, which it must see in order. It is not thread-safe.

    Goodput is useful time divided by elapsed time. A fault-free rollout is useful in full. A rollout that a failure
    disturbed counts for the mean duration of the recent fault-free ones, and one that was rolled back counts for
    nothing. A disturbed rollout before the first fault-free one is re-estimated from the later fault-free ones.
    Goodput thus estimates the run's speed relative to the same run without failures.

    Attributes:
        servers: The rollout cells of the run, whether live or not.
        ledger: The failures and the time in service of each GPU set.
    """

    def __init__(self) -> None:
        self.servers: set[int] = set()
        self.ledger = Ledger()
        self._trainers: set[int] = set()
        #: The cells that are down, each with the `seq` of its death or suspension.
        self._down: dict[tuple[str, int], int] = {}
        #: The failures that have interrupted the training, until it goes on.
        self._interruptions: set[int] = set()
        self._has_logged_end = True
        #: The rollouts that were rolled back, each with the failures that have caused that.
        self._rolled_back: list[tuple[_Rollout, set[int]]] = []
        self._deaths = self._redone = 0
        self._rollouts: list[_Rollout] = []
        self._next: _Rollout | None = None  # What has happened since the last commit.
        self._baseline: deque[float] = deque(maxlen=_BASELINE_ROLLOUTS)
        self._early: list[_Rollout] = []  # The disturbed rollouts that had no baseline yet.
        self._attempt_starts: dict[str, float] = {}
        self._discarded_until = 0.0
        self._retrying: set[str] = set()
        self._useful_s = self._elapsed_s = 0.0
        self._clock: float | None = None
        self._in_framework = False

    @property
    def exclusions(self) -> list[Event]:
        """The `gpus_excluded` events whose exclusions are still in force."""
        return self.ledger.exclusions

    def see(self, event: Event) -> None:
        """Account for the next event."""
        self.ledger.see(event)
        if handler := getattr(self, f"_on_{event.kind}", None):
            handler(event)

    def metrics(self) -> dict[str, float]:
        """Return the goodput and failure metrics. slime and Miles plot keys that start with `perf/` against the rollout.

        The counts of live cells are the minimum during the latest rollout, so that a short outage shows too.
        """
        useful_s = self._useful_s + sum(
            self._credit(latest) for latest in self._rollouts[-1:] if latest.useful_s is None
        )
        down = self._count_down()
        for rollout in filter(None, (*self._rollouts[-1:], self._next)):
            down |= rollout.down
        values = {
            "perf/goodput": round(min(1.0, useful_s / self._elapsed_s), 6) if self._elapsed_s > 0 else 1.0,
            "perf/live_trainer_cells": max(0, len(self._trainers) - down["actor"]),
            "perf/cell_deaths": self._deaths,
            "perf/redone_steps": self._redone,
        }
        if self.servers:
            values["perf/live_rollout_cells"] = max(0, len(self.servers) - down["rollout"])
        return values

    def costs(self) -> dict[int, float]:
        """Return the seconds that each failure has cost so far, by the `seq` of its event.

        That event is a cell's death or suspension, the end of a launch, or the start that follows a killed launch. A
        failure costs what the goodput does not count of the rollouts that it has disturbed or rolled back, and at least
        their discarded attempts. Failures that overlap share the cost evenly.
        """
        lost: dict[int, float] = defaultdict(float)
        discarded: dict[int, float] = defaultdict(float)
        for rollout, causes in self._rolled_back:
            for cause in causes:
                lost[cause] += (rollout.useful_s or 0.0) / len(causes)
        for rollout in (*self._rollouts, *(rollout for rollout, _ in self._rolled_back)):
            for cause in rollout.causes:
                useful_s = self._credit(rollout) if rollout.useful_s is None else rollout.useful_s
                lost[cause] += (rollout.elapsed_s - useful_s) / len(rollout.causes)
                discarded[cause] += rollout.discarded_s / len(rollout.causes)
        return {cause: max(seconds, discarded[cause]) for cause, seconds in lost.items()}

    def describe_exclusions(self) -> list[str]:
        """Return one line for each set of GPUs that the run has excluded, with the cause."""
        return [
            f"{event['gpus']}, under {event['side']} cell {event['cell']}: {event['cause']}"
            for event in self.exclusions
        ]

    def report_exclusions(self) -> None:
        """Log which GPU sets have had failures and which were excluded. Call this at the end of a run."""
        if lines := self.ledger.describe():
            logger.warning("Failures by GPU set, with the most first:\n%s", "\n".join(lines))
        if lines := self.describe_exclusions():
            logger.warning("The run has excluded this hardware:\n%s", "\n".join(lines))

    def _count_down(self) -> Counter[str]:
        known = {"actor": self._trainers, "rollout": self.servers}
        return Counter(side for side, cell in self._down if cell in known.get(side, ()))

    def _disturb(self) -> None:
        if self._next is not None:
            self._next.disturbed = True
            self._next.down |= self._count_down()
            self._next.causes.update(self._down.values())

    def _new_rollout(self, now: float, *, whole: bool) -> _Rollout:
        return _Rollout(now, whole, bool(self._down), self._count_down(), causes=set(self._down.values()))

    def _discard(self, role: str, now: float) -> None:
        """Count the time of a role's discarded attempt at a step as lost.

        Seconds that the actor and the critic have both lost are counted once.
        """
        since = max(self._attempt_starts.get(role, now), self._discarded_until)
        self._discarded_until = now
        if self._next is not None:
            self._next.discarded_s += now - max(since, self._next.start)

    def _on_run_started(self, event: Event) -> None:
        self._in_framework = not event.get("generates", True)
        self._trainers, self.servers = set(), set(range(event["rollout_cells"]))
        self._down.clear()
        self._retrying.clear()
        self._next = None
        if not self._has_logged_end:
            self._interruptions.add(event.seq)
        self._has_logged_end = False

    def _on_launch_ended(self, event: Event) -> None:
        self._has_logged_end = True
        self._interruptions.add(event.seq)
        if event["outcome"] == "stopped":
            self._clock = None  # The pause after a requested stop is not lost time.

    def _on_run_finished(self, event: Event) -> None:
        self._has_logged_end = True
        self._clock = None  # The pause before a finished run is extended is not lost time.

    def _on_attempt(self, event: Event) -> None:
        role = event.get("role", "actor")
        if role in self._retrying:
            self._retrying.remove(role)
            self._discard(role, event.time)
        self._attempt_starts[role] = event.time
        if self._next is None and event["rollout_id"] >= 0:  # The warm-up has negative IDs.
            self._next = self._new_rollout(event.time, whole=False)
            if self._clock is None:
                self._clock = event.time
            else:
                self._next.disturbed = True
                self._next.causes |= self._interruptions

    def _on_decision(self, event: Event) -> None:
        if event["decision"] == "discard":
            self._redone += 1
            self._retrying.add(event.get("role", "actor"))
            self._disturb()

    def _on_committed(self, event: Event) -> None:
        if self._next is None or self._clock is None:
            return
        last = self._rollouts[-1] if self._rollouts else None
        if last is not None and last.useful_s is None and last.rollout_id == event["rollout_id"]:
            last.disturbed |= self._next.disturbed
            last.down |= self._next.down
            last.causes |= self._next.causes
            last.discarded_s += self._next.discarded_s
        else:
            self._settle()
            self._rollouts.append(last := self._next)
        last.rollout_id, last.end = event["rollout_id"], event.time
        last.steps += 1
        last.elapsed_s += event.time - self._clock
        self._elapsed_s, self._clock = self._elapsed_s + event.time - self._clock, event.time
        self._next, self._interruptions = self._new_rollout(event.time, whole=True), set()

    def _on_restored(self, event: Event) -> None:
        self._settle()
        if self._next is not None:
            self._interruptions |= self._next.causes
        self._next = None
        self._retrying.clear()
        kept = max((step[0] for step in event["steps"].values() if step is not None), default=-1)
        while self._rollouts and self._rollouts[-1].rollout_id > kept:
            rolled_back = self._rollouts.pop()
            self._useful_s -= rolled_back.useful_s or 0.0
            self._redone += rolled_back.steps
            self._rolled_back.append((rolled_back, set(self._interruptions)))
        self._early = [rollout for rollout in self._early if rollout.rollout_id <= kept]

    def _on_cell_dead(self, event: Event) -> None:
        self._deaths += 1
        self._on_cell_suspended(event)
        if self._in_framework and event["side"] == "rollout" and self._rollouts:
            self._rollouts[-1].disturbed = True  # A framework's dead server is logged only at the next weight update.
            self._rollouts[-1].causes.add(event.seq)

    def _on_cell_suspended(self, event: Event) -> None:
        self._down[owner_of(event.fields)] = event.seq
        self._disturb()

    def _on_straggler(self, event: Event) -> None:
        self._disturb()

    def _on_cell_restarted(self, event: Event) -> None:
        if self._in_framework and event["side"] == "rollout":  # An update through the disk logs no refit.
            self._down.pop(("rollout", event["cell"]), None)

    def _on_heal(self, event: Event) -> None:
        self._trainers.add(event["cell"])
        self._down.pop((event.get("role", "actor"), event["cell"]), None)

    def _on_refit(self, event: Event) -> None:
        if event["ok"]:
            self.servers.add(event["rollout_cell"])
            self._down.pop(("rollout", event["rollout_cell"]), None)
        else:
            self._disturb()

    def _settle(self) -> None:
        """Finalize the useful time of the latest rollout.

        If the rollout was fault-free, it joins the baseline duration, and the disturbed rollouts that came before any
        baseline are re-estimated.
        """
        if not self._rollouts or (last := self._rollouts[-1]).useful_s is not None:
            return
        self._set_useful(last, self._credit(last))
        if last.disturbed and not self._baseline:
            self._early.append(last)
        elif last.whole and not last.disturbed:
            self._baseline.append(last.working_s)
            for early in self._early:
                self._set_useful(early, min(early.working_s, fmean(self._baseline)))
            if len(self._baseline) == _BASELINE_ROLLOUTS:
                self._early.clear()

    def _set_useful(self, rollout: _Rollout, seconds: float) -> None:
        self._useful_s += seconds - (rollout.useful_s or 0.0)
        rollout.useful_s = seconds

    def _credit(self, rollout: _Rollout) -> float:
        if not rollout.disturbed:
            return rollout.working_s
        if self._baseline:
            return fmean(self._baseline)
        # With nothing to compare it with, assume that the speed was proportional to the live cells.
        sides = {"actor": self._trainers, "rollout": self.servers}
        missing = max((rollout.down[side] / len(cells) for side, cells in sides.items() if cells), default=0.0)
        return rollout.working_s * max(0.0, 1 - missing)
