"""The driver's sign of life, which tells a killed run from one that logs nothing during a long start or generation."""

from __future__ import annotations

import functools
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

from megatron_rollout.runtime.directories import write_atomically
from megatron_rollout.runtime.threads import wait_until

HEARTBEAT_FILE = "heartbeat"
_PERIOD_S = 5.0
#: A driver is taken for gone after this long without a beat. It allows for a busy node and for clocks that differ.
MISSED_S = 20.0
#: A beat of another node that looks older than this is not watched. The nodes' clocks may differ by almost as much.
_STALE_S = 600.0


class Heartbeat:
    """Writes the time and this node's name to a file in the run's directory every few seconds, until `stop` is called."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / HEARTBEAT_FILE
        self._stopped = threading.Event()
        self._beat(socket.gethostname())
        threading.Thread(target=self._keep_beating, name="run-heartbeat", daemon=True).start()

    def stop(self) -> None:
        """Write a last beat, which names no node. It dates the end of a launch that has logged none."""
        if not self._stopped.is_set():
            self._stopped.set()
            self._beat("")

    def _keep_beating(self) -> None:
        while not self._stopped.wait(_PERIOD_S):
            self._beat(socket.gethostname())

    def _beat(self, node: str) -> None:
        with suppress(OSError):  # The event log reports a failing disk.
            write_atomically(self._path, f"{time.time():.3f} {node}".rstrip() + "\n")


def last_beat(directory: Path) -> float:
    """Return the time of a run's last beat, or 0 if it has none, as in earlier releases."""
    return _read(directory)[0]


def keeps_beating(directory: Path) -> bool:
    """Return whether a driver of this run is alive on any node. A killed one leaves a beat too, so this awaits the next."""
    at, _ = beat = _read(directory)
    return time.time() - at < MISSED_S and _is_renewed(directory.absolute(), beat)


def other_driver(directory: Path) -> str:
    """Return the name of another node on which a driver of this run is alive, or "".

    Some mounts keep their locks local to a node. So if another node has written the last beat and has not ended its
    launch, this watches for its next beats. A driver on this node is left to the lock, and costs no wait.
    """
    at, node = beat = _read(directory)
    may_live = node not in ("", socket.gethostname()) and time.time() - at < _STALE_S
    return _read(directory)[1] if may_live and _is_renewed(directory.absolute(), beat) else ""


@functools.cache  # A launch opens its event log several times.
def _is_renewed(directory: Path, beat: tuple[float, str]) -> bool:
    return wait_until(lambda: _read(directory) != beat, 3 * _PERIOD_S, _PERIOD_S / 10)


def _read(directory: Path) -> tuple[float, str]:
    with suppress(OSError, ValueError):
        at, _, node = (directory / HEARTBEAT_FILE).read_text().strip().partition(" ")
        return float(at), node
    return 0.0, ""
