"""The rewards and lengths of a whole rollout, which the ranks of trainer cells log in place of their own shards'."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Mapping, Sequence
from math import isfinite
from numbers import Real
from statistics import fmean

from trainer_hooks.frameworks.batches.stored_batch import MASK_SUMS
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch

#: The columns whose mean, maximum and minimum --log-multi-turn logs, with the beginning of those metrics' names.
_MULTI_TURN = {
    "response_lengths": "raw_response_length/response_length",
    MASK_SUMS: "wo_obs_response_length/response_length",
    "round_number": "multi_turn_metric/round_number",
}


def statistics_of(args: Namespace, batch: Batch, rows: Sequence[int]) -> dict[str, float]:
    """Return the statistics of the stored batch's `rows`, under the metric names that the frameworks' trainers use."""
    names = ["truncated", "response_lengths", "round_number"]
    if not view(args).rollout_data_postprocess_path:  # That function may change them in the trainer.
        names += ["rewards", MASK_SUMS]
    columns = {"partition": rows, "total_lengths": [len(batch["tokens"][row]) for row in rows]}
    for name in names:
        column = batch.get(name, ())  # A custom conversion may leave it out, or fill it with anything.
        if len(column) == len(batch["tokens"]) and all(isinstance(value, Real) for value in column):
            columns[name] = [column[row] for row in rows]
    metrics = {name: _mean(column) for name, column in columns.items()}
    for name, prefix in _MULTI_TURN.items():
        if column := columns.get(name):
            metrics |= {f"{prefix}_mean": metrics[name], f"{prefix}_max": max(column), f"{prefix}_min": min(column)}
    if "response_lengths" in columns and (limit := view(args).rollout_max_response_len):
        clipped = [length >= limit for length in columns["response_lengths"]]
        metrics[f"{_MULTI_TURN['response_lengths']}_clip_ratio"] = _mean(clipped)
    return metrics


def finite_means(columns: Mapping[str, Iterable[object]]) -> dict[str, float]:
    """Return the mean of each column's finite numbers, if it has any. Custom rewards need not be numbers."""
    numbers = {name: [x for x in column if isinstance(x, Real) and isfinite(x)] for name, column in columns.items()}
    return {name: fmean(column) for name, column in numbers.items() if column}


def _mean(values: Sequence[float]) -> float:
    """Return the mean. Unlike `statistics.fmean`, this accepts infinite rewards of both signs."""
    return sum(map(float, values)) / max(1, len(values))
