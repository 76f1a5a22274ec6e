"""Decide from a run's events whether a dead trainer cell was replaced by one that trains with the others.

The trial's report and the tests of a framework's image both use this check.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from trainer_hooks.events.log import Event


class Replacement(NamedTuple):
    """What became of a dead trainer cell.

    Attributes:
        heal: The event in which its replacement has received the state of a live cell, or None.
        commits: The later commits of steps that the replacement has trained with at least one other cell.
    """

    heal: Event | None
    commits: Sequence[Event]


def trainer_deaths(events: Sequence[Event]) -> list[Event]:
    return [event for event in events if event.kind == "cell_dead" and event["side"] == "trainer"]


def role_of(event: Event) -> str:
    return str(event.get("role", "actor"))


def replacement_after(death: Event, events: Sequence[Event]) -> Replacement:
    """Follow the cell of the event `death` through the later `events` of its role."""
    cell, heal, joint_attempts, commits = death["cell"], None, set(), []
    for event in events:
        if event.seq <= death.seq or role_of(event) != role_of(death):
            continue
        if heal is None:
            if event.kind == "heal" and event["cell"] == cell and event["source"] is not None:
                heal = event
        elif event.kind == "attempt" and cell in event["cells"] and len(event["cells"]) > 1:
            joint_attempts.add(_attempt(event))
        elif event.kind == "committed" and _attempt(event) in joint_attempts:
            commits.append(event)
    return Replacement(heal, commits)


def _attempt(event: Event) -> tuple[int, ...]:
    return event["rollout_id"], event["step_index"], event["attempt"], event["quorum_id"]
