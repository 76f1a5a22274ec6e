"""Pause ("hold") a process at an injection point, so that a trial can break its host at exactly that point.

The trial and the hosts of `hosts.py` exchange empty files in the directory that $TESTBED_HOLDS names.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Iterable
from pathlib import Path

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime import fault_injection

VARIABLE = "TESTBED_HOLDS"
_POLL_S = 0.05


class Holds:
    """The trial's interface for pausing processes at injection points and releasing them. Hosts are identified by name."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory

    def request(self, point: str, hosts: Iterable[str]) -> None:
        """Ask that the first process on these hosts that reaches injection point `point` pauses there."""
        draft = self._directory / "draft"
        draft.write_text(" ".join(hosts))
        draft.rename(self._directory / point)

    def holder(self) -> str:
        """Return the name of the host on which a process is paused, or "" if there is none."""
        return next((path.stem for path in self._directory.glob("*.held")), "")

    def release(self) -> None:
        (self._directory / f"{self.holder()}.held").unlink()

    def has_reached(self, host: str, point: str) -> bool:
        """Return whether a process of `host` has ever reached `point`, which tells what runs there."""
        return (self._directory / f"{host}.{point}").exists()


def obey_holds() -> None:
    """Make this process pause at injection points when a trial asks for it.

    Call this before the modules with injection points are imported.
    """

    @wrapper_of(fault_injection, "fault_point")
    def fault_point(original: Original, point: str) -> None:
        """The chaos testbed cuts a host off while one of its processes stands at an injection point."""
        if directory := os.environ.get(VARIABLE):  # A fork has the variables of its own run.
            _stand_at(point, Path(directory))
        original(point)


def _stand_at(point: str, directory: Path) -> None:
    host = socket.gethostname()
    (directory / f"{host}.{point}").touch()
    with contextlib.suppress(FileNotFoundError):  # There is no request, or another process has taken it.
        if host in (directory / point).read_text().split():
            held = (directory / point).rename(directory / f"{host}.held")
            while held.exists():
                time.sleep(_POLL_S)
