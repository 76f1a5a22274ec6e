"""What the driver sends to the ranks of a trainer cell: the cell's settings, and its shard of each rollout."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from megatron_rollout.sharding import BATCH_WIDE
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.zero_advantages import OF_TRAINED

#: A mean, or (sum, count).
type Metric = float | tuple[float, float]
#: The frameworks average these over all tokens of a rank, including those of padding.
_UNMASKED_MEANS = ("entropy", "kl")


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
        statistics: The rewards and lengths of all samples, by the names under which the framework logs them.
        renames_means: Whether the means over only the trained samples get their own names, as with --lean-steps.
    """

    rows: Sequence[Sequence[int]]
    weights: Sequence[int]
    trained_shares: Sequence[float]
    episodes: int
    trained_episodes: int
    statistics: Mapping[str, float]
    renames_means: bool = False

    def correct(self, log: Mapping[str, Metric], has_samples: bool = True) -> dict[str, Metric]:
        """Correct one rank's part of the framework's `rollout/` or `multi_turn/` metrics for the skipped samples.

        Rewards and lengths cover all samples. Means over tokens cover only the trained samples, and are left out if
        there are none. A rank that has only padding passes `has_samples=False`.
        """
        corrected: dict[str, Metric] = {}
        suffix = OF_TRAINED if self.renames_means else ""
        for name, value in log.items():
            if name in self.statistics:
                corrected[name] = self.statistics[name]
            elif isinstance(value, tuple) and isinstance(value[1], float):
                # The count is this rank's part of all episodes.
                if self.trained_episodes:
                    corrected[name + suffix] = value[0], value[1] * self.trained_episodes / self.episodes
            elif isinstance(value, tuple) and name in _UNMASKED_MEANS:
                if self.trained_episodes:
                    corrected[name + suffix] = value if has_samples else (0.0, 0)
            elif isinstance(value, tuple) and name not in BATCH_WIDE:  # A further column of this rank's samples.
                corrected[name + suffix] = value
            else:
                corrected[name] = value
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
        micro_batches: The rows of each micro-batch by data-parallel rank, if `boxes` does not contain them.
        skipped: The samples that no cell trains, if there are any.
        is_lean: Whether --lean-steps omits the idle passes of this rollout.
    """

    boxes: Sequence[object]
    counts: Sequence[int]
    fillers: Sequence[Sequence[int]]
    parts: Sequence[float] = ()
    micro_batches: Sequence[Sequence[Sequence[int]]] = ()
    skipped: Skipped | None = None
    is_lean: bool = False
