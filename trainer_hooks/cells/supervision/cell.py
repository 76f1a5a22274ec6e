"""One incarnation of a trainer or rollout cell, and the states that `fleet.py` moves it through."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from threading import Thread
from typing import Any

from megatron_rollout.runtime import ray_utils
from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.cells.supervision.health import DeathCause, Heartbeat, Identity
from trainer_hooks.cells.supervision.remote_exits import RemoteExits


class State(Enum):
    """The lifecycle state of a cell. The docstring of `fleet.py` shows the transitions."""

    STARTING = "starting"
    EMPTY = "empty"
    READY = "ready"
    DEAD = "dead"
    SUSPENDED = "suspended"
    GIVEN_UP = "given up"


@dataclass(eq=False)
class Cell:
    """One incarnation of a cell, with one Ray actor per rank.

    Attributes:
        ending: Whether its processes are being killed.
        misses: Consecutive failed heals or refits.
        retry_at: When the next refit or, for a dead cell, the next incarnation is due.
        ready_at: When it received the run's state.
        faulty_ranks: Ranks whose GPUs are confirmed faulty. Such a cell is not restarted on the same hardware.
        suspect: Whether its GPUs may have caused its death, so that moving to other GPUs could help.
        remote: Kills and waits for its processes on other machines.
        cost_s: The seconds that the other cells have spent waiting for it.
        failed_on: The GPUs on which it has died.
        down_since: When the cell's current outage began: the first death since any incarnation last did useful work.
        starter: The thread that starts a replacement. It outlives a suspension, and holds the GPUs until it ends.
        has_failed_to_send: Whether its last attempt to send the weights to a server has failed.
    """

    index: int
    incarnation: int = 1
    state: State = State.STARTING
    actors: list[Any] = field(default_factory=list)
    identities: list[Identity] = field(default_factory=list)
    heartbeat: Heartbeat | None = None
    cause: DeathCause | None = None
    start_seconds: float = 0.0
    ending: bool = False
    misses: int = 0
    retry_at: float = 0.0
    ready_at: float = 0.0
    faulty_ranks: Sequence[int] = ()
    suspect: bool = False
    remote: RemoteExits = field(default_factory=RemoteExits)
    cost_s: float = 0.0
    timed_out: bool = False
    failed_on: Sequence[Slot] = ()
    died_at: float = math.inf
    down_since: float = math.inf
    starter: Thread | None = None
    has_failed_to_send: bool = False

    @property
    def alive(self) -> bool:
        """Whether the cell has started and has not been declared dead."""
        return self.state in (State.EMPTY, State.READY)

    @property
    def out(self) -> bool:
        """Whether the cell is suspended or out of restarts.

        With `--on-cell-failure wait`, a step may still wait for the cell's next retry.
        """
        return self.state in (State.SUSPENDED, State.GIVEN_UP)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the ranks on this machine."""
        return ray_utils.local_pids(self.identities)
