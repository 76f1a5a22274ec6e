"""Find a trainer cell that hangs, by how long the run's micro-batches, offloads and weight buckets have taken."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from weakref import WeakSet

from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.health import COMPILE, OFFLOAD, CellTimeouts, DeathCause, DeathKind
from trainer_hooks.cells.supervision.limits import MEMORY, LearnedLimit

_TRAIN = "train"
_REFIT = "refit"
_HEAL = "heal"


@dataclass
class _Stall:
    """A time in which a cell works without progress.

    Attributes:
        timeouts: The limits that had run out in this batch when it began.
        interrupted_at: Its length when the cell's weight update was aborted.
    """

    phase: str
    timeouts: int
    seconds: float = 0.0
    interrupted_at: float = math.inf


class Pace:
    """Learns how long the cells of one role go without progress in each phase, and finds those that take far longer.

    A false alarm may cost a retry, but no more. So a cell keeps the long limit, which `Pulse` enforces, until it has
    trained a batch, and while no other cell is in good health. The latter covers the last cell, and a slowness that all
    cells share.

    Attributes:
        heals: Bounds the stalls in a heal by the durations of whole heals, which the caller reports.
        interrupt_update: Makes a cell stop waiting for its servers. Without it, weight updates keep the long limit.
    """

    def __init__(self, timeouts: CellTimeouts) -> None:
        self.heals = LearnedLimit(timeouts.collective_s, timeouts.progress_s)
        self.interrupt_update: Callable[[Cell, str], None] | None = None
        self._timeouts = timeouts
        phases = _TRAIN, OFFLOAD, _REFIT, COMPILE
        self._limits = {phase: LearnedLimit(timeouts.progress_margin_s, timeouts.progress_s) for phase in phases}
        self._lock = threading.Lock()
        self._stalls: dict[Cell, _Stall] = {}
        self._has_trained: WeakSet[Cell] = WeakSet()
        self._longest_samples: deque[int] = deque(maxlen=MEMORY - 1)
        self._longest_sample = 0
        self._growth = 1.0
        self._alarms = 0

    def begin_batch(self, longest_sample: int) -> None:
        """Allow for a sample with more tokens than the measured ones had. Attention's time grows with their square."""
        with self._lock:
            self._longest_sample = longest_sample
            measured = max(self._longest_samples, default=longest_sample)
            self._growth = max(1.0, longest_sample / max(1, measured)) ** 2
            self._alarms = 0

    def end_batch(self, cells: Sequence[Cell]) -> None:
        """Record that these cells have trained a batch."""
        with self._lock:
            self._has_trained.update(cells)
            self._longest_samples.append(self._longest_sample)
            self._growth = 1.0
            self._alarms = 0
            # A compilation says only how long the same kernels may take in the other cells.
            self._limits[COMPILE] = LearnedLimit(self._timeouts.progress_margin_s, self._timeouts.progress_s)
            for limit in self._limits.values():
                limit.age()

    def _limit_s(self, cell: Cell, alarms: int) -> float:
        """Return how long a cell may go without progress in its current phase."""
        if cell.heartbeat is None or cell not in self._has_trained or self._timeouts.progress_margin_s == math.inf:
            return self._timeouts.progress_s
        phase = cell.heartbeat.phase
        limit = self.heals if phase == _HEAL else self._limits.get(phase)
        if limit is None or (phase == _REFIT and self.interrupt_update is None):
            return self._timeouts.progress_s
        seconds = limit.seconds(timeouts=alarms, growth=self._growth if phase == _TRAIN else 1.0)
        if phase == COMPILE:
            seconds = max(seconds, self._timeouts.compile_s)
        return min(seconds + cell.heartbeat.round_s, self._timeouts.progress_s)

    def check(self, live: Sequence[Cell]) -> tuple[Cell, DeathCause] | None:
        """Return one of the cells that hold the run's state if it hangs. Call this after each round of heartbeats."""
        with self._lock:
            self._stalls = {cell: self._follow(cell) for cell in live}
            for cell, stall in self._stalls.items():
                if stall.seconds > self._timeouts.progress_margin_s and (cause := self._judge(cell, stall)):
                    return cell, cause
        return None

    def _follow(self, cell: Cell) -> _Stall:
        """Return the cell's current stall. If the previous one has ended by itself, learn from it."""
        assert cell.heartbeat is not None
        stall = self._stalls.get(cell)
        if stall is None or cell.heartbeat.has_moved:
            if stall is not None and stall.phase in self._limits and stall.interrupted_at == math.inf:
                self._limits[stall.phase].observe(stall.seconds)
            stall = _Stall(cell.heartbeat.phase, self._alarms)
        stall.seconds = cell.heartbeat.still_s
        return stall

    def _judge(self, cell: Cell, stall: _Stall) -> DeathCause | None:
        limit_s = self._limit_s(cell, stall.timeouts)
        if stall.seconds <= limit_s or limit_s >= self._timeouts.progress_s:
            return None
        if not any(self._is_healthy(other, limit_s) for other in self._stalls if other is not cell):
            return None
        slowest_s = self._limits.get(stall.phase, self.heals).slowest_s
        detail = (
            f"no progress in phase {stall.phase!r} for {stall.seconds:.0f} s (the slowest so far: {slowest_s:.0f} s)"
        )
        if stall.phase == _REFIT and self.interrupt_update is not None:
            # The cell may be waiting for a server that hangs. It is killed only if it cannot stop waiting.
            if stall.interrupted_at == math.inf:
                stall.interrupted_at = stall.seconds
                self._alarms = max(self._alarms, stall.timeouts + 1)
                self.interrupt_update(cell, detail)
            assert cell.heartbeat is not None
            if stall.seconds < stall.interrupted_at + self._timeouts.progress_margin_s / 2 + cell.heartbeat.round_s:
                return None
        self._alarms = max(self._alarms, stall.timeouts + 1)
        return DeathCause(DeathKind.HANG, detail)

    def _is_healthy(self, cell: Cell, limit_s: float) -> bool:
        is_responsive = cell.alive and cell.heartbeat is not None and cell.heartbeat.responsive
        return is_responsive and self._stalls[cell].seconds < limit_s / 2
