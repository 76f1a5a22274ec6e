"""Make the `rollout/` and `multi_turn/` metrics of trainer cells those of the framework on one data-parallel rank.

The frameworks average over the rows of each rank. In cells, those rows differ in number, may include padding, and lack the
samples that are skipped.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from itertools import compress
from numbers import Real
from typing import Any

import torch
from megatron.core import parallel_state as mpu

from megatron_rollout.patches import Original
from megatron_rollout.sharding.split import BATCH_WIDE
from trainer_hooks.frameworks.batches.cell_data import Metric
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.protocols import Batch


class RolloutMetrics:
    """Corrects one rank's part of the metrics that the framework's `log_rollout_data` is logging."""

    def __init__(self, rank: FrameworkRank) -> None:
        self._rank = rank
        self._columns: Batch = {}

        @adapter().targets.log_rollout_data.wrapper()
        def log_with_columns(
            original: Original, rollout_id: int, args: Namespace, rollout_data: Batch, *rest: object, **options: object
        ) -> Any:
            """Keep the padding sample out of the rollout metrics."""
            self._columns = rollout_data
            try:
                return original(rollout_id, args, rollout_data, *rest, **options)
            finally:
                self._columns = {}  # They are on the GPU.

    def correct(self, log: Mapping[str, Metric]) -> dict[str, Metric]:
        """Return `log` without padding, with the driver's statistics, and corrected for the skipped samples.

        A pair with a float count is a mean over the unmasked tokens of each episode, to which padding adds nothing.
        """
        corrected = dict(log)
        for name, value in log.items():
            if isinstance(value, tuple) and isinstance(value[1], int):
                corrected[name] = self._without_padding(name) or value
        return corrected if self._rank.data is None else self._rank.data.correct(corrected)

    def _without_padding(self, name: str) -> tuple[float, int] | None:
        """Return the (sum, count) of a column's numbers or tokens, or None if `name` is no column of this rank's rows."""
        column, data = self._columns.get(name), self._rank.data
        is_real = [data is None or row != data.padding_row for row in self._rank.rows]
        if name in BATCH_WIDE or not isinstance(column, Sequence) or len(column) != len(is_real):
            return None
        values = list(compress(column, is_real))
        if isinstance(column[0], torch.Tensor):
            tokens = torch.cat(values or [column[0][:0]])
            # The frameworks scale such a mean by the CP size.
            return mpu.get_context_parallel_world_size() * tokens.sum().item(), tokens.numel()
        return (sum(values), len(values)) if isinstance(column[0], Real) else None
