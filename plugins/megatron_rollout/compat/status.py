"""b584427's `RolloutCell.status` and `Dispatcher.completed`."""

from __future__ import annotations

from typing import Any

from megatron_rollout.compat.deprecation import add_members, wrap
from megatron_rollout.compat.frozen.status import CellStatus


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
    pass


def adapt_worker(module: Any) -> None:
    add_members(module.RolloutWorker, _WorkerMembers)
