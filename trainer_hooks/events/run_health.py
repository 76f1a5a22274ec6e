"""Keep a run's `Account`, and count its live cells, deaths and redone steps, from its events."""

from __future__ import annotations

import logging
import math
from itertools import takewhile
from typing import NamedTuple

from trainer_hooks.events.account import Account, Causes, Outage, Period, Span
from trainer_hooks.events.ledger import Ledger, Owner, name_of, owner_of
from trainer_hooks.events.log import Event

logger = logging.getLogger(__name__)

#: The events of the training loop, apart from its phases.
_WORK = frozenset(("generation_began", "accepted", "attempt", "committed"))


class _Down(NamedTuple):
    """How many of the actor's cells and of the servers are out of service."""

    trainers: int = 0
    servers: int = 0

    def at_least(self, other: _Down) -> _Down:
        return self if self == other else _Down(*map(max, self, other))


class RunHealth:
    """Follows a run's events, which it must see in order. It is not thread-safe.

    Attributes:
        servers: The rollout cells of the run, whether live or not.
        ledger: The failures and the time in service of each GPU set.
    """

    def __init__(self) -> None:
        self.servers: set[int] = set()
        self.ledger = Ledger()
        self._trainers: set[int] = set()
        self._down: dict[Owner, Outage] = {}
        #: The most that were down at once: in the latest rollout, and since its last commit.
        self._most_down = self._most_down_since = _Down()
        self._deaths = self._redone = 0
        self._in_framework, self._has_logged_end = False, True
        #: Whether a step has begun: in this launch, and since the run was last stopped.
        self._has_stepped = self._is_timed = False
        #: Whether this launch has logged no work yet.
        self._is_starting = False
        self._account = Account()
        self._now = self._worked_at = self._stepped_at = 0.0
        #: The closed spans of work that a rollback could still lose, and the last one while further steps may extend it.
        self._undoable: list[Span] = []
        self._latest: Span | None = None
        #: The spans that are lost unless a resume finds a later checkpoint.
        self._doomed: list[Span] = []
        self._trained = -1
        #: The generations and the attempts that are under way, and when the save began for which they were left.
        self._generations: dict[tuple[int, bool], Period] = {}
        self._attempts: dict[str, tuple[Period, int]] = {}
        self._left_at = math.inf
        #: By role: the discarded attempt, until it is repeated.
        self._discarded: dict[str, Period] = {}
        #: The failures that have last interrupted the training, until it goes on, and those that a rollback is due to.
        self._interruptions: Causes = ()
        self._rollback_causes: Causes = ()
        #: By role: the first rollout that is in no checkpoint.
        self._unsaved_from: dict[str, int] = {}
        self._lost_rollouts: dict[int, range] = {}

    def see(self, event: Event) -> None:
        self.ledger.see(event)
        kind = event.kind
        if not self._account.spans:
            self._now = event.time
            self._account.spans.append(Span(0, event.time, event.time, "pause", -1))
        if kind == "run_started" and not self._has_logged_end:
            self._interrupt((event.seq,), "pause", self._now)
        self._now = max(self._now, event.time)  # The next launch may run on a node whose clock is behind.
        self._account.revise(self._open)
        if kind in _WORK:
            self._note_work(self._now if kind == "generation_began" or self._open.idle == "start" else None)
        if handler := getattr(self, f"_on_{kind}", None):
            handler(event)

    def metrics(self) -> dict[str, float]:
        """Return the goodput and the `counts`. slime and Miles plot keys that start with `perf/` against the rollout."""
        return {"perf/goodput": self.account().goodput, **self.counts()}

    def counts(self) -> dict[str, float]:
        """Return the counts of failures, and the fewest live cells since the latest rollout began."""
        down = self._most_down.at_least(self._most_down_since)
        values: dict[str, float] = {
            "perf/live_trainer_cells": max(0, len(self._trainers) - down.trainers),
            "perf/cell_deaths": self._deaths,
            "perf/redone_steps": self._redone,
        }
        if self.servers:
            values["perf/live_rollout_cells"] = max(0, len(self.servers) - down.servers)
        return values

    def account(self, killed: int | None = None, last_beat: float = 0.0) -> Account:
        """Return the account, which is valid until the next event. A failed launch has lost what no checkpoint holds.

        A failure is the death or suspension of a cell, the end of a launch, or the start that follows a killed launch.
        Without one of those, a slow cell, a failed step or weight update, or a rollback is a failure of its own.

        Args:
            killed: If the driver is known to be gone, the `seq` that the start of the next launch will have.
            last_beat: When that driver was last alive. Otherwise the account ends with the last event.
        """
        account = self._account
        if not account.spans:
            return account
        kills = () if killed is None or self._has_logged_end else (killed,)
        self._end_span(max(self._now, last_beat) if kills else self._now, kills)
        causes, first = self._rollback_causes or kills, min(self._unsaved_from.values(), default=0)
        self._lose(first, causes)
        account.unsaved = range(first, max(first, self._trained + 1))
        account.lost_rollouts = self._lost_rollouts | dict.fromkeys(causes, account.unsaved)
        account.settle()
        return account

    def describe_exclusions(self) -> list[str]:
        """Return one line for each set of GPUs that the run has excluded, with the cause."""
        return [
            f"{event['gpus']}, under {name_of(owner_of(event.fields))}: {event['cause']}"
            for event in self.ledger.exclusions
        ]

    def report_exclusions(self) -> None:
        """Log which GPU sets have had failures and which were excluded. Call this at the end of a run."""
        if lines := self.ledger.describe():
            logger.warning("Failures by GPU set, with the most first:\n%s", "\n".join(lines))
        if lines := self.describe_exclusions():
            logger.warning("The run has excluded this hardware:\n%s", "\n".join(lines))

    # -- spans ---------------------------------------------------------------------------------------------------------

    @property
    def _open(self) -> Span:
        return self._account.spans[-1]

    def _end_span(self, end: float, abandoned: Causes = ()) -> None:
        """Set the end of the open span, and the failures that have ended its work."""
        span = self._open
        end, abandoned = max(span.start, end), () if span.idle else abandoned
        if (end, abandoned) != (span.end, span.abandoned):
            span.end, span.abandoned, span.undone = end, abandoned, abandoned
            self._account.revise(span)

    def _begin_span(self, idle: str = "", at: float | None = None, abandoned: Causes = ()) -> None:
        """Close the open span, now or `at` an earlier time, and open the next one."""
        spans = self._account.spans
        self._end_span(self._now if at is None else at, abandoned)
        if not (before := self._open).idle:
            self._undoable.append(before)
        spans.append(span := Span(len(spans), before.end, before.end, "", self._trained, missing=self._missing()))
        span.phases = [*self._generations.values(), *(attempt for attempt, _ in self._attempts.values())]
        span.outages = [*self._down.values(), *(Outage(cause, span.start) for cause in self._interruptions)]
        if idle:
            self._idle(idle)

    def _idle(self, idle: str) -> None:
        """Make the open span a pause or a start, which is lost if it follows an interruption."""
        span, part = self._open, "pause" if idle == "pause" else "restart"
        span.idle = idle
        span.stalls = [Period(part, span.start, causes=self._interruptions)] if self._interruptions else []

    def _note_work(self, began: float | None) -> None:
        """Note an event of the training loop. A start lasts until the first work `began`, as it may wait for servers."""
        if self._is_starting and began is not None and not self._has_logged_end:
            self._idle("start")
            self._begin_span(at=began)
        self._is_starting, self._worked_at, self._left_at = False, self._now, math.inf

    def _lose(self, first: int, causes: Causes) -> None:
        """Mark the training from the rollout `first` on as lost to these failures, in place of earlier such marks."""
        lost = list(
            takewhile(lambda span: causes and max(span.rollout_id, span.after) >= first, reversed(self._undoable))
        )
        if not self._open.idle and self._open.after >= first:
            lost.append(self._open)
        for span, due_to in (dict.fromkeys(self._doomed, ()) | dict.fromkeys(lost, causes)).items():
            marks = span.abandoned or due_to, due_to if span.after >= first else ()
            if marks != (span.undone, span.results_undone):
                span.undone, span.results_undone = marks
                self._account.revise(span)
        self._doomed = lost

    def _close_rollout(self) -> None:
        """Note that no further step extends the latest rollout."""
        latest, self._latest = self._latest, None
        if latest is not None and not latest.is_disturbed and not self._account.spans[latest.index - 1].idle:
            self._account.add_baseline(latest)

    # -- launches and rollbacks ----------------------------------------------------------------------------------------

    def _on_run_started(self, event: Event) -> None:
        self._in_framework, self._has_logged_end, self._has_stepped = not event.get("generates", True), False, False
        # Where the framework itself takes the steps, no heal announces a cell.
        self._trainers = set() if event.get("votes", True) else set(range(event["trainer_cells"]))
        self.servers = set(range(event["rollout_cells"]))
        self._down.clear()
        self._is_starting = True
        self._begin_span("start")

    def _on_launch_ended(self, event: Event) -> None:
        if (saved := event.get("saved")) is not None:
            self._unsaved_from = dict.fromkeys(self._unsaved_from, saved + 1)
        is_planned = event["outcome"] == "stopped" or event.get("planned")
        if not is_planned or event.get("unsaved"):
            self._interrupt((event.seq,), "pause", self._now)
        self._has_logged_end = True
        if is_planned:
            self._on_run_finished(event)

    def _on_run_finished(self, event: Event) -> None:
        self._end_work()
        # The time until a user continues the run is not lost.
        self._has_logged_end, self._is_timed, self._interruptions = True, False, ()
        self._begin_span("pause")

    def _on_loaded(self, event: Event) -> None:
        if not self._has_stepped and not self._has_logged_end:  # The start lasts until the last cell has loaded.
            self._idle("start")
            self._begin_span()

    def _on_checkpoint(self, event: Event) -> None:
        self._unsaved_from |= {role: step[0] + 1 for role, step in event["steps"].items() if step is not None}
        began = event.time - event.get("seconds", math.inf)
        if began >= self._worked_at:  # A launch's last save has no phase.
            self._account.add_phase(Period("save", began, event.time, is_logged=True))
            self._left_at = min(self._left_at, began)

    def _on_restored(self, event: Event) -> None:
        if self._has_stepped:  # All cells of a role have died, but not the driver.
            deaths = self._trainer_deaths(self._open.start) or [Outage(event.seq, event.time)]
            self._interrupt(tuple(death.cause for death in deaths), "start", deaths[-1].start)
            self._has_stepped = False
        first = 1 + max((step[0] for step in event["steps"].values() if step is not None), default=-1)
        causes, self._rollback_causes = self._rollback_causes or (event.seq,), ()
        self._lost_rollouts |= dict.fromkeys(causes, range(first, max(first, self._trained + 1)))
        self._unsaved_from = {role: first for role, step in event["steps"].items() if step is not None}
        self._trained = first - 1
        self._on_loaded(event)
        self._lose(first, causes)
        while self._doomed:
            span = self._doomed.pop()
            self._redone += span.steps if span.rollout_id >= 0 else 0
            span.abandoned, span.rollout_id = span.undone, -1
        while self._undoable and self._undoable[-1].results_undone:
            self._undoable.pop()

    def _interrupt(self, causes: Causes, idle: str, at: float) -> None:
        """Charge the work since the last commit to the failures that have ended it, and begin their downtime."""
        self._interruptions = causes if self._is_timed else ()
        self._rollback_causes = self._rollback_causes or causes
        self._end_work()
        self._begin_span(idle, at, causes)

    def _end_work(self) -> None:
        self._close_rollout()
        for period in (*self._generations.values(), *(attempt for attempt, _ in self._attempts.values())):
            period.end = min(self._now, self._left_at)
        for work in (self._generations, self._attempts, self._discarded):
            work.clear()

    # -- phases and steps ----------------------------------------------------------------------------------------------

    def _on_phase(self, event: Event) -> None:
        end = min(event["at"], event.time)  # The clock of its node may be ahead.
        kind = event.get("phase") or _generation_phase(event)
        if kind != "offload":  # The ranks also offload while they start.
            self._note_work(end - event["seconds"])
        self._account.add_phase(Period(kind, end - event["seconds"], end, is_logged=True))

    def _on_generation_began(self, event: Event) -> None:
        key = event["rollout_id"], event["evaluation"]
        if key not in self._generations:
            self._generations[key] = period = Period(_generation_phase(event), event.time)
            self._account.add_phase(period)

    def _on_generation_ended(self, event: Event) -> None:
        self._on_phase(event)  # That revises each span from this end on.
        if period := self._generations.pop((event["rollout_id"], event["evaluation"]), None):
            period.end = min(event["at"], event.time)

    def _on_attempt(self, event: Event) -> None:
        role = event.get("role", "actor")
        self._end_attempt(role)
        attempt = Period("train" if event["rollout_id"] >= 0 else "warm_up", self._now)
        self._attempts[role] = attempt, event.get("step_index", 0)
        self._account.add_phase(attempt)
        self._has_stepped, self._is_timed, self._interruptions = True, True, ()
        if (discarded := self._discarded.pop(role, None)) is not None:
            # The other cells may start the step over for a replacement, which is due to the same death.
            stalls = self._open.stalls
            earlier = [cause for stall in stalls if stall.end == discarded.start for cause in stall.causes]
            causes = [death.cause for death in self._trainer_deaths(discarded.start)] or earlier
            stalls.append(Period("discarded", discarded.start, self._now, tuple(causes) or discarded.causes))

    def _end_attempt(self, role: str) -> float:
        """End a role's attempt, if one is under way, and return when it began."""
        attempt, _ = self._attempts.pop(role, (Period("train", self._now), 0))
        attempt.end = self._now
        return attempt.start

    def _on_decision(self, event: Event) -> None:
        if event["decision"] == "discard":
            role = event.get("role", "actor")
            self._discarded[role] = Period("discarded", self._end_attempt(role), causes=(event.seq,))
            self._redone, self._stepped_at = self._redone + 1, event.time
            self._note_incident(event)

    def _on_committed(self, event: Event) -> None:
        role, rollout_id, self._stepped_at = event.get("role", "actor"), event["rollout_id"], event.time
        # A rollout's next step begins before the commit of the previous one is logged.
        if self._attempts.get(role, (None, 0))[1] <= event.get("step_index", 0):
            self._end_attempt(role)
        if self._open.idle or rollout_id < 0:  # The warm-up has negative IDs.
            return
        self._unsaved_from.setdefault(role, rollout_id)
        if self._latest is not None and self._latest.rollout_id == rollout_id:
            self._account.merge_last()
            self._most_down = self._most_down.at_least(self._most_down_since)
        else:
            self._close_rollout()
            self._most_down = self._most_down_since
        self._latest, self._most_down_since = self._open, self._count_down()
        self._latest.rollout_id = self._trained = rollout_id
        self._latest.steps += 1
        self._interruptions = self._rollback_causes = ()
        self._begin_span()

    # -- cells ---------------------------------------------------------------------------------------------------------

    def _on_cell_dead(self, event: Event) -> None:
        self._deaths += 1
        self._on_cell_suspended(event)
        if self._in_framework and event["side"] == "rollout" and (latest := self._latest) is not None:
            # A framework's dead server may be logged only at the next weight update.
            latest.outages.append(Outage(event.seq, latest.start, is_server=True))
            self._account.revise(latest)

    def _on_cell_suspended(self, event: Event) -> None:
        owner = owner_of(event.fields)
        self._end_outage(owner, event.time)  # A replacement may die too.
        self._down[owner] = outage = Outage(event.seq, event.time, is_server=owner[0] == "rollout")
        self._open.outages.append(outage)
        self._open.missing = max(self._open.missing, self._missing())
        self._most_down_since = self._most_down_since.at_least(self._count_down())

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
        self._open.incidents.append(Outage(event.seq, event.time))

    _on_straggler = _note_incident

    def _end_outage(self, owner: Owner, now: float) -> None:
        if owner in self._down:
            self._note_gap(owner, now)
            self._down.pop(owner).end = now

    def _note_gap(self, owner: Owner, now: float) -> None:
        """Note that a replacement has arrived or failed. If no step was under way, the run may have waited for it."""
        if (outage := self._down.get(owner)) is None or self._attempts or (span := self._open).idle:
            return
        gap = Period("wait", max(outage.start, self._stepped_at), now, (outage.cause,))
        if not outage.is_server and self._discarded:
            span.stalls.append(gap)
        elif not outage.is_server:
            span.gaps.append((gap, (None, "train", "update")))
        else:
            span.gaps.append((gap, ("update",) if self._in_framework else (None,)))
            if self.servers and self._count_down().servers == len(self.servers):
                dead = [other for other in self._down.values() if other.is_server]
                since = max(gap.start, *(other.start for other in dead))
                gap = Period("wait", since, now, tuple(other.cause for other in dead))
                span.gaps.append((gap, ("generate", "evaluate")))

    def _trainer_deaths(self, since: float) -> list[Outage]:
        return [outage for outage in self._open.outages if not outage.is_server and outage.start >= since]

    def _count_down(self) -> _Down:
        trainers = servers = 0
        for role, cell in self._down:
            trainers += role == "actor" and cell in self._trainers
            servers += role == "rollout" and cell in self.servers
        return _Down(trainers, servers)

    def _missing(self) -> float:
        down = self._count_down()
        return max(down.trainers / (len(self._trainers) or 1), down.servers / (len(self.servers) or 1))


def _generation_phase(event: Event) -> str:
    return "evaluate" if event["evaluation"] else "generate"
