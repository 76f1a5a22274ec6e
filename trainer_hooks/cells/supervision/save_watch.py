"""Wait for ranks that write files, for as long as the files keep growing."""

from __future__ import annotations

import contextlib
import math
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import wait
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from megatron_rollout.runtime.threads import in_daemon_thread
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.calls import Call, finished_calls, outcome
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.health import (
    CellTimeouts,
    DeathCause,
    DeathKind,
    Phase,
    is_interrupted,
    limits_by_phase,
)
from trainer_hooks.cells.supervision.limits import Stopwatch

if TYPE_CHECKING:
    from ray import ObjectRef

#: Seconds between two checks of the files' size, and the timeout of the driver's own test write to the storage.
_POLL_S = 10.0
#: The last cell may write nothing for this many times the duration of the slowest earlier save.
_SLOWEST_OF_LAST_CELL = 10.0


class _Members(Protocol):
    """The part of `Membership` that a save needs. A cell without a heartbeat counts as responsive."""

    role: str

    @property
    def live(self) -> list[Cell]: ...

    def irreplaceable(self) -> Sequence[Cell]: ...

    def mark_dead(self, cell: Cell, cause: DeathCause) -> object: ...

    def died(self, cell: Cell) -> bool: ...

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> dict[int, list[Any]]: ...


class _Limits(NamedTuple):
    """For how many seconds a cell may write nothing: at all, while the storage answers, and without heartbeats."""

    silent_s: float
    unexplained_s: float
    frozen_s: float


class SaveWatch:
    """Runs a save on one cell of a group at a time, and lets another cell take over if that one dies or hangs.

    A save may take any time while its files grow. If they stop growing, the cell is killed after an adaptive timeout.
    The last cell gets ten times the duration of the slowest earlier save, but at least `last_cell_s`. If it sends no
    heartbeats either, it gets only `last_cell_s`. Until a save has been measured, each cell gets `save_stall_s`.

    If the storage itself is unresponsive, the save waits for up to `outage_s`. To find that out, the driver makes a
    test write before it kills the last cell.

    Once a cell has stalled, the storage is suspect, and the cells that take over share one allowance of `outage_s`.
    While the driver's test write succeeds, each but the last may use half of what is left, so that a cell with a working
    mount still gets its turn. When the allowance is used up, all cells are killed, which restarts the run.
    """

    def __init__(self, cells: _Members, timeouts: CellTimeouts) -> None:
        self._cells = cells
        self._timeouts = timeouts
        self._limit = limits_by_phase(timeouts)[Phase.SAVE]
        self._outage_s = max(timeouts.save_stall_s, timeouts.outage_s)
        self._slowest_save_s: float | None = None
        self._stalled_at = -math.inf
        #: For how much longer the cells may write nothing while the storage is suspect.
        self._allowance_s = 0.0

    def on_one(
        self, begin: Callable[[Cell], Sequence[Any]], directories: Sequence[str], prefer: Cell | None, settle: Call
    ) -> tuple[Cell, list[Any]]:
        """Let one live cell save, or the next if it dies or hangs. See `Membership.save_on_one`."""
        cells = self._cells
        interrupted = None
        while live := cells.live:
            cell = prefer if prefer in live else live[0]
            started = [settle(cell, actor) for actor in cell.actors] if cell is interrupted else begin(cell)
            calls = dict(zip(cell.actors, started, strict=True))
            is_suspect = time.monotonic() - self._stalled_at < self._timeouts.outage_s
            with _saving(cell):
                stalled_s = self._await(cell, started, directories, is_suspect)
            if stalled_s:
                self._end_stall(cell, stalled_s, is_suspect)
            elif any(is_interrupted(outcome(call)) for call in finished_calls(list(started), 0.0)):
                cells.died(cell)
                interrupted = prefer = cell
            elif cell is interrupted:
                interrupted = None
            elif results := cells.work([cell], lambda _, actor: calls[actor], self._timeouts.progress_s):  # noqa: B023
                if is_suspect and _storage_answers(directories):  # Only the stalled cell was at fault.
                    self._stalled_at = -math.inf
                return cell, results[cell.index]
        raise NoLiveCells(f"no {cells.role} cell holds the run's state any more")

    def _end_stall(self, cell: Cell, stalled_s: float, was_suspect: bool) -> None:
        """Kill the cell whose save has stalled, and all others if that has used up the allowance."""
        cells = self._cells
        detail = f"it wrote nothing to its checkpoint for {stalled_s:.0f} s"
        cells.mark_dead(cell, DeathCause(DeathKind.STALLED_SAVE, detail))
        self._stalled_at = time.monotonic()
        self._allowance_s = self._allowance_s - stalled_s if was_suspect else self._outage_s
        if self._allowance_s <= 0:
            detail = f"the save has stalled on one cell after another for {self._outage_s:.0f} s"
            for other_cell in cells.live:
                cells.mark_dead(other_cell, DeathCause(DeathKind.STALLED_SAVE, detail))

    def _limits(self, cell: Cell, is_suspect: bool) -> _Limits:
        timeouts = self._timeouts
        is_last_cell = cell in self._cells.irreplaceable()
        if is_suspect:
            shortest_s = max(self._limit.seconds(), timeouts.last_cell_s)
            own_part_s = self._allowance_s if is_last_cell else self._allowance_s / 2
            return _Limits(max(shortest_s, self._allowance_s), max(shortest_s, own_part_s), timeouts.last_cell_s)
        if is_last_cell:  # A false alarm would restart the run.
            slowest_s = math.inf if self._slowest_save_s is None or timeouts.has_async_saves else self._slowest_save_s
            adaptive_s = min(timeouts.save_stall_s, max(_SLOWEST_OF_LAST_CELL * slowest_s, timeouts.save_margin_s))
            return _Limits(self._outage_s, max(adaptive_s, timeouts.last_cell_s), timeouts.last_cell_s)
        return _Limits(timeouts.save_stall_s, self._limit.seconds(), math.inf)

    def _await(self, cell: Cell, calls: Sequence[ObjectRef], directories: Sequence[str], is_suspect: bool) -> float:
        """Wait for a cell's save calls. Return 0 when they have ended, or its seconds without a write if the cell hangs."""
        poll_s = min(_POLL_S, self._limit.seconds() / 4)
        silent = Stopwatch(poll_s)
        unexplained = Stopwatch(poll_s)
        frozen = Stopwatch(poll_s)
        began = time.monotonic()
        slowest_s = 0.0
        for has_grown in _looks(calls, directories, poll_s):
            slowest_s = max(slowest_s, unexplained.read())
            if has_grown:
                silent.restart()
                unexplained.restart()
                frozen.restart()
                continue
            if cell.heartbeat is None or cell.heartbeat.responsive:
                frozen.restart()
            limits = self._limits(cell, is_suspect)
            if unexplained.read() > limits.unexplained_s / 2 and not _storage_answers(directories):
                unexplained.restart()
            elapsed = silent.read(), unexplained.read(), frozen.read()
            if any(seconds > limit_s for seconds, limit_s in zip(elapsed, limits, strict=True)):
                return silent.read()
        if cell.alive:
            self._limit.observe(slowest_s)
            self._slowest_save_s = max(self._slowest_save_s or 0.0, time.monotonic() - began)
        return 0.0


