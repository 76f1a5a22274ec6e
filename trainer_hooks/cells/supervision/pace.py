"""Adapt a trainer cell's hang timeout to how long the run's micro-batches, offloads and weight buckets have taken."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from weakref import WeakSet

from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.health import CellTimeouts, Phase, Pulse, limits_by_phase
from trainer_hooks.cells.supervision.limits import MEMORY

#: The phases whose timeouts adapt to their longest stalls in the last `MEMORY` batches.
_IN_EVERY_ROLLOUT = Phase.TRAIN, Phase.OFFLOAD, Phase.REFIT


@dataclass
class _Stall:
    """A period in which a cell is working but its progress counter does not advance.

    Attributes:
        alarms: How many timeouts had already expired in this batch when the stall began.
        interrupted_at: The length of the stall when the cell's weight update was aborted.
        has_failed: Whether the stall ended because that weight update failed.
    """

    phase: str
    alarms: int
    seconds: float = 0.0
    interrupted_at: float = math.inf
    has_failed: bool = False


class HangTimeouts:
    """Learns how long one role's cells normally go without progress, and sets their hang timeouts (`patience_s`).

    A false alarm may cost a retry, but no more. So a cell keeps the long, fixed timeout until it has trained a batch,
    and whenever no other cell is healthy. The second rule protects the last cell, and covers a slowdown of all cells.

    Attributes:
        heals: The adaptive timeout for a stall during a heal. The caller reports the durations of whole heals to it.
        interrupt_update: Makes a cell stop waiting for its servers. Without it, weight updates keep the long timeout.
    """

    def __init__(self, timeouts: CellTimeouts) -> None:
        self._limits = limits_by_phase(timeouts)
        self.heals = self._limits[Phase.HEAL]
        self.interrupt_update: Callable[[Cell, str], None] | None = None
        self._margin_s = timeouts.progress_margin_s
        self._lock = threading.Lock()
        self._stalls: dict[Cell, _Stall] = {}
        #: Each cell's longest stall in the weight updates since the last batch. It is dropped if one of the updates
        #: failed.
        self._update_stalls: dict[Cell, float] = {}
        self._has_trained: WeakSet[Cell] = WeakSet()
        self._longest_samples: deque[int] = deque(maxlen=MEMORY - 1)
        self._longest_sample = 0
        self._growth = 1.0
        self._alarms = 0

    def begin_batch(self, longest_sample: int) -> None:
        """Start a batch, and lengthen the training timeout if its longest sample is longer than those of recent batches.

        The timeout grows with the square of the length, as the time of attention does.
        """
        with self._lock:
            self._longest_sample = longest_sample
            measured = max(self._longest_samples, default=longest_sample)
            self._growth = max(1.0, longest_sample / max(1, measured)) ** 2
            self._alarms = 0

    def end_batch(self, cells: Sequence[Cell]) -> None:
        with self._lock:
            self._has_trained.update(cells)
            self._longest_samples.append(self._longest_sample)
            self._growth = 1.0
            self._alarms = 0
            while self._update_stalls:
                self._limits[Phase.REFIT].observe(self._update_stalls.popitem()[1])
            for phase in _IN_EVERY_ROLLOUT:
                self._limits[phase].age()

    def note_failed_update(self, cell: Cell) -> None:
        """Ignore the stalls of a cell's failed weight update, which may include the wait for a connection to time out."""
        with self._lock:
            self._update_stalls.pop(cell, None)
            if stall := self._stalls.get(cell):
                stall.has_failed = stall.phase == Phase.REFIT

    def note_alarm(self, cell: Cell) -> None:
        """Record that a cell timed out, and double the timeouts for the rest of the batch in case it was only slow."""
        if stall := self._stalls.get(cell):
            self._alarms = max(self._alarms, stall.alarms + 1)

    def update(self, live: Sequence[Cell]) -> None:
        """Set the hang timeout of each cell that holds the training state. Call this after each round of heartbeats."""
        heartbeats = {cell: cell.heartbeat for cell in live if cell.heartbeat is not None}
        with self._lock:
            self._stalls = {cell: self._follow(cell, heartbeat.pulse) for cell, heartbeat in heartbeats.items()}
            for cell, heartbeat in heartbeats.items():
                heartbeat.patience_s = self._patience_s(cell, heartbeat.round_s)

    def _follow(self, cell: Cell, pulse: Pulse) -> _Stall:
        """Return the cell's current stall, which is the period since its last progress.

        If the previous stall has ended without an abort or a failure, the adaptive timeout learns from its length.
        """
        stall = self._stalls.get(cell)
        if stall is None or pulse.has_moved:
            if stall is not None and stall.interrupted_at == math.inf and not stall.has_failed:
                self._learn(cell, stall)
            stall = _Stall(pulse.phase, self._alarms)
        stall.seconds = pulse.still_s
        return stall

    def _learn(self, cell: Cell, stall: _Stall) -> None:
        if stall.phase == Phase.REFIT:
            self._update_stalls[cell] = max(stall.seconds, self._update_stalls.get(cell, 0.0))
        elif stall.phase in _IN_EVERY_ROLLOUT:
            self._limits[stall.phase].observe(stall.seconds)

    def _patience_s(self, cell: Cell, round_s: float) -> float:
        """Return the adaptive timeout for the cell's current stall, or infinity if the long, fixed timeout applies."""
        stall = self._stalls[cell]
        is_short = stall.seconds < self._margin_s / 2
        is_measured = stall.phase in self._limits and cell in self._has_trained
        if is_short or not is_measured:
            return math.inf
        growth = self._growth if stall.phase == Phase.TRAIN else 1.0
        limit_s = self._limits[stall.phase].seconds(timeouts=stall.alarms, growth=growth) + round_s
        if not any(self._is_healthy(other_cell, limit_s) for other_cell in self._stalls if other_cell is not cell):
            return math.inf
        if stall.phase != Phase.REFIT:
            return limit_s
        # The cell may be waiting for a server that hangs. It is killed only if it cannot stop waiting.
        was_interrupted = stall.interrupted_at != math.inf
        if stall.seconds > limit_s and not was_interrupted and self.interrupt_update is not None:
            stall.interrupted_at = stall.seconds
            self.note_alarm(cell)
            self.interrupt_update(cell, f"no progress in phase {stall.phase!r} for {stall.seconds:.0f} s")
        return stall.interrupted_at + self._margin_s / 2 + round_s

    def _is_healthy(self, cell: Cell, limit_s: float) -> bool:
        is_responsive = cell.alive and cell.heartbeat is not None and cell.heartbeat.responsive
        return is_responsive and self._stalls[cell].seconds < limit_s / 2
