"""Condense an event log for the dashboard, so that a browser loads a few megabytes for a log of a gigabyte."""

from __future__ import annotations

import bisect
import time
from collections import deque
from contextlib import closing
from itertools import takewhile
from operator import itemgetter
from pathlib import Path
from typing import Any

import orjson

from trainer_hooks.events.account import PARTS, UNCOUNTED, Account, Span
from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.log import Event, LogCorrupt, kind_of
from trainer_hooks.events.run_reader import RunReader
from trainer_hooks.events.run_state import State

#: How many of the latest per-cell events are kept for the timeline. With 128 cells these are about 150 rollouts.
TIMELINE_EVENTS = 40_000
_TIMELINE_KINDS, _ROUTINE_TIMELINE_KINDS = ("attempt", "phase"), (b"generated", b"trained", b"refit")
HIDDEN_KINDS = ("weights", "weight_versions", "vote", "abandoned", "place", "nodes_suspected", "fault_observed")
#: One request reads for at most this many seconds, and then reports its progress.
_READ_S = 0.5
#: The first checksum identifies a log.
_START_BYTES = 40


class LogSummary:
    """Follows a growing log.

    Lists of sample IDs become counts, and old per-cell events are dropped. Commits and failures are all kept.
    """

    def __init__(self, run: Path) -> None:
        self.run = RunReader(run)
        self._reader, self._health, self.path = self.run.log, self.run.health, self.run.log.path
        self._start = b""
        #: The number of the last reply, which a restarted server never repeats, and that in which each span last changed.
        self._revision = time.time_ns() // 1000
        self._revisions: list[int] = []
        self._problem = ""
        self._kept: list[dict[str, Any]] = []
        #: The events that will be dropped, by `seq`. Some have not been decoded.
        self._timeline: deque[tuple[int, Event | bytes]] = deque(maxlen=TIMELINE_EVENTS)

    def is_replaced(self) -> bool:
        """Return whether the file is no longer the log that has been read so far. Raises OSError."""
        if not self._reader.count:
            return False
        with open(self.path, "rb", buffering=0) as file:
            return file.read(_START_BYTES) != self._start or file.seek(0, 2) < self._reader.offset

    def read(self) -> float:
        """Read more of the log, and return the fraction that has been read. Call again while it is below 1."""
        self._problem = ""
        try:
            with open(self.path, "rb", buffering=0) as file:
                self._start, size = file.read(_START_BYTES), file.seek(0, 2)
            deadline = time.monotonic() + _READ_S
            with closing(self.run.read()) as events:
                for event in events:
                    if isinstance(event, Event):
                        self._add(event)
                    elif kind_of(event) in _ROUTINE_TIMELINE_KINDS:  # Most are dropped without ever being decoded.
                        self._timeline.append((self._reader.count - 1, event))
                    if time.monotonic() >= deadline:
                        return min(1.0, self._reader.offset / max(size, 1))
        except (LogCorrupt, UnsupportedFormat, OSError) as error:
            if self._reader.count or not isinstance(error, FileNotFoundError):  # Otherwise the run has not started.
                self._problem = str(error)
        return 1.0

    def since(self, start: int, revision: int, state: State | None) -> dict[str, Any]:
        """Return these entries for a run in this state. A killed driver is a failure whose `seq` is `count`.

        - `events`: The condensed events from the `seq` `start` on.
        - `id`: A string that changes when another run's log replaces this one.
        - `count`: The number of events that have been read.
        - `timeline_from`: The time before which per-cell events were dropped, or 0.
        - `health`: The current values of `RunHealth.counts`.
        - `account`: The figures of `Account`, in which mappings are lists of pairs and ranges are [start, stop]. Its
          `spans` begin at the index `spans_from`, because the earlier ones are as in the reply with this `revision`.
          Without any, `goodput_by_rollout` is unchanged too, and null.
        - `excluded`: The lines of `RunHealth.describe_exclusions`.
        - `places`: The failures of each GPU set, from `Ledger.describe`.
        - `problem`: Why the rest of the log cannot be read, or "".
        """
        kept = self._kept[bisect.bisect_left(self._kept, start, key=itemgetter("seq")) :]
        timeline = takewhile(lambda entry: entry[0] >= start, reversed(self._timeline))
        timeline_from = _record(self._timeline[0][1])["time"] if len(self._timeline) == TIMELINE_EVENTS else 0
        account = self.run.account(None if self._problem else state)
        return {
            "events": sorted(kept + [_record(event) for _, event in timeline], key=itemgetter("seq")),
            "id": self._start.hex(),
            "count": self._reader.count,
            "timeline_from": timeline_from,
            "health": self._health.counts(),
            "account": self._account_record(account, revision),
            "excluded": self._health.describe_exclusions(),
            "places": self._health.ledger.describe(),
            "problem": self._problem,
        }

    def _add(self, event: Event) -> None:
        kind = event.kind
        if kind in HIDDEN_KINDS:
            return
        if kind in _TIMELINE_KINDS:
            self._timeline.append((event.seq, event))
            return
        record = _record(event)
        if kind == "committed":
            record.pop("gradient", None)
            record["health"] = self._health.counts()
        elif "scores" in record:  # An evaluation before training has the same number as the one after the next rollout.
            record["rollouts_before"] = self.run.progress.rollouts
        self._kept.append(record)

    def _account_record(self, account: Account, revision: int) -> dict[str, Any]:
        self._revision += 1
        self._revisions[account.changed_from :] = [self._revision for _ in account.spans[account.changed_from :]]
        account.changed_from = len(account.spans)
        spans_from = bisect.bisect(self._revisions, revision)
        spans = list(map(_span_record, account.spans[spans_from:]))
        return {
            "elapsed_s": account.elapsed_s,
            "lost_s": account.lost_s,
            "goodput": account.goodput,
            "goodput_by_rollout": list(account.goodput_by_rollout().items()) if spans else None,
            "costs": list(account.costs().items()),
            "lost_rollouts": [(cause, (lost.start, lost.stop)) for cause, lost in account.lost_rollouts.items()],
            "unsaved": (account.unsaved.start, account.unsaved.stop),
            "revision": self._revision,
            "spans_from": spans_from,
            "spans": spans,
            "parts": PARTS,
            "uncounted": UNCOUNTED,
        }


def _span_record(span: Span) -> tuple[object, ...]:
    """Return a span's start, its intervals as (end, phase, loss), and its slowdown as (cause, seconds)."""
    intervals = [(round(interval.end, 4), interval.phase, interval.loss) for interval in span.intervals]
    slowdown = [(cause, seconds) for (cause, part), seconds in span.losses.items() if part == "slowdown"]
    return round(span.start, 4), intervals, slowdown


def _record(event: Event | bytes) -> dict[str, Any]:
    """Return what the page gets of an event, or of the body of one whose kind no migration changes."""
    if isinstance(event, bytes):
        record = orjson.loads(b"{" + event)
    else:
        record = {"seq": event.seq, "time": event.time, "kind": event.kind, **event.fields}
    for name in ("samples", "skipped"):
        if name in record:
            record[name] = len(record[name])
    return record
