"""Keeps the block tables on the device up to date, by uploading only what has changed since the last step."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch


class TableMirror:
    """Tracks which entries of the block table [rows, width] the device already has, so that only new ones are uploaded.

    A request only ever appends blocks, and a preemption gives it a new id. So a row that still has the same request
    lacks only its newest entries. The entries beyond a request's blocks are those of earlier requests.
    """

    def __init__(self, rows: int, width: int) -> None:
        self._width = width
        self._ids = np.full(rows, -1, np.int64)
        self._counts = np.zeros(rows, np.int64)

    def changes(self, batch: Batch) -> np.ndarray:
        """Return the block table entries that the device lacks for `batch`, as [2, changes]: flat indices and blocks.

        The caller must apply them, because they count as uploaded from now on.
        """
        n = len(batch.ids)
        known = self._counts[:n] * ((self._ids[:n] == batch.ids) & (batch.ids >= 0))
        new = batch.block_counts - known
        self._ids[:n] = batch.ids
        self._counts[:n] = batch.block_counts
        rows = np.arange(n).repeat(new)
        columns = np.arange(len(rows)) + (batch.block_counts - new.cumsum())[rows]
        return np.array((rows * self._width + columns, batch.table[:, : self._width][rows, columns]))


class WindowTable:
    """The block table and the tokens' KV slots for sliding-window layers, at fixed addresses for CUDA graphs.

    These layers store a KV block in a page of a smaller pool. A block gets its page when it enters a request's row of the
    block table, and keeps it while the request reads it. So this table and the map from blocks to pages change only where
    the block table does. Entries behind a window are outdated, and never read. `window_pages` has the host's copy of the
    map.

    Args:
        places: The KV cache slots of the step's tokens.
        blocks: The number of KV blocks, including the spare one.
        pages: The same for the pages.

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
        """Return the block table `changes` with a third row: each block's page in the sliding-window cache.

        A batch without `page_of` has only the spare block.
        """
        pages = np.full_like(changes[1], self._spare) if page_of is None else page_of[changes[1]]
        return np.vstack((changes, pages))

    def apply(self, index: Tensor, blocks: Tensor, pages: Tensor) -> None:
        """Write the changed entries from `with_pages` into the device's page table and its map from blocks to pages."""
        self.inputs["table"].index_put_((index,), pages)
        self._page_of.index_put_((blocks,), pages)

    def locate(self, tokens: int) -> None:
        """Translate the KV slots of the first `tokens` tokens into slots of the sliding-window pages.

        This runs on the device, because with speculative decoding only the device knows the slots.
        """
        slots, size = self._places[:tokens], self._block_size
        torch.add(slots % size, self._page_of[slots // size], alpha=size, out=self.inputs["places"][:tokens])
