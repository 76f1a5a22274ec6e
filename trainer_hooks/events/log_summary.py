"""Condense an event log for the dashboard, so that a browser loads a few megabytes for a log of a gigabyte."""

from __future__ import annotations

import bisect
import re
import time
from collections import deque
from contextlib import closing
from itertools import takewhile
from operator import itemgetter
from pathlib import Path
from typing import Any

import orjson

from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.log import Event, LogCorrupt, LogReader, kind_of
from trainer_hooks.events.lost_time import PARTS, Account
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.events.run_state import PER_CELL_KINDS, RunState

#: How many of the latest per-cell events are kept for the timeline. With 128 cells these are about 150 rollouts.
TIMELINE_EVENTS = 40_000
_TIMELINE_KINDS = ("attempt", "phase")
_SERVER = re.compile(rb'"rollout_cell":(\d+)')
HIDDEN_KINDS = ("weights", "weight_versions", "vote", "abandoned", "place", "nodes_suspected", "fault_observed")
#: Whether the timeline has each of the kinds that are not decoded.
_IS_SHOWN = {kind.encode(): kind not in HIDDEN_KINDS for kind in PER_CELL_KINDS}
#: One request reads for at most this many seconds, and then reports its progress.
_READ_S = 0.5
#: The first checksum identifies a log.
_START_BYTES = 40


class LogSummary:
    """Follows a growing log.

    Lists of sample IDs become counts, and old per-cell events are dropped. Commits and failures are all kept.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.state = RunState()
        self._reader, self._health = LogReader(path), RunHealth()
        self._start = b""
        self._problem = ""
        self._kept: list[dict[str, Any]] = []
        #: The events that will be dropped, by `seq`. Some have not been decoded.
        self._timeline: deque[tuple[int, Event | bytes]] = deque(maxlen=TIMELINE_EVENTS)
        self._serving: set[int] = set()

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
            with closing(self._reader.read_bodies()) as bodies:
                for body in bodies:
                    kind = kind_of(body)
                    # These are most of a log, and most of them are dropped without being decoded.
                    if kind in _IS_SHOWN or (kind == b"refit" and self._is_routine_refit(body)):
                        if _IS_SHOWN.get(kind, True):
                            self._timeline.append((self._reader.count - 1, body))
                        continue
                    self._add(self._reader.decode(body))
                    if time.monotonic() >= deadline:
                        return min(1.0, self._reader.offset / max(size, 1))
        except (LogCorrupt, UnsupportedFormat, OSError) as error:
            if self._reader.count or not isinstance(error, FileNotFoundError):  # Otherwise the run has not started.
                self._problem = str(error)
        return 1.0

    def since(self, start: int, *, is_killed: bool) -> dict[str, Any]:
        """Return these entries. If the driver `is_killed`, that is a failure whose `seq` is `count`.

        - `events`: The condensed events from the `seq` `start` on.
        - `id`: A string that changes when another run's log replaces this one.
        - `count`: The number of events that have been read.
        - `timeline_from`: The time before which per-cell events were dropped, or 0.
        - `health`: The current values of `RunHealth.metrics`.
        - `account`: The attributes of `Account`, with the `periods` of the timeline and the names of the `parts`. Its
          mappings are lists of pairs, and its ranges are [start, stop].
        - `excluded`: The lines of `RunHealth.describe_exclusions`.
        - `places`: The failures of each GPU set, from `Ledger.describe`.
        - `problem`: Why the rest of the log cannot be read, or "".
        """
        kept = self._kept[bisect.bisect_left(self._kept, start, key=itemgetter("seq")) :]
        timeline = takewhile(lambda entry: entry[0] >= start, reversed(self._timeline))
        timeline_from = _record(self._timeline[0][1])["time"] if len(self._timeline) == TIMELINE_EVENTS else 0
        account = self._health.account(self._reader.count if is_killed and not self._problem else None)
        return {
            "events": sorted(kept + [_record(event) for _, event in timeline], key=itemgetter("seq")),
            "id": self._start.hex(),
            "count": self._reader.count,
            "timeline_from": timeline_from,
            "health": self._health.metrics(),
            "account": _account_record(account, timeline_from),
            "excluded": self._health.describe_exclusions(),
            "places": self._health.ledger.describe(),
            "problem": self._problem,
        }

    def _add(self, event: Event) -> None:
        self._follow_servers(event)
        self._health.see(event)
        self.state.see(event)
        kind = event.kind
        if kind in HIDDEN_KINDS or (kind == "decision" and event["decision"] == "commit"):
            return
        if kind in _TIMELINE_KINDS:
            self._timeline.append((event.seq, event))
            return
        record = _record(event)
        if kind == "committed":
            record.pop("gradient", None)
            record["health"] = self._health.metrics()
        self._kept.append(record)

    def _is_routine_refit(self, body: bytes) -> bool:
        """Return whether a `refit` is a successful weight update of a server that was already serving.

        Those change neither the run's health nor the server's state, so the summary may drop them.
        """
        server = _SERVER.search(body)
        return server is not None and int(server[1]) in self._serving and b'"ok":true' in body

    def _follow_servers(self, event: Event) -> None:
        if event.kind == "refit" and event["ok"]:
            self._serving.add(event["rollout_cell"])
        elif event.kind == "run_started":
            self._serving.clear()
        elif event.get("side") == "rollout":
            self._serving.discard(event["cell"])


def _account_record(account: Account, since: float) -> dict[str, Any]:
    return {
        "elapsed_s": account.elapsed_s,
        "lost_s": account.lost_s,
        "goodput": account.goodput,
        "costs": [(cause, {part: round(s, 4) for part, s in parts.items()}) for cause, parts in account.costs.items()],
        "lost_rollouts": [(cause, (lost.start, lost.stop)) for cause, lost in account.lost_rollouts.items()],
        "unsaved": (account.unsaved.start, account.unsaved.stop),
        "periods": account.periods(since),
        "parts": PARTS,
    }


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
