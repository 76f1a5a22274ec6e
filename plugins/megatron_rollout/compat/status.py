"""b584427's `RolloutCell.status` and `Dispatcher.completed`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from megatron_rollout.compat.deprecation import add_members, wrap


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


class _WorkerMembers:
    def status(self: Any) -> CellStatus:
        from megatron_rollout.http.leader import LeaderClient

        loop = self._loop()
        now = LeaderClient(loop).status()
        counts = loop.outstanding(), loop.steps, loop.turns, now.generated_tokens
        return CellStatus(not now.reason, now.reason, loop.rank.engine.version, *counts, now.kv_usage)


class _DispatcherMembers:
    @property
    def completed(self: Any) -> dict[int, int]:
        """The number of samples that each cell has finished."""
        with self._lock:
            return dict.fromkeys(self.cells, 0) | self._completed


def adapt_dispatcher(module: Any) -> None:
    @wrap(module.Dispatcher, "__init__")
    def init(original: Any, self: Any, cells: Any, router: Any, **options: Any) -> None:
        counts: dict[int, int] = {}
        complete = router.complete

        def counting(request_id: str, cell: int) -> bool:
            if accepted := complete(request_id, cell):
                counts[cell] = counts.get(cell, 0) + 1
            return accepted

        self._completed, router.complete = counts, counting
        original(self, cells, router, **options)

    add_members(module.Dispatcher, _DispatcherMembers)


def adapt_cell(module: Any) -> None:
    add_members(module.RolloutCell, _CellMembers)


def adapt_worker(module: Any) -> None:
    add_members(module.RolloutWorker, _WorkerMembers)