@contextlib.contextmanager
def _saving(cell: Cell) -> Iterator[None]:
    """Let a cell miss its heartbeats within the block, if it sends any."""
    if cell.heartbeat is not None:
        cell.heartbeat.pulse.is_saving = True
    try:
        yield
    finally:
        if cell.heartbeat is not None:
            cell.heartbeat.pulse.is_saving = False


def await_writes(calls: Iterable[ObjectRef], directories: Sequence[str], limit_s: Callable[[], float]) -> bool:
    """Wait until all `calls` have returned or one has failed, for as long as the files in `directories` keep growing.

    Returns:
        False if the wait ended because the size of `directories` had not changed for `limit_s()` seconds.
    """
    poll_s = min(_POLL_S, limit_s() / 4)
    silent = Stopwatch(poll_s)
    for has_grown in _looks(calls, directories, poll_s):
        if has_grown:
            silent.restart()
        elif silent.read() > limit_s():
            return False
    return True


def _looks(calls: Iterable[ObjectRef], directories: Sequence[str], poll_s: float) -> Iterator[bool]:
    """Yield every `poll_s` seconds whether the files' size has changed, until all calls have returned or one has failed."""
    pending = list(calls)
    size = 0
    while pending:
        done = finished_calls(pending, poll_s)
        if any(isinstance(outcome(call), Exception) for call in done):
            return
        pending = [call for call in pending if call not in done]
        if not done:
            earlier = size
            size = _size(directories)
            yield size != earlier


def _size(directories: Sequence[str]) -> int:
    total = 0
    for directory in directories:
        for parent, _, names in os.walk(directory):
            for name in names:
                with contextlib.suppress(OSError):  # A writer may have renamed the file.
                    total += os.stat(os.path.join(parent, name)).st_size
    return total


def _storage_answers(directories: Sequence[str]) -> bool:
    """Return whether the driver can write a file next to `directories`. If it cannot, any cell would stall there too."""

    def write() -> None:
        for parent in {os.path.dirname(os.path.abspath(directory)) for directory in directories}:
            with tempfile.TemporaryFile(dir=parent, buffering=0) as file:
                file.write(b"\0")
                os.fsync(file.fileno())

    written = in_daemon_thread(write)
    return bool(wait([written], _POLL_S).done) and written.exception() is None
