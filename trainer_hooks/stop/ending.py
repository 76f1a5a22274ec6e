"""How a launch has ended before its run was finished, for the event `launch_ended` and for the user."""

from __future__ import annotations

import contextlib
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from trainer_hooks.events.log import Event, EventLog, LogReader, kind_of
from trainer_hooks.failures import optional_file

#: Why nothing is saved if the user does not wait.
CANCELLED = "a second Ctrl-C has cancelled the save"
_TURNS = b"run_started", b"launch_ended", b"run_finished"


@dataclass(frozen=True)
class Ending:
    """The fields of `launch_ended`, which `events/log_schema.py` describes."""

    outcome: str
    cause: str
    saved: int | None = None
    unsaved: str | None = None
    planned: bool | None = None

    def fields(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value is not None}

    def describe(self) -> str:
        """Return the cause and what is saved, as sentences."""
        cause = f"was stopped by {self.cause}" if self.outcome == "stopped" else f"has failed: {self.cause.rstrip('.')}"
        return f"The run {cause}. {self.describe_save()}".rstrip()

    def describe_save(self) -> str:
        """Return what is saved, or "" if the launch has trained nothing."""
        if self.unsaved:
            return f"Its training since the last checkpoint is lost, because {self.unsaved}."
        return "" if self.saved is None else f"Its training up to rollout {self.saved} is saved."


def last_turn(directory: str | Path, log_bytes: float = math.inf) -> Event | None:
    """Return the last event with which a launch has begun or ended, as far as the log's first `log_bytes` can be read."""
    reader, last = LogReader(Path(directory, "events.jsonl")), None
    with contextlib.suppress(OSError, ValueError):
        for body in reader.read_bodies():
            if reader.offset <= log_bytes and kind_of(body) in _TURNS:
                last = reader.decode(body)
    return last


def is_end(turn: Event) -> bool:
    """Return whether the run does nothing after this result of `last_turn` until a user launches it again."""
    return turn.kind != "run_started" and turn.get("outcome") != "restarting"


def log_ending(directory: str, ending: Ending) -> None:
    """Append an ending to the run's event log, which this process does not have open, unless it has ended or not begun."""
    path = Path(directory, "events.jsonl")
    if (turn := last_turn(directory)) is not None and not is_end(turn):
        with optional_file(path), EventLog(path) as log:
            log.append("launch_ended", **ending.fields())
