"""Audit a growing event log for the dashboard, in a process of its own.

The audit of a long log takes many seconds. In a thread, it would hold up the page, and with --control-port the driver.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, NamedTuple

from trainer_hooks.audit.report import Auditor
from trainer_hooks.events.log import LogReader

_POLL_S = 0.5
#: How many problems the page lists.
_LISTED = 5


class Verdict(NamedTuple):
    """What the audit has found in the first `events` of a log.

    Attributes:
        samples: How many were committed, including the `skipped` ones.
        problems: Their number.
        first_problems: The first few messages.
        notes: As in `AuditReport`.
    """

    events: int
    steps: int
    samples: int
    skipped: int
    problems: int
    first_problems: list[str]
    notes: list[str]


def verdict_of(auditor: Auditor, events: int, *, is_under_way: bool) -> Verdict:
    """Return the verdict on the events that `auditor` has seen.

    While the run `is_under_way`, it leaves out what later events may resolve, such as a fault that was just injected.
    """
    report = auditor.report(unfinished=True)
    if report.finished:
        report = auditor.report(unfinished=False)
    problems = auditor.problems if is_under_way else report.problems
    steps, samples, skipped = (
        report.counts.get(name, 0) for name in ("committed", "samples committed", "samples skipped")
    )
    return Verdict(events, steps, samples, skipped, len(problems), problems[:_LISTED], report.notes)


class AuditProcess:
    """Follows a log at a low priority, until it is closed or its parent exits."""

    def __init__(self, log: Path) -> None:
        self._message: dict[str, Any] = {}
        # The launchers may have added this package to their own path.
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-m", __name__, str(log)]
        pipe = subprocess.PIPE
        # In its own process group, it does not get the terminal's Ctrl-C.
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, process_group=0)
        os.setpriority(os.PRIO_PROCESS, self._process.pid, 19)
        self._listener = threading.Thread(target=self._listen, name="audit-verdicts", daemon=True)
        self._listener.start()

    def latest(self, *, is_under_way: bool) -> dict[str, Any] | None:
        """Return the fields of the latest `Verdict`, an `error` if the audit cannot go on, or None before either."""
        message = self._message
        return message.get("under_way" if is_under_way else "ended", message or None)

    def close(self) -> None:
        self._process.kill()
        self._listener.join(5)

    def _listen(self) -> None:
        with self._process as process:
            assert process.stdout is not None
            for line in process.stdout:
                if line.endswith(b"\n"):
                    self._message = json.loads(line)
        if "error" not in self._message:
            self._message = {"error": f"its process has exited with status {process.returncode}"}


def _follow(log: Path) -> None:
    """Print both kinds of verdict whenever the log has grown, until standard input is closed."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit quietly if the parent has.
    reader, auditor, reported = LogReader(log), Auditor(), 0
    while True:
        try:
            for event in reader.read():
                auditor.see(event)
        except (OSError, ValueError, LookupError) as error:
            print(json.dumps({"error": str(error)}), flush=True)
            if not isinstance(error, OSError):  # Only the storage may recover.
                return
            reported = 0
        else:
            if reader.count > reported:
                reported = reader.count
                under_way, ended = (verdict_of(auditor, reported, is_under_way=flag) for flag in (True, False))
                print(json.dumps({"under_way": under_way._asdict(), "ended": ended._asdict()}), flush=True)
        if select.select([sys.stdin], [], [], _POLL_S)[0]:
            return


if __name__ == "__main__":
    _follow(Path(sys.argv[1]))
