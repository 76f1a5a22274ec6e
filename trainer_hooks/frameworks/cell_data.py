"""What the driver hands to the ranks of a trainer cell: its settings, and its share of each rollout."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from trainer_hooks.cells.supervision.health import CellTimeouts


@dataclass(frozen=True)
class CellPlace:
    """The cell's settings, passed to its ranks as `args.trainer_cell`. `over_nccl` selects the cross-cell backend."""

    index: int
    timeouts: CellTimeouts
    over_nccl: bool
    is_replacement: bool = False

    def plain(self) -> Namespace:
        """Return the same attributes without our classes, because Megatron pickles `args` into its checkpoints."""
        return Namespace(**vars(self) | {"timeouts": Namespace(**asdict(self.timeouts))})


@dataclass(frozen=True)
class CellData:
    """One cell's share of a rollout.

    Attributes:
        boxes: One `stored_batch.Shard` per data-parallel rank, which the framework's `train` receives.
        counts: The number of micro-batches per rank in each step.
        fillers: The number of padding samples, by step and data-parallel rank. They are its last micro-batches.
        parts: For each step, the cell's micro-batches over the mean number of real ones in a cell. This weights auxiliary
            losses, which are averaged over micro-batches.
        micro_batches: The rows of each micro-batch by data-parallel rank, if `boxes` does not contain them.
    """

    boxes: Sequence[object]
    counts: Sequence[int]
    fillers: Sequence[Sequence[int]]
    parts: Sequence[float] = ()
    micro_batches: Sequence[Sequence[Sequence[int]]] = ()
