"""What saves and reports need of a role's trainer, whether our cells take its steps or the framework does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from trainer_hooks.cells.quorum import Arbiter
from trainer_hooks.cells.supervision.calls import Call
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.events.log import EventLog


class RoleTrainer(Protocol):
    """`TrainGroup` documents these members."""

    role: str
    log: EventLog
    arbiter: Arbiter
    timeouts: CellTimeouts
    version: int

    @property
    def live(self) -> list[Cell]: ...

    def by_cell(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> tuple[dict[int, list[Any]], object]: ...

    def save_on_one(
        self,
        begin: Callable[[Cell], Sequence[Any]],
        directories: Sequence[str],
        *,
        prefer: Cell | None = ...,
        settle: Call = ...,
    ) -> tuple[Cell, list[Any]]: ...

    def exclude_unreachable(self) -> bool: ...

    def close(self) -> None: ...
