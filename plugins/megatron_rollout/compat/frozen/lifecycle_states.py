"""The state classes of b584427. They also match the values of `Generation.states` with `isinstance` and `==`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any

from megatron_rollout.generation import CellState

TAGS = ("weights", "kv_cache", "cuda_graph")


class Step(Enum):
    """An action that every rank of a cell performs during a transition."""

    INITIALISE = "initialise"
    PAUSE = "pause"
    UNPAUSE = "unpause"
    SUSPEND = "suspend"
    RESUME = "resume"
    RELEASE_CACHE = "release_cache"
    OFFLOAD_WEIGHTS = "offload_weights"
    ONLOAD_WEIGHTS = "onload_weights"
    DISCARD_WEIGHTS = "discard_weights"
    ALLOCATE_WEIGHTS = "allocate_weights"
    CLEAR_CACHES = "clear_caches"
    EMPTY_DEVICE_CACHE = "empty_device_cache"
    ABORT_REQUESTS = "abort_requests"
    STAMP_VERSION = "stamp_version"
    STOP = "stop"


class _MatchesCellState(type):
    def __instancecheck__(cls, value: Any) -> bool:
        if isinstance(value, CellState):
            return value.state.name.replace("_", "") == cls.__name__.upper()
        return super().__instancecheck__(value)


class _State(metaclass=_MatchesCellState):
    def __eq__(self, other: Any) -> bool:
        if isinstance(other, CellState):
            return other.version == vars(self).get("version") and isinstance(other, type(self))
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))


@dataclass(frozen=True, eq=False)
class Created(_State):
    """The engine has not been built. `version` is None if the first refit will bring the weights."""

    version: int | None


@dataclass(frozen=True, eq=False)
class Awake(_State):
    version: int


@dataclass(frozen=True, eq=False)
class Paused(_State):
    version: int


@dataclass(frozen=True, eq=False)
class Suspended(_State):
    """The weights may change. With `paused`, the cell returns to PAUSED afterwards."""

    version: int | None
    paused: bool = False


@dataclass(frozen=True, eq=False)
class Asleep(_State):
    """GPU memory is released. `version` is None for discarded weights, and `resident` says if they are allocated."""

    version: int | None
    resident: bool


Resting = Created | Suspended | Asleep


@dataclass(frozen=True, eq=False)
class Refitting(_State):
    """The weights are being overwritten until `deadline`, after which the cell returns to `origin`."""

    origin: Resting
    deadline: float


@dataclass(frozen=True, eq=False)
class Stale(_State):
    """The cell lacks the run's weights. `aborted` says whether its running requests have been aborted."""

    reason: str
    origin: Resting
    aborted: bool = True


@dataclass(frozen=True, eq=False)
class Dead(_State):
    reason: str


@dataclass(frozen=True, eq=False)
class ShutDown(_State):
    pass


State = Created | Awake | Paused | Suspended | Asleep | Refitting | Stale | Dead | ShutDown

HINTS: dict[type, str] = {
    Created: "call prepare_for_generation first",
    Paused: "call continue_generation first",
    Suspended: "call resume_after_refit first",
    Asleep: "call prepare_for_generation first",
    Refitting: "it has to be marked refitted, or as failed, first",
    Stale: "a refit has to succeed first",
    Dead: "it has to be restarted first",
    ShutDown: "it is over",
}


def state_name(state: State | CellState) -> str:
    if isinstance(state, CellState):
        return state.state.name
    return "SHUT_DOWN" if isinstance(state, ShutDown) else type(state).__name__.upper()


def describe(state: State) -> str:
    """Return the state's name and reason for a message."""
    if isinstance(state, Stale | Dead):
        return f"{state_name(state)} ({state.reason})"
    if isinstance(state, Asleep) and state.version is None:
        return "ASLEEP (weights discarded)"
    if isinstance(state, Created) and state.version is None:
        return "CREATED (without weights)"
    return state_name(state)
