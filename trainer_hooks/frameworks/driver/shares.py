"""Divide a rollout's batch among the live trainer cells, and weight each cell's loss."""

from __future__ import annotations

import copy
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import chain
from statistics import fmean

from megatron_rollout.sharding.split import PARTITION, STEP_ROWS, split_train_data_by_dp
from trainer_hooks.cells.ranks.early_stop import count_stop_points
from trainer_hooks.cells.train_group import Share
from trainer_hooks.frameworks.batches.cell_data import CellData
from trainer_hooks.frameworks.batches.step_plan import plan_of
from trainer_hooks.frameworks.batches.stored_batch import STORED, with_filler
from trainer_hooks.frameworks.driver.sample_statistics import statistics_of
from trainer_hooks.frameworks.driver.skipping import IS_LEAN, SKIPPED
from trainer_hooks.frameworks.seam.protocols import Batch

type BuildMicroBatches = Callable[[Batch, Sequence[Sequence[int]], Sequence[int], int], CellData]


def split_batch(
    args: Namespace,
    rollout_id: int,
    batch: Batch,
    build_micro_batches: BuildMicroBatches,
    cells: int,
    weights: Sequence[float] | None,
    min_rows: int,
) -> list[Share]:
    """Return one share per cell, with equal token counts or with counts in proportion to `weights`.

    Args:
        build_micro_batches: As in `FrameworkCells`.
        min_rows: The samples that a cell needs in each step. It gets padding samples for those that it lacks.
    """
    options = copy.copy(args)
    options.balance_data = True
    skipped = batch.get(SKIPPED)
    planned, sizes, omitted = plan_of(args, batch)
    skipped_rows = skipped.rows if skipped else omitted
    skip = frozenset(chain(*skipped_rows))
    statistics = statistics_of(args, batch, sorted(set(chain(*planned)).difference(*omitted)))
    shards = split_train_data_by_dp(options, _counted(batch), dp_size=cells, weights=weights, skip=skip, steps=planned)
    filler = len(batch["tokens"])
    if STORED not in batch:
        batch, filler = with_filler(batch)
    shares = []
    for shard in shards:
        steps = [[shard[PARTITION][row] for row in rows] for rows in shard[STEP_ROWS]]
        padded_steps = [rows + [filler] * (min_rows - len(rows)) for rows in steps]
        cell_data = build_micro_batches(batch, padded_steps, sizes, filler)
        samples = [sample_ids(rollout_id, rows) for rows in steps]
        tokens = sum(len(batch["tokens"][row]) for row in shard[PARTITION])
        stop_points = count_stop_points(args, cell_data.counts)
        cell_data = replace(
            cell_data, skipped=skipped, is_lean=IS_LEAN in batch, padding_row=filler, statistics=statistics
        )
        shares.append(Share(cell_data, samples, tokens, stop_points))
    shares[0] = replace(shares[0], skipped=[sample_ids(rollout_id, rows) for rows in skipped_rows])
    return _with_loss_weights(shares)


def _with_loss_weights(shares: Sequence[Share]) -> list[Share]:
    """Set each cell's loss weights (`CellData.parts`) from its micro-batch count relative to all cells' non-padding ones."""
    totals = [
        sum(share.data.counts[step] - fmean(share.data.fillers[step]) for share in shares) or 1.0
        for step in range(len(shares[0].data.counts))
    ]
    weighted = []
    for share in shares:
        parts = [count * len(shares) / total for count, total in zip(share.data.counts, totals, strict=True)]
        weighted.append(replace(share, data=replace(share.data, parts=parts)))
    return weighted


def _counted(batch: Batch) -> Batch:
    """Return the columns that determine how a batch is split."""
    return {"rollout_ids": batch["rollout_ids"], "total_lengths": [len(tokens) for tokens in batch["tokens"]]}


def sample_ids(rollout_id: int, rows: Sequence[int]) -> list[str]:
    """Return sample IDs for the event log. The framework's own indices repeat for multi-segment rollouts."""
    return [f"{rollout_id}.{row}" for row in rows]
