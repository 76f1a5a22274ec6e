"""`--stop-by`: stop a run early enough to save, judging by the durations in its event log.

A trainer calls `require` before each piece of work. If work takes longer than expected, the listener interrupts it at the
last moment at which the run can still save.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import math
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from megatron_rollout.config.flags import option_group
from trainer_hooks.stop import DEADLINE
from trainer_hooks.stop.listener import listener

if TYPE_CHECKING:
    from trainer_hooks.events.log import Event, EventLog

logger = logging.getLogger(__name__)

#: The phases of each kind of work. A restart's first phase is the start of this launch.
_PHASES = {
    "rollout": ("update", "generate", "offload", "train"),
    "evaluation": ("evaluate",),
    "export": (),  # It takes about as long as the save, which is always reserved.
    "restart": ("start", "generate", "offload", "train"),
}
#: The latest measurements of each phase that count, the factor on the slowest, and the seconds for the launch's exit.
_MEASUREMENTS, _MARGIN, _EXIT_S = 3, 1.25, 60.0
_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_LAUNCHED_AT = time.time()


def deadline_time(text: str) -> float:
    """Parse the value of --stop-by as an argparse type, and return seconds since the epoch."""
    with contextlib.suppress(ValueError, OverflowError):
        if text.startswith("@"):
            return datetime.fromtimestamp(float(text[1:])).timestamp()
        if text and (match := re.fullmatch("".join(rf"(?:([\d.]+){unit})?" for unit in _UNITS), text)):
            return _LAUNCHED_AT + sum(float(n or 0) * s for n, s in zip(match.groups(), _UNITS.values(), strict=True))
        return datetime.fromisoformat(text).timestamp()
    forms = "a duration such as 3h30m, an ISO 8601 time such as 2030-01-31T18:00, or @ and seconds since the epoch"
    raise argparse.ArgumentTypeError(f"must be {forms}, got {text!r}")


def add_deadline_argument(parser: argparse.ArgumentParser, group: str) -> None:
    """Add --stop-by to the options of `group`."""
    text = "Save and end before this time: a duration from now such as 3h30m, an ISO 8601 time, or @EPOCH_SECONDS"
    option_group(parser, group)(DEADLINE, deadline_time, text, metavar="WHEN")


def with_fixed_deadline(words: Sequence[str]) -> list[str]:
    """Return the options for a job that this process submits later, so that its --stop-by counts from this launch."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    add_deadline_argument(parser, "")
    options, others = parser.parse_known_args(words)
    return others if options.stop_by is None else [*others, DEADLINE, f"@{options.stop_by:.0f}"]


def deadline_problems(at: float | None, *, has_checkpoints: bool) -> Iterator[str]:
    """Yield the reasons why a user's launch cannot have this deadline."""
    if at is not None and at <= _LAUNCHED_AT:
        yield f"{DEADLINE} {datetime.fromtimestamp(at):%Y-%m-%dT%H:%M:%S} has passed; give a later time or a duration"
    if at is not None and not has_checkpoints:
        yield f"{DEADLINE} would lose all training, because the run has no directory for checkpoints; add --save"


class Deadline:
    """Estimates how long work takes, and stops the launch before work that would leave no time for its last save.

    Attributes:
        at: When the launch must have ended, in seconds since the epoch.
        needs_save: Whether the rollout that is being trained should be saved, because no save has been measured yet.
    """

    def __init__(self) -> None:
        self.set(None)

    def set(self, at: float | None) -> None:
        """Begin a launch that must end by `at`, if that is given. The listener must already be handling signals."""
        self.at = math.inf if at is None else at
        self.needs_save = self._has_trained = self._awaits_training = False
        #: By phase, its total seconds between each two batches, of which the key counts the earlier ones.
        self._seconds: dict[str, dict[int, float]] = defaultdict(dict)
        self._batches = 0
        self._save_kind, self._save_began = "checkpoint", -math.inf
        self._tell_listener()

    def follow(self, log: EventLog) -> None:
        """Learn from the events of the run's earlier launches, and then from each new one."""
        if self.at < math.inf:
            for event in log.recovered:
                self.see(event)
            log.listeners.append(self.see)

    def see(self, event: Event) -> None:
        """Account for the next event of the run."""
        match event.kind:
            case "run_started":
                self._batches += 1
                self._has_trained, self._save_began = False, -math.inf
            case "accepted":
                self._batches += 1
                self.needs_save = not (self._has_trained or self._save_s())
            case "committed":
                self._has_trained, self._awaits_training = True, False
            case "phase":
                self._add(event["phase"], event["seconds"])
            case "generation_ended" if event["evaluation"]:
                self._add("evaluate", event["seconds"])
            case "checkpoint_began":  # The script's own saves may export, and may be too rare to be among the latest.
                self._save_kind = "checkpoint" if event["kept"] == "until_next" else "script's checkpoint"
                self._save_began = event.time
            case "checkpoint" if event.get("seconds"):
                self._add(self._save_kind, event["seconds"])
            case _:
                return
        self._tell_listener()

    def require(self, *works: str, pause_s: float = 0.0) -> None:
        """Stop the launch as a request would, unless these `_PHASES` and a save can finish in time after a pause."""
        now = time.time()
        if not self._seconds["start"] and "restart" not in works:
            self._add("start", now - _LAUNCHED_AT)
        self._awaits_training = "rollout" in works
        self._tell_listener()
        work_s = pause_s + sum(self._estimate(phase) for work in works for phase in _PHASES[work])
        write_s = self._save_began + self._save_s() - now  # The last save waits for a write in the background.
        needed_s = max(work_s, write_s) + self._save_s() + _EXIT_S
        if works and now + needed_s > self.at and not listener.cause:
            message = "%s leaves %.0f s, but the next %s, a save and the exit may take %.0f s."
            logger.warning(message, DEADLINE, self.at - now, " and ".join(works), needed_s)
            listener.stop(DEADLINE)

    def _add(self, phase: str, seconds: float) -> None:
        totals = self._seconds[phase] | {self._batches: self._seconds[phase].get(self._batches, 0.0) + seconds}
        self._seconds[phase] = dict(list(totals.items())[-_MEASUREMENTS:])  # Other threads read the earlier one.

    def _estimate(self, phase: str) -> float:
        """A launch without unsaved training is optimistic, or else one outage could keep all later ones from training."""
        seconds = self._seconds[phase].values()
        return _MARGIN * max(seconds, default=0.0) if self._has_trained else min(seconds, default=0.0)

    def _save_s(self) -> float:
        return max(self._estimate("checkpoint"), self._estimate("script's checkpoint"))

    def _tell_listener(self) -> None:
        """A stop waits for training that has begun, so it must come before training that cannot finish."""
        training_s = self._estimate("train") if self._awaits_training else 0.0
        listener.stop_at = self.at - _EXIT_S - self._save_s() - training_s


#: The deadline of this process's launch.
deadline = Deadline()
