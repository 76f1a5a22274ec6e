"""Condense an event log for the dashboard, so that a browser loads a few megabytes for a log of a gigabyte."""

from __future__ import annotations

import bisect
import heapq
import json
import threading
import time
import uuid
from collections import deque
from contextlib import closing
from operator import itemgetter
from pathlib import Path
from typing import Any

from trainer_hooks.events.formats import UnsupportedFormat
from trainer_hooks.events.log import Event, LogCorrupt, LogReader
from trainer_hooks.events.run_health import RunHealth

#: How many of the latest per-cell events are kept for the timeline. With 128 cells these are about 150 rollouts.
TIMELINE_EVENTS = 40_000
_TIMELINE_KINDS = ("generated", "attempt", "trained", "phase")
_HIDDEN_KINDS = ("weights", "vote", "abandoned", "place", "nodes_suspected")
#: One request reads for at most this many seconds, and then reports its progress.
_READ_S = 0.5


class LogSummary:
    """Follows a growing log, and reads each line only once for all viewers. It is thread-safe.

    Lists of sample IDs become counts, and old per-cell events are dropped. Commits and failures are all kept.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._reset(b"")

    def _reset(self, start: bytes) -> None:
        self._start, self._id = start, uuid.uuid4().hex
        self._reader, self._health = LogReader(self._path), RunHealth()
        #: The sequence number and the JSON text of each event that is never dropped.
        self._kept: list[tuple[int, str]] = []
        self._timeline: deque[Event] = deque(maxlen=TIMELINE_EVENTS)
        self._serving: set[int] = set()

    def since(self, after: int) -> str:
        """Read more of the log, and return a JSON object with these keys.

        - `progress`: The fraction of the log that has been read. Call again while it is below 1.
        - `events`: The condensed events whose `seq` is above `after`, once `progress` is 1.
        - `timeline_from`: The time before which per-cell events were dropped, or 0.
        - `health`: The current values of `RunHealth.metrics`.
        - `excluded`: The lines of `RunHealth.describe_exclusions`.
        - `places`: The failures of each GPU set, from `Ledger.describe`.
        - `problem`: Why the rest of the log cannot be read, or "".
        - `directory`: The name of the run's directory.
        - `id`: A string that changes when another log replaces this one.
        """
        with self._lock:
            progress, problem = 1.0, ""
            try:
                progress = self._read()
            except FileNotFoundError:
                pass  # The run has not started yet.
            except (LogCorrupt, UnsupportedFormat, OSError) as error:
                problem = str(error)
            start = self._timeline[0].time if len(self._timeline) == TIMELINE_EVENTS else 0
            health = self._health.metrics()
            facts = dict(id=self._id, progress=progress, problem=problem, health=health, timeline_from=start)
            facts["excluded"] = self._health.describe_exclusions()
            facts["places"] = self._health.ledger.describe()
            head = json.dumps({**facts, "directory": self._path.absolute().parent.name})
            kept = self._kept[bisect.bisect_right(self._kept, after, key=itemgetter(0)) :]
            timeline = (_encoded(event) for event in self._timeline if event.seq > after)
            events = ",".join(text for _, text in heapq.merge(kept, timeline)) if progress == 1 else ""
        return f'{head[:-1]}, "events": [{events}]}}'

    def _read(self) -> float:
        with open(self._path, "rb") as file:
            start, size = file.read(40), file.seek(0, 2)  # The first checksum identifies the log.
        if start != self._start or size < self._reader.offset:
            self._reset(start)
        deadline = time.monotonic() + _READ_S
        with closing(self._reader.read()) as events:
            for event in events:
                self._add(event)
                if time.monotonic() >= deadline:
                    return min(1.0, self._reader.offset / max(size, 1))
        return 1.0

    def _add(self, event: Event) -> None:
        self._health.see(event)
        kind = event.kind
        if kind in _HIDDEN_KINDS or (kind == "decision" and event["decision"] == "commit"):
            return
        fields: Any = event.fields  # Nobody else has this dictionary.
        for name in fields.keys() & {"samples", "skipped"}:
            fields[name] = len(fields[name])
        if kind in _TIMELINE_KINDS or self._is_routine_refit(event):
            self._timeline.append(event)
            return
        if kind == "committed":
            fields.pop("gradient", None)
            fields["health"] = self._health.metrics()
        self._kept.append(_encoded(event))

    def _is_routine_refit(self, event: Event) -> bool:
        """Return whether the event is a successful weight update of a server that was already serving.

        The summary may drop those. It must keep a server's first update, which changes the server's state.
        """
        if event.kind == "refit" and event["ok"]:
            if event["rollout_cell"] in self._serving:
                return True
            self._serving.add(event["rollout_cell"])
        elif event.kind == "run_started":
            self._serving.clear()
        elif event.get("side") == "rollout":
            self._serving.discard(event["cell"])
        return False


def _encoded(event: Event) -> tuple[int, str]:
    record = {"seq": event.seq, "time": event.time, "kind": event.kind, **event.fields}
    return event.seq, json.dumps(record, separators=(",", ":"))
