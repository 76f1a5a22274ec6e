"""Derive goodput, the cost of each failure, live cells, deaths and redone steps from a run's events."""

from __future__ import annotations

import logging
from collections import deque
from dataclasses import dataclass, field
from itertools import takewhile
from statistics import fmean
from typing import NamedTuple

from trainer_hooks.events.ledger import Ledger, Owner, name_of, owner_of
from trainer_hooks.events.log import Event
from trainer_hooks.events.lost_time import Account, Costs, Loss, Outage, Period, divide, divide_slowdown, wait_within
from trainer_hooks.events.run_state import PER_CELL_KINDS

logger = logging.getLogger(__name__)

#: The number of recent fault-free rollouts whose mean duration is the baseline.
_BASELINE_ROLLOUTS = 20
#: The dashboard skips most of these events, so they must not date the end of a killed launch.
_UNDATED = frozenset((*PER_CELL_KINDS, "refit"))


class _Down(NamedTuple):
    """How many of the actor's cells and of the servers are out of service."""

    trainers: int = 0
    servers: int = 0

    def at_least(self, other: _Down) -> _Down:
        return self if self == other else _Down(*map(max, self, other))


@dataclass
class _Rollout:
    """One rollout's time span, from the last committed step of the previous rollout to its own last committed step.

    Attributes:
        whole: False if its time starts only after its generation, as for the first rollout of a run.
        down: The most trainer cells and servers that were down at once.
        outages: The cells that were down, and the restart that has preceded it.
        incidents: The slow cells and the failed steps and weight updates, which count if no cell was down.
        stalls: The times that are known to be lost, which may overlap.
        gaps: The times that may have been waits, each with the phases in which it was. See `wait_within`.
        losses: What is charged for it at present.
    """

    start: float
    whole: bool
    down: _Down
    outages: list[Outage]
    incidents: list[Outage] = field(default_factory=list)
    stalls: list[Period] = field(default_factory=list)
    gaps: list[tuple[Period, tuple[str | None, ...]]] = field(default_factory=list)
    losses: list[Loss] = field(default_factory=list)
    end: float = 0.0
    rollout_id: int = -1
    steps: int = 0
    is_settled: bool = False

    @property
    def is_disturbed(self) -> bool:
        return bool(self.outages or self.incidents)

    def extend(self, later: _Rollout) -> None:
        """Add the time up to the commit of a further step."""
        self.down = self.down.at_least(later.down)
        self.outages += [outage for outage in later.outages if outage not in self.outages]
        self.incidents += later.incidents
        self.stalls += later.stalls
        self.gaps += later.gaps


