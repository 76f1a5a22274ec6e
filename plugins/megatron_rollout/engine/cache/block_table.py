"""Keeps the block tables on the device up to date, at a cost that follows what has changed since the last step."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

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


class WindowTable:
    """The block table and the tokens' places for the windowed layers, at fixed addresses for CUDA graphs.

    A block gets its page when it enters a request's row of the block table, and keeps it while the request reads it.
    So both maps change only where the block table does. Entries behind a window are outdated, and never read.
    `window_pages` has the host's map from blocks to pages.

    Args:
        table: The block table.
        places: The step's places in the KV cache.
        blocks: The number of KV blocks, including the spare one.
        pages: The same for the pages.
        block_size: The tokens in a block.

    Attributes:
        inputs: `table` and `places`, with pages in place of blocks.
    """

    def __init__(self, table: Tensor, places: Tensor, *, blocks: int, pages: int, block_size: int) -> None:
        self._spare = pages - 1
        self._block_size = block_size
        self._places = places
        self._page_of = table.new_full((blocks,), self._spare)
        self.inputs = {"table": torch.full_like(table, self._spare), "places": torch.zeros_like(places)}

    def with_pages(self, changes: np.ndarray, page_of: np.ndarray | None) -> np.ndarray:
        """Add a row with the pages to `TableMirror.changes`. A batch without `page_of` has only the spare block."""
        pages = np.full_like(changes[1], self._spare) if page_of is None else page_of[changes[1]]
        return np.vstack((changes, pages))

    def apply(self, index: Tensor, blocks: Tensor, pages: Tensor) -> None:
        """Apply the rows of `with_pages` on the device."""
        self.inputs["table"].index_put_((index,), pages)
        self._page_of.index_put_((blocks,), pages)

    def locate(self, tokens: int) -> None:
        """Translate the places of the first `tokens` tokens. With drafts, only the device knows them."""
        places, size = self._places[:tokens], self._block_size
        torch.add(places % size, self._page_of[places // size], alpha=size, out=self.inputs["places"][:tokens])
