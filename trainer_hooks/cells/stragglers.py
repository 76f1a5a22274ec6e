"""Detect trainer cells that compute more slowly than the others, and give them smaller shards of each batch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from statistics import median, median_high

#: A cell becomes a straggler below the first fraction of the median throughput, and recovers above the second.
_SLOW, _RECOVERED = 0.75, 0.9
#: Delays shorter than this many seconds are treated as noise.
_MIN_DELAY_S = 2.0
#: Consecutive slow batches that make a straggler. A single one may be a pause or kernel compilation.
_SLOW_BATCHES = 2
#: A straggler keeps at least this fraction of a normal shard, so that its speed can still be measured.
_MIN_WEIGHT = 0.1


class Stragglers[K: Hashable]:
    """Tracks the relative throughput of cells.

    Attributes:
        speeds: The throughput of each straggler as a fraction of the median.
    """

    def __init__(self) -> None:
        self.speeds: dict[K, float] = {}
        self._slow_batches: Counter[K] = Counter()

    def observe(self, tokens: Mapping[K, int], seconds: Mapping[K, float]) -> list[K]:
        """Record each cell's tokens and compute time for one batch, and return the cells that became stragglers."""
        rates = {cell: tokens[cell] / time for cell, time in seconds.items() if time > 0 and tokens[cell] > 0}
        if len(rates) < 2:
            return []
        typical = median_high(rates.values())
        typical_s = median(seconds[cell] for cell, rate in rates.items() if rate >= typical)
        speeds = {cell: rate / typical for cell, rate in rates.items()}
        slow = [cell for cell in rates if speeds[cell] < _SLOW and seconds[cell] - typical_s >= _MIN_DELAY_S]
        self._slow_batches = Counter({cell: self._slow_batches[cell] + 1 for cell in slow})
        new = [cell for cell in slow if self._slow_batches[cell] >= _SLOW_BATCHES and cell not in self.speeds]
        self.speeds = {cell: speeds[cell] for cell in (*self.speeds, *new) if speeds.get(cell, 1.0) < _RECOVERED}
        return new

    def weights(self, cells: Sequence[K]) -> list[float] | None:
        """Return the relative size of each cell's shard of the batch, or None if the shards should be equal."""
        if not self.speeds.keys() & set(cells):
            return None
        return [max(_MIN_WEIGHT, self.speeds.get(cell, 1.0)) for cell in cells]