class RunHealth:
    """Computes goodput and failure counts from a run's events, which it must see in order. It is not thread-safe.

    Goodput is the fraction of the elapsed time that no failure has cost. Waits, discarded attempts, restarts and lost
    work are measured. If the rest of a disturbed rollout is longer than the mean of the recent fault-free ones, that
    is a slowdown. A disturbed rollout before the first fault-free one is re-estimated from the later fault-free ones.
    Goodput thus estimates the run's speed relative to the same run without failures.

    Attributes:
        servers: The rollout cells of the run, whether live or not.
        ledger: The failures and the time in service of each GPU set.
    """

    def __init__(self) -> None:
        self.servers: set[int] = set()
        self.ledger = Ledger()
        self._trainers: set[int] = set()
        self._down: dict[Owner, Outage] = {}
        self._deaths = self._redone = 0
        self._in_framework, self._has_logged_end = False, True
        self._last_time = 0.0
        self._rollouts: list[_Rollout] = []
        #: What has happened since the last commit or restart. It is None while no time counts, as after a stop.
        self._next: _Rollout | None = None
        self._baseline: deque[float] = deque(maxlen=_BASELINE_ROLLOUTS)
        self._early: list[_Rollout] = []  # The disturbed rollouts that had no baseline yet.
        self._phases: list[Period] = []
        #: By role: the attempt that is under way, and the discarded one until it is repeated.
        self._attempts: dict[str, Event] = {}
        self._discarded: dict[str, Period] = {}
        self._stepped_at = 0.0
        #: The failures that have last interrupted the training, until it goes on, and those that a rollback is due to.
        self._interruptions: list[int] = []
        self._rollback_causes: list[int] = []
        #: By role: the first rollout that is in no checkpoint.
        self._unsaved_from: dict[str, int] = {}
        self._lost_rollouts: dict[int, range] = {}
        self._other_losses: list[Loss] = []  # Those outside of `_rollouts`.
        self._costs, self._elapsed_s = Costs(), 0.0

    @property
    def exclusions(self) -> list[Event]:
        """The `gpus_excluded` events whose exclusions are still in force."""
        return self.ledger.exclusions

    def see(self, event: Event) -> None:
        """Account for the next event."""
        self.ledger.see(event)
        if handler := getattr(self, f"_on_{event.kind}", None):
            handler(event)
        if event.kind not in _UNDATED:
            self._last_time = event.time

    def metrics(self) -> dict[str, float]:
        """Return the goodput and failure metrics. slime and Miles plot keys that start with `perf/` against the rollout.

        The counts of live cells are the minimum during the latest rollout, so that a short outage shows too.
        """
        down = self._count_down()
        for rollout in filter(None, (*self._rollouts[-1:], self._next)):
            down = down.at_least(rollout.down)
        values = {
            "perf/goodput": self._costs.goodput(self._elapsed_s),
            "perf/live_trainer_cells": max(0, len(self._trainers) - down.trainers),
            "perf/cell_deaths": self._deaths,
            "perf/redone_steps": self._redone,
        }
        if self.servers:
            values["perf/live_rollout_cells"] = max(0, len(self.servers) - down.servers)
        return values

    def account(self, killed: int | None = None) -> Account:
        """Return what each failure has cost so far. A launch that has failed has lost what no checkpoint holds.

        A failure is the death or suspension of a cell, the end of a launch, or the start that follows a killed launch.
        Without one of those, a slow cell, a failed step or weight update, or a rollback is a failure of its own.

        Args:
            killed: If the driver is known to be gone, the `seq` that the start of the next launch will have.
        """
        losses, elapsed_s, causes = list(self._other_losses), self._elapsed_s, self._rollback_causes
        if killed is not None and not self._has_logged_end:
            causes = causes or [killed]
            if self._next is not None:
                losses += self._undo(self._next, [killed], self._last_time)
                elapsed_s += max(0.0, self._last_time - self._next.start)
        first = min(self._unsaved_from.values(), default=0)
        unsaved = range(first, self._rollouts[-1].rollout_id + 1 if self._rollouts else first)
        for rollout in self._rollouts:
            is_lost = causes and rollout.rollout_id >= first
            losses += self._undo(rollout, causes, rollout.end) if is_lost else rollout.losses
        return Account(losses, elapsed_s, self._lost_rollouts | dict.fromkeys(causes, unsaved), unsaved)

    def describe_exclusions(self) -> list[str]:
        """Return one line for each set of GPUs that the run has excluded, with the cause."""
        return [
            f"{event['gpus']}, under {name_of(owner_of(event.fields))}: {event['cause']}" for event in self.exclusions
        ]

    def report_exclusions(self) -> None:
        """Log which GPU sets have had failures and which were excluded. Call this at the end of a run."""
        if lines := self.ledger.describe():
            logger.warning("Failures by GPU set, with the most first:\n%s", "\n".join(lines))
        if lines := self.describe_exclusions():
            logger.warning("The run has excluded this hardware:\n%s", "\n".join(lines))

    # -- launches and rollbacks ----------------------------------------------------------------------------------------

    def _on_run_started(self, event: Event) -> None:
        if not self._has_logged_end:
            self._interrupt([event.seq], self._last_time)
        self._in_framework, self._has_logged_end = not event.get("generates", True), False
        self._trainers, self.servers = set(), set(range(event["rollout_cells"]))
        self._down.clear()
        self._charge_downtime("pause", event.time)

    def _on_launch_ended(self, event: Event) -> None:
        if (saved := event.get("saved")) is not None:
            self._unsaved_from = dict.fromkeys(self._unsaved_from, saved + 1)
        if self._has_logged_end:
            self._charge_downtime("pause", event.time)
        if event["outcome"] != "stopped" or event.get("unsaved"):
            self._interrupt([event.seq], event.time)
        self._has_logged_end = True
        if event["outcome"] == "stopped":
            self._on_run_finished(event)

    def _on_run_finished(self, event: Event) -> None:
        self._end_work()
        self._has_logged_end, self._interruptions = True, []
        self._next = None  # The time until a user continues the run is not lost.

    def _on_loaded(self, event: Event) -> None:
        self._charge_downtime("restart", event.time)

    def _on_checkpoint(self, event: Event) -> None:
        self._unsaved_from |= {role: step[0] + 1 for role, step in event["steps"].items() if step is not None}

    def _on_restored(self, event: Event) -> None:
        if self._next is not None and not self._interruptions:  # All cells of a role have died, but not the driver.
            deaths = self._trainer_deaths(self._next.start) or [Outage(event.seq, event.time)]
            self._interrupt([death.cause for death in deaths], deaths[-1].start)
        self._end_work()
        self._charge_downtime("restart", event.time)
        first = 1 + max((step[0] for step in event["steps"].values() if step is not None), default=-1)
        causes, self._rollback_causes = self._rollback_causes or [event.seq], []
        lost = list(takewhile(lambda rollout: rollout.rollout_id >= first, reversed(self._rollouts)))
        for rollout in lost:
            self._costs.add(self._rollouts.pop().losses, -1)
            self._charge(self._undo(rollout, causes, rollout.end))
            self._redone += rollout.steps
        self._lost_rollouts |= dict.fromkeys(causes, range(first, lost[0].rollout_id + 1 if lost else first))
        self._unsaved_from = {role: first for role, step in event["steps"].items() if step is not None}
        self._early = [rollout for rollout in self._early if rollout.rollout_id < first]

    def _interrupt(self, causes: list[int], now: float) -> None:
        """Charge the work since the last commit to the failures that have ended it, and begin their downtime."""
        self._interruptions, self._rollback_causes = causes, self._rollback_causes or causes
        if self._next is not None:
            now = max(now, self._next.start)
            self._charge(self._undo(self._next, causes, now))
            self._begin_rollout(now)
        self._end_work()

    def _charge_downtime(self, part: str, now: float) -> None:
        """After an interruption, charge the time up to `now` to it."""
        if self._next is not None and self._interruptions:
            self._charge(
                list(divide([Period(part, self._next.start, now, self._interruptions)], self._next.start, now))
            )
            self._begin_rollout(now)

    def _end_work(self) -> None:
        self._settle()
        for work in (self._attempts, self._discarded, self._phases):
            work.clear()

    # -- phases and steps ----------------------------------------------------------------------------------------------

    def _on_phase(self, event: Event) -> None:
        if (kind := event.get("phase", "generate")) == "offload":
            return
        end = min(event["at"], event.time)  # The clock of its node may be ahead.
        self._phases.append(Period(kind, end - event["seconds"], end))
        if (latest := self._latest()) is not None and latest.gaps:  # Training ends only after the last commit.
            self._estimate(latest)

    _on_generation_ended = _on_phase

    def _on_attempt(self, event: Event) -> None:
        role = event.get("role", "actor")
        self._attempts[role] = event
        if self._next is None and event["rollout_id"] >= 0:  # The warm-up has negative IDs.
            self._begin_rollout(event.time, whole=False)
        self._interruptions = []
        if (discarded := self._discarded.pop(role, None)) is not None and (rollout := self._next) is not None:
            # The other cells may start the step over for a replacement, which is due to the same death.
            earlier = [cause for stall in rollout.stalls if stall.end == discarded.start for cause in stall.causes]
            causes = [death.cause for death in self._trainer_deaths(discarded.start)] or earlier
            rollout.stalls.append(discarded._replace(end=event.time, causes=causes or discarded.causes))

    def _on_decision(self, event: Event) -> None:
        if event["decision"] == "discard":
            role = event.get("role", "actor")
            self._discarded[role] = Period("discarded", self._attempts.pop(role, event).time, event.time, [event.seq])
            self._redone, self._stepped_at = self._redone + 1, event.time
            self._note_incident(event)

    def _on_committed(self, event: Event) -> None:
        role, self._stepped_at = event.get("role", "actor"), event.time
        # A rollout's next step begins before the commit of the previous one is logged.
        if self._attempts.get(role, event).get("step_index", 0) <= event.get("step_index", 0):
            self._attempts.pop(role, None)
        if self._next is None or event["rollout_id"] < 0:
            return
        self._unsaved_from.setdefault(role, event["rollout_id"])
        if (latest := self._latest()) is not None and latest.rollout_id == event["rollout_id"]:
            latest.extend(self._next)
        else:
            self._settle()
            self._rollouts.append(latest := self._next)
            self._phases = [phase for phase in self._phases if phase.end >= latest.start]
        latest.rollout_id, latest.end = event["rollout_id"], event.time
        latest.steps += 1
        self._interruptions, self._rollback_causes = [], []
        self._begin_rollout(event.time)
        self._estimate(latest)

    def _begin_rollout(self, now: float, *, whole: bool = True) -> None:
        if self._next is not None:
            self._elapsed_s += now - self._next.start
        outages = [*self._down.values(), *(Outage(cause, now) for cause in self._interruptions)]
        self._next = _Rollout(now, whole, self._count_down(), outages)

    # -- cells ---------------------------------------------------------------------------------------------------------

    def _on_cell_dead(self, event: Event) -> None:
        self._deaths += 1
        self._on_cell_suspended(event)
        if self._in_framework and event["side"] == "rollout" and (latest := self._latest()) is not None:
            # A framework's dead server may be logged only at the next weight update.
            latest.outages.append(Outage(event.seq, latest.start, is_server=True))
            self._estimate(latest)

    def _on_cell_suspended(self, event: Event) -> None:
        owner = owner_of(event.fields)
        self._end_outage(owner, event.time)  # A replacement may die too.
        self._down[owner] = outage = Outage(event.seq, event.time, is_server=owner[0] == "rollout")
        if self._next is not None:
            self._next.outages.append(outage)
            self._next.down = self._next.down.at_least(self._count_down())

    def _on_cell_given_up(self, event: Event) -> None:
        self._note_gap(owner_of(event.fields), event.time)

    def _on_cell_restarted(self, event: Event) -> None:
        if self._in_framework and event["side"] == "rollout":  # An update through the disk logs no refit.
            self._end_outage(("rollout", event["cell"]), event.time)

    def _on_heal(self, event: Event) -> None:
        self._trainers.add(event["cell"])
        self._end_outage((event.get("role", "actor"), event["cell"]), event.time)
        if event.get("source") is None:
            self._on_loaded(event)

    def _on_refit(self, event: Event) -> None:
        if event["ok"]:
            self.servers.add(event["rollout_cell"])
            self._end_outage(("rollout", event["rollout_cell"]), event.time)
        else:
            self._note_incident(event)

    def _note_incident(self, event: Event) -> None:
        if self._next is not None:
            self._next.incidents.append(Outage(event.seq, event.time))

    _on_straggler = _note_incident

    def _end_outage(self, owner: Owner, now: float) -> None:
        if owner in self._down:
            self._note_gap(owner, now)
            self._down.pop(owner).end = now

    def _note_gap(self, owner: Owner, now: float) -> None:
        """Note that a replacement has arrived or failed. If no step was under way, the run may have waited for it."""
        if (outage := self._down.get(owner)) is None or self._attempts or self._next is None:
            return
        gap = Period("wait", max(outage.start, self._stepped_at), now, [outage.cause])
        if not outage.is_server and self._discarded:
            self._next.stalls.append(gap)
        elif not outage.is_server:
            self._next.gaps.append((gap, (None, "train", "update")))
        else:
            self._next.gaps.append((gap, ("update",) if self._in_framework else (None,)))
            if self.servers and self._count_down().servers == len(self.servers):
                dead = [other for other in self._down.values() if other.is_server]
                since = max(gap.start, *(other.start for other in dead))
                gap = Period("wait", since, now, [other.cause for other in dead])
                self._next.gaps.append((gap, ("generate", "evaluate")))

    def _trainer_deaths(self, since: float) -> list[Outage]:
        outages = self._next.outages if self._next is not None else []
        return [outage for outage in outages if not outage.is_server and outage.start >= since]

    def _count_down(self) -> _Down:
        trainers = servers = 0
        for role, cell in self._down:
            trainers += role == "actor" and cell in self._trainers
            servers += role == "rollout" and cell in self.servers
        return _Down(trainers, servers)

    # -- charges -------------------------------------------------------------------------------------------------------

    def _latest(self) -> _Rollout | None:
        """Return the rollout of the last commit, as long as later events may still change what is charged for it."""
        return self._rollouts[-1] if self._rollouts and not self._rollouts[-1].is_settled else None

    def _stalls(self, rollout: _Rollout) -> list[Period]:
        return [*rollout.stalls, *filter(None, (wait_within(gap, self._phases, kinds) for gap, kinds in rollout.gaps))]

    def _undo(self, rollout: _Rollout, causes: list[int], end: float) -> list[Loss]:
        """Return the losses of a rollout whose work is lost. Its waits and discarded attempts keep their own causes."""
        return list(divide([*self._stalls(rollout), Period("undone", rollout.start, end, causes)], rollout.start, end))

    def _charge(self, losses: list[Loss]) -> None:
        self._other_losses += losses
        self._costs.add(losses)

    def _estimate(self, rollout: _Rollout) -> None:
        """Replace what is charged for a rollout."""
        if not rollout.is_disturbed:
            return
        stalls = list(divide(self._stalls(rollout), rollout.start, rollout.end))
        working_s = rollout.end - rollout.start - sum(stall.seconds for stall in stalls)
        if not self._baseline:  # Assume that the speed was proportional to the live cells.
            sides = zip(rollout.down, (self._trainers, self.servers), strict=True)
            missing = max((down / len(cells) for down, cells in sides if cells), default=0.0)
            slower_s = working_s * min(1.0, missing)
        else:
            slower_s = working_s - fmean(self._baseline)
            if rollout.is_settled or not rollout.whole:
                slower_s = max(0.0, slower_s)
        suspects = rollout.outages or rollout.incidents[:1]
        self._costs.add(rollout.losses, -1)
        rollout.losses = [*stalls, *divide_slowdown(slower_s, suspects, stalls, rollout.start, rollout.end)]
        self._costs.add(rollout.losses)

    def _settle(self) -> None:
        """Finalize the waits of the latest rollout.

        If the rollout was fault-free, it joins the baseline duration, and the disturbed rollouts that came before any
        baseline are re-estimated.
        """
        if (latest := self._latest()) is None:
            return
        latest.stalls, latest.gaps, latest.is_settled = self._stalls(latest), [], True
        if latest.is_disturbed and not self._baseline:
            self._early.append(latest)
        elif latest.whole and not latest.is_disturbed:
            self._baseline.append(latest.end - latest.start)
            for early in self._early:
                self._estimate(early)
            if len(self._baseline) == _BASELINE_ROLLOUTS:
                self._early.clear()
