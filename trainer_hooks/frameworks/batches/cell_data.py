"""What the driver sends to the ranks of a trainer cell: the cell's settings, and its shard of each rollout."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

from megatron_rollout.sharding.split import BATCH_WIDE
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.samples.zero_advantages import OF_TRAINED

#: A mean, or (sum, count).
type Metric = float | tuple[float, float]


@dataclass(frozen=True)
class CellPlace:
    """The cell's settings, passed to its ranks as `args.trainer_cell`. `over_nccl` selects the cross-cell backend."""

    index: int
    timeouts: CellTimeouts
    over_nccl: bool
    is_replacement: bool = False

    def plain(self) -> Namespace:
        """Return these cell settings as plain namespaces, because Megatron pickles `args` into its checkpoints."""
        return Namespace(**vars(self) | {"timeouts": Namespace(**asdict(self.timeouts))})


@dataclass(frozen=True)
class Skipped:
    """The samples with zero advantage that are left out of a rollout. It is the same for all cells.

    Attributes:
        rows: The skipped samples' rows in each step.
        weights: How much they count in each step's loss: their tokens with --calculate-per-token-loss, and otherwise
            their episodes.
        trained_shares: For each step, the fraction of its tokens or episodes that is not skipped.
        episodes: The number of episodes in all steps, of which `trained_episodes` are not skipped.
    """

    rows: Sequence[Sequence[int]]
    weights: Sequence[int]
    trained_shares: Sequence[float]
    episodes: int
    trained_episodes: int

    def correct(self, log: Mapping[str, Metric]) -> dict[str, Metric]:
        """Make the means in one rank's part of the `rollout/` metrics cover only the trained samples, and rename them.

        If there are none, those means are left out.
        """
        corrected: dict[str, Metric] = {}
        for name, value in log.items():
            if not isinstance(value, tuple) or name in BATCH_WIDE:
                corrected[name] = value
            elif self.trained_episodes:
                total, count = value
                if isinstance(count, float):  # It is this rank's part of all episodes.
                    count *= self.trained_episodes / self.episodes
                corrected[name + OF_TRAINED] = total, count
        return corrected


@dataclass(frozen=True)
class CellData:
    """One cell's shard of a rollout, split further by data-parallel rank and micro-batch.

    Attributes:
        boxes: One `stored_batch.Shard` per data-parallel rank, which the framework's `train` receives.
        counts: The number of micro-batches per rank in each step.
        fillers: The number of padding samples, by step and data-parallel rank. They are in the rank's last
            micro-batches.
        parts: For each step, the cell's number of micro-batches, divided by the mean number of non-padding
            micro-batches per cell. This weights auxiliary losses, which are averaged over micro-batches.
        skipped: The samples that no cell trains, if there are any.
        is_lean: Whether --lean-steps omits the idle passes of this rollout.
        padding_row: The row of the padding sample.
        statistics: The rewards and lengths of all samples, by the names under which the framework logs them.
    """

    boxes: Sequence[object]
    counts: Sequence[int]
    fillers: Sequence[Sequence[int]]
    parts: Sequence[float] = ()
    skipped: Skipped | None = None
    is_lean: bool = False
    padding_row: int = -1
    statistics: Mapping[str, float] = field(default_factory=dict)

    def correct(self, log: Mapping[str, Metric]) -> dict[str, Metric]:
        """Take rewards and lengths in one rank's `log` from the driver, which sees all samples. See `Skipped.correct`."""
        corrected = {name: self.statistics.get(name, value) for name, value in log.items()}
        return self.skipped.correct(corrected) if self.skipped else corrected
