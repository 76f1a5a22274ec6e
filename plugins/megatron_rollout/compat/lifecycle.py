"""The state classes of b584427. They match the values of `Generation.states` with `isinstance` and `==`."""

from __future__ import annotations

from typing import Any

from megatron_rollout.generation import CellState, State


class _MatchesCellState(type):
    def __instancecheck__(cls: Any, value: Any) -> bool:
        return getattr(value, "state", None) is cls.state


class _State(metaclass=_MatchesCellState):
    state: State

    def __init__(self, version: Any = None, *details: Any, **named_details: Any) -> None:
        self.version = version if isinstance(version, int) else None

    def __eq__(self, other: Any) -> bool:
        return isinstance(other, type(self)) and other.version == self.version


Created, Awake, Paused, Suspended, Asleep, Stale, Dead, ShutDown = (
    _MatchesCellState(name.title().replace("_", ""), (_State,), {"state": State[name]})
    for name in ("CREATED", "AWAKE", "PAUSED", "SUSPENDED", "ASLEEP", "STALE", "DEAD", "SHUT_DOWN")
)
describe = str


def state_name(state: CellState) -> str:
    return state.state.name
