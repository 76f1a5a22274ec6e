"""Assign the rollout servers to the trainer cells that send them the weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Pairing(NamedTuple):
    """Decides which cell sends to which servers."""

    cell_size: int
    colocate: bool

    def offset(self, cell: int, count: int, offset: int) -> int:
        """Return a server's GPU offset within a cell, or the cell's size, which marks it as remote for the framework."""
        begin = offset - cell * self.cell_size
        inside = self.colocate and begin >= 0 and begin + count <= self.cell_size
        return begin if inside else self.cell_size

    def pairs(
        self, live: Sequence[int], counts: Sequence[int], offsets: Sequence[int], *, adopters: Sequence[int] = ()
    ) -> dict[int, list[int]]:
        """Assign each server, given by its GPUs, to the live cell on those GPUs.

        The other servers go to the `adopters` in turn, which by default are all live cells.
        """
        adopters = adopters or live
        spans = dict(enumerate(zip(counts, offsets, strict=True)))
        by_cell = {cell: [i for i, span in spans.items() if self.offset(cell, *span) < self.cell_size] for cell in live}
        for turn, server in enumerate(sorted(set(spans).difference(*by_cell.values()))):
            by_cell[adopters[turn % len(adopters)]].append(server)
        return by_cell
