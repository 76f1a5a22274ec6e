"""Keeps the block table on the device up to date, at a cost that follows what has changed since the last step."""

from __future__ import annotations

import numpy as np

from megatron_rollout.engine.batch import Batch


class TableMirror:
    """Remembers which part of each row of a table [rows, width] the device has.

    A request only ever appends blocks, and a preemption gives it a new id. So a row that still has the same request
    lacks only its newest entries. The entries beyond a request's blocks are those of earlier requests.
    """

    def __init__(self, rows: int, width: int) -> None:
        self._width = width
        self._ids = np.full(rows, -1, np.int64)
        self._counts = np.zeros(rows, np.int64)

    def changes(self, batch: Batch) -> np.ndarray:
        """Return [2, changes]: indices into the flattened table, and their blocks. The caller must apply them."""
        n = len(batch.ids)
        known = self._counts[:n] * ((self._ids[:n] == batch.ids) & (batch.ids >= 0))
        new = batch.block_counts - known
        self._ids[:n] = batch.ids
        self._counts[:n] = batch.block_counts
        rows = np.arange(n).repeat(new)
        columns = np.arange(len(rows)) + (batch.block_counts - new.cumsum())[rows]
        return np.array((rows * self._width + columns, batch.table[:, : self._width][rows, columns]))
