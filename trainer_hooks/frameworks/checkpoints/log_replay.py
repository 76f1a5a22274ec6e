"""Replay the event log of a slime or Miles run for the driver that continues it."""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from trainer_hooks.cells.quorum import Position
from trainer_hooks.events.ledger import Ledger
from trainer_hooks.events.log import Event, iter_events


class LogReplay:
    """What the earlier drivers of a run have achieved. `runs/directory.py` knows their checkpoints.

    Attributes:
        first: The run's first event, or None for a new run.
        steps: The last committed step index, by role and rollout. Steps that were rolled back are left out.
        accepted: The rollouts whose samples were accepted for training, and were not rolled back.
        version: The highest weight version that was sent to an engine.
        ledger: The failures of each set of GPUs.
        interrupted_save: The rollout of the script's last save of the actor, if the log does not show its end.
        trained_with: The `options_digest` of each launch that has committed a step. Releases up to 50edc53b have None.
    """

    def __init__(self, events: Iterable[Event], ledger: Ledger | None = None) -> None:
        self.first: Event | None = None
        self.steps: dict[str, dict[int, int]] = defaultdict(dict)
        self.accepted: set[int] = set()
        self.version = 0
        self.ledger = ledger or Ledger()
        self.interrupted_save: int | None = None
        self.trained_with: set[str | None] = set()
        options = None
        for event in events:
            self.ledger.see(event)
            self.first = self.first or event
            self.version = max(self.version, event.get("version", 0))
            match event.kind:
                case "loaded":
                    options = event.get("options")
                case "accepted":
                    self.accepted.add(event["rollout_id"])
                case "committed":
                    self.trained_with.add(options)
                    self.steps[event["role"]][event["rollout_id"]] = event["step_index"]
                case "checkpoint_began" if event["role"] == "actor" and event["kept"] != "until_next":
                    self.interrupted_save = event["rollout_id"]
                case "checkpoint" if "actor" in event["steps"]:
                    self.interrupted_save = None
                case "restored":
                    self.accepted -= set(event["lost_rollouts"])
                    for role, steps in self.steps.items():
                        self.steps[role] = {
                            rollout: step for rollout, step in steps.items() if rollout in self.accepted
                        }

    def last_step(self, role: str, before_rollout: int) -> Position | None:
        """Return the role's last committed step before a rollout, if any."""
        return max((step for step in self.steps[role].items() if step[0] < before_rollout), default=None)


def earlier_logs(path: Path) -> list[Path]:
    """Return the event logs that a run has set aside when it started over, the oldest first."""
    names = (path.with_name(f"{path.name}.{number}") for number in itertools.count(1))
    return list(itertools.takewhile(Path.exists, names))


def readable_events(paths: Iterable[Path]) -> Iterator[Event]:
    """Yield the events of these logs in order. A missing or damaged one must not stop the run, so it only ends early."""
    for path in paths:
        with contextlib.suppress(OSError, ValueError):
            yield from iter_events(path)
