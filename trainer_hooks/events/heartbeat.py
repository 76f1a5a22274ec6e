"""The driver's sign of life, which tells a killed run from one that logs nothing during a long start or generation."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

from megatron_rollout.runtime.directories import write_atomically

HEARTBEAT_FILE = "heartbeat"
_PERIOD_S = 5.0
#: A driver is taken for gone after this long without a beat. It allows for a busy node and for clocks that differ.
MISSED_S = 20.0


class Heartbeat:
    """Writes the time to a file in the run's directory every few seconds, until `stop` is called."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / HEARTBEAT_FILE
        self._stopped = threading.Event()
        self._beat()
        threading.Thread(target=self._keep_beating, name="run-heartbeat", daemon=True).start()

    def stop(self) -> None:
        """Write no further beat. The file stays, so that it dates the end of a launch that has logged none."""
        self._stopped.set()

    def _keep_beating(self) -> None:
        while not self._stopped.wait(_PERIOD_S):
            self._beat()

    def _beat(self) -> None:
        with suppress(OSError):  # The event log reports a failing disk.
            write_atomically(self._path, f"{time.time():.3f}\n")


def last_beat(directory: Path) -> float:
    """Return the time of a run's last beat, or 0 if it has none, as in earlier releases."""
    with suppress(OSError, ValueError):
        return float((directory / HEARTBEAT_FILE).read_text())
    return 0.0
