"""b584427's `RolloutCell.status` and `Dispatcher.completed`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class CellStatus:
    """A snapshot of a cell. `reason` says why it is not serving, and `outstanding` counts its requests."""

    serving: bool
    reason: str
    version: int
    outstanding: int
    steps: int
    turns: int
    tokens_generated: int
    kv_usage: float


class _CellMembers:
    def status(self: Any, timeout_s: float = 10.0) -> CellStatus:
        """Ask the leader for its status. Raises CellDead if it does not answer within `timeout_s`."""
        return self._ask(self.leader.status.remote(), timeout_s)


class _DispatcherMembers:
    @property
    def completed(self: Any) -> dict[int, int]:
        """The number of samples that each cell has finished."""
        with self._lock:
            return dict.fromkeys(self.cells, 0) | self._completed


def _status_of(loop: Any) -> CellStatus:
    """Describe the cell of a leader's `StepLoop`."""
    from megatron_rollout.http.leader import LeaderClient

    now = LeaderClient(loop).status()
    counts = loop.outstanding(), loop.steps, loop.turns, now.generated_tokens
    return CellStatus(not now.reason, now.reason, loop.rank.engine.version, *counts, now.kv_usage)
