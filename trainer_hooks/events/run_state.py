"""Derive a run's one state, which the dashboard, `report` and `status` show, from its events and its heartbeat."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Literal

from trainer_hooks.events.heartbeat import MISSED_S
from trainer_hooks.events.log import Event

#: A run is silent after this long without an event: with a live driver, without a heartbeat to tell, and while it starts
#: or generates. The limit is at least `_SLOWER` times the longest pause between two events of its launch.
_ALIVE_S, _UNKNOWN_S, _WAITING_S = 600.0, 60.0, 3600.0
_SLOWER = 3
#: Every cell logs these in each step, beside other events. The state ignores them and all but the first successful weight
#: update of a launch, so a reader need not decode them.
PER_CELL_KINDS = ("generated", "trained", "weights")
#: The first of these events ends a launch's start.
_WORK = ("attempt", "generation_began", "generation_ended", "accepted", "refit")


@dataclass(frozen=True)
class State:
    """What a run is doing, or how it has ended.

    Attributes:
        name: A launch that restarts the run leaves it `starting`.
        since: When the state began, in seconds since the epoch. For a silent run, it is its last event or heartbeat.
        rollouts: The rollouts that all roles have trained in full, without those that were rolled back.
        cause: Why the latest launch has ended, as it has logged it.
        saved: The rollout that this launch has left in a checkpoint.
        unsaved: Why it has lost trained rollouts instead.
        is_alive: Whether the driver's heartbeat goes on. None if the launch has ended, or has written none.
        generating_since: When slime or Miles began the generation that is under way.
    """

    name: Literal["starting", "running", "finished", "stopped", "failed", "silent"]
    since: float
    rollouts: int
    cause: str = ""
    saved: int | None = None
    unsaved: str = ""
    is_alive: bool | None = None
    generating_since: float | None = None

    @property
    def is_killed(self) -> bool:
        """Whether the driver's heartbeat has stopped without a logged end."""
        return self.is_alive is False

    @property
    def is_under_way(self) -> bool:
        """Whether further events are expected."""
        return self.name in ("starting", "running")


class RunState:
    """Follows a run's events, which it must see in order.

    Attributes:
        rollouts: As in `State`.
        planned: How many rollouts the latest launch was to reach. Releases up to 0.8.0 logged that only at the end.
    """

    def __init__(self) -> None:
        self.rollouts = 0
        self.planned: int | None = None
        #: The mean rewards of slime's or Miles' evaluations, by the number of rollouts before them.
        self._scores: dict[int, dict[str, float]] = {}
        self._end: Event | None = None
        self._launched = self._last = self._longest_pause = 0.0
        self._working_since: float | None = None
        self._generations: dict[tuple[int, bool], float] = {}
        #: By rollout: how many samples each role must train, and how many it has trained.
        self._due: dict[int, Counter[str]] = defaultdict(Counter)
        self._trained: dict[int, Counter[str]] = defaultdict(Counter)

    def see(self, event: Event) -> None:
        kind = event.kind
        if kind in PER_CELL_KINDS or (kind == "refit" and event["ok"] and self._working_since is not None):
            return
        if kind == "run_started":
            self._end = self._working_since = None
            self._launched, self._longest_pause = event.time, 0.0
            self._generations.clear()
        elif self._working_since is not None:
            self._longest_pause = max(self._longest_pause, event.time - self._last)
        elif kind in _WORK:
            self._working_since = event.time
        self._last = event.time
        if kind in ("run_started", "loaded"):
            self.planned = event.get("num_rollout", self.planned)
        elif kind in ("run_finished", "launch_ended"):
            self._end, self.planned = event, event.get("rollouts", self.planned)
        elif kind == "generation_began":
            self._generations[event["rollout_id"], event["evaluation"]] = event.time
        elif kind == "generation_ended":
            self._generations.pop((event["rollout_id"], event["evaluation"]), None)
            if "scores" in event.fields:
                self._scores[self.rollouts] = event["scores"]
        elif kind == "accepted":
            for role in event["roles"]:
                self._due[event["rollout_id"]][role] += len(event["samples"])
        elif kind == "committed" and event["rollout_id"] >= 0:  # The warm-up has negative IDs.
            trained = self._trained[event["rollout_id"]]
            trained[event["role"]] += len(event["samples"]) + len(event.get("skipped", ()))
            if all(trained[role] >= count for role, count in self._due[event["rollout_id"]].items()):
                self.rollouts = event["rollout_id"] + 1
        elif kind == "restored":
            self.rollouts = 1 + max((step[0] for step in event["steps"].values() if step is not None), default=-1)
            for rollout in [rollout for rollout in self._trained if rollout >= self.rollouts]:
                del self._trained[rollout]
            for rollout in event["lost_rollouts"]:
                self._due.pop(rollout, None)
            self._scores = {before: scores for before, scores in self._scores.items() if before <= self.rollouts}

    def held_out_rewards(self) -> dict[str, float]:
        """Return each dataset's mean reward in the latest evaluation of slime or Miles that was not rolled back."""
        return self._scores[max(self._scores)] if self._scores else {}

    def at(self, now: float, beat: float) -> State | None:
        """Return the state at the time `now`, given the driver's `last_beat`, or None before the first event."""
        if not self._last:
            return None
        if (end := self._end) is not None:
            name = end.get("outcome", "finished")
            if name == "restarting":
                name = "starting" if now - end.time < _WAITING_S else "silent"
            return State(name, end.time, self.rollouts, end.get("cause", ""), end.get("saved"), end.get("unsaved", ""))
        sign_of_life = max(beat, self._last)
        is_alive = now - sign_of_life < MISSED_S if beat >= self._launched else None
        if is_alive is False:
            return State("silent", sign_of_life, self.rollouts, is_alive=False)
        limit = _WAITING_S if self._working_since is None or self._generations else _ALIVE_S if is_alive else _UNKNOWN_S
        if now - self._last > max(limit, _SLOWER * self._longest_pause):
            return State("silent", self._last, self.rollouts, is_alive=is_alive)
        if self._working_since is None:
            return State("starting", self._launched, self.rollouts, is_alive=is_alive)
        generating_since = min(self._generations.values(), default=None)
        return State(
            "running", self._working_since, self.rollouts, is_alive=is_alive, generating_since=generating_since
        )
