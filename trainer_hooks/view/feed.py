"""Everything that one refresh of the dashboard needs, from the files in a run's directory."""

from __future__ import annotations

import json
import shlex
import threading
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import orjson

from trainer_hooks.events.log_summary import LogSummary
from trainer_hooks.events.metrics_file import MetricsReader, Row
from trainer_hooks.runs.launch_record import LAUNCHES
from trainer_hooks.view.verdict import AuditProcess

#: How many numbers of broken lines the page lists.
_LISTED = 5


class Feed:
    """Follows a run's files, and reads each line only once for all viewers. It is thread-safe.

    It starts no audit before the first refresh.

    Args:
        is_in_driver: Whether the run serves the page itself, so that the page loses its server when the run ends.
    """

    def __init__(self, run: Path, *, is_in_driver: bool = False) -> None:
        self.run = run
        self._view_command = shlex.join(["megatron-rollout", "view", str(run.absolute())]) if is_in_driver else None
        self._lock = threading.Lock()
        self._audit: AuditProcess | None = None
        self._reset()

    def since(self, events: int, rows: int, revision: int = 0, *, has_token: bool) -> bytes:
        """Return a JSON object with what a viewer lacks, who has `events` events, `rows` rows and this `revision`.

        While `progress`, the fraction of the log that has been read, is below 1, it is the only key. The others are
        those of `LogSummary.since`, and:

        - `directory`: The name of the run's directory.
        - `view_command`: In the driver, the command that still shows the run after its end.
        - `now`: The time by this machine's clock.
        - `state`: The fields of the run's `State`, or null if it has no events.
        - `audit`: See `AuditProcess.latest`.
        - `rows`: The new rows of metrics.jsonl, which has `row_count` in all.
        - `broken_rows`: The `count` of that file's broken lines, the `first` few numbers, and why it is `unreadable`.
        - `samples`: The stored rollouts, newest first, as [rollout, a stamp that changes with its file]. It is null
          unless the viewer `has_token`.
        - `launches`: A stamp that changes with the launches' records, or null without any or without the token.
        """
        with self._lock:
            if self._is_replaced():
                self._reset()
            if (progress := self._log.read()) < 1:
                return orjson.dumps({"progress": progress})
            unreadable = self._read_metrics()
            now = time.time()
            state = self._log.run.state(now)
            if state is not None and self._audit is None:
                self._audit = AuditProcess(self._log.path)
            broken = self._metrics.broken_lines
            reply = {
                **self._log.since(events, revision, state),
                "progress": 1,
                "directory": self.run.resolve().name,
                "view_command": self._view_command,
                "now": now,
                "state": state and asdict(state),
                "audit": state and self._audit and self._audit.latest(is_under_way=state.is_under_way),
                "rows": self._rows[rows:],
                "row_count": len(self._rows),
                "broken_rows": {"count": len(broken), "first": broken[:_LISTED], "unreadable": unreadable},
                "samples": self._stored_samples() if has_token else None,
                "launches": self._launches_stamp() if has_token else None,
            }
        try:
            return orjson.dumps(reply)
        except TypeError:  # A cause may quote a file name that is not UTF-8, which only the slower encoder accepts.
            return json.dumps(reply).encode()

    def read_ahead(self) -> None:
        """Read the log as far as it goes, so that the first viewer need not wait for that."""
        progress = 0.0
        while progress < 1:
            with self._lock:
                progress = self._log.read()
            time.sleep(0.001)  # A waiting request takes the lock now.

    def close(self) -> None:
        """End the audit's process."""
        if self._audit is not None:
            self._audit.close()
            self._audit = None

    def _reset(self) -> None:
        self.close()
        self._log, self._metrics = LogSummary(self.run), MetricsReader(self.run)
        self._rows: list[Row] = []

    def _is_replaced(self) -> bool:
        with suppress(OSError):
            return self._log.is_replaced() or self._metrics.path.stat().st_size < self._metrics.offset
        return False

    def _read_metrics(self) -> str:
        """Read the new rows, and return why the file cannot be read, or ""."""
        try:
            self._rows += self._metrics.read()
        except OSError as error:
            return str(error)
        return ""

    def _launches_stamp(self) -> str | None:
        with suppress(OSError):  # Each record is written by a rename, which changes its folder.
            return str((self.run / LAUNCHES).stat().st_mtime_ns)
        return None

    def _stored_samples(self) -> list[tuple[int, str]]:
        stored = []
        for file in (self.run / "samples").glob("*.jsonl"):
            with suppress(OSError, ValueError):  # The run may just have removed it.
                stat = file.stat()
                stored.append((int(file.stem), f"{stat.st_mtime_ns}-{stat.st_size}"))
        return sorted(stored, reverse=True)
