"""Assign samples to optimizer steps before the split, so that steps do not depend on the number of cells."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass

from megatron_rollout.compat.frozen.sharding.partitions import check_parts
from megatron_rollout.sharding import dynamic_global_batch_size as dynamic_global_batch_size

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class StepPlan:
    """The assignment of samples to optimizer steps.

    Attributes:
        steps: The ascending sample positions of each step.
        num_rollouts: The number of rollouts in each step.
        dropped: The positions of samples that are in no step.
        note: How a trailing partial step was handled, or "" if there was none.
    """

    steps: tuple[tuple[int, ...], ...]
    num_rollouts: tuple[int, ...]
    dropped: tuple[int, ...] = ()
    note: str = ""


def samples_by_rollout(rollout_ids: Sequence[Hashable]) -> dict[Hashable, list[int]]:
    """Return the positions of each rollout's samples, in order of first appearance."""
    members: dict[Hashable, list[int]] = {}
    for position, rollout in enumerate(rollout_ids):
        members.setdefault(rollout, []).append(position)
    return members


def plan_steps(rollout_ids: Sequence[Hashable], global_batch_size: int, *, keep_partial: bool = False) -> StepPlan:
    """Group rollouts into steps of `global_batch_size`, in order of first appearance.

    Args:
        rollout_ids: The rollout [n] of each sample. A rollout's samples stay in one step.
        keep_partial: Put the remaining rollouts into a smaller last step instead of dropping them.

    Raises:
        ValueError: `global_batch_size` is below 1, or the rollouts make no step.
    """
    size = check_parts(global_batch_size, "global_batch_size")
    members = list(samples_by_rollout(rollout_ids).values())
    full = len(members) // size
    if not members or (full == 0 and not keep_partial):
        raise ValueError(
            f"the batch is too small for one step: it has {len(members)} rollouts ({len(rollout_ids)} samples), "
            f"global_batch_size needs {size}; {size - len(members)} are missing"
        )
    chunks = [members[at : at + size] for at in range(0, full * size, size)]
    rest = members[full * size :]
    note = ""
    dropped: tuple[int, ...] = ()
    if rest:
        count = sum(map(len, rest))
        note = f"the last {len(rest)} of {len(members)} rollouts ({count} samples) don't fill a step of {size}: "
        note += "kept as a partial step" if keep_partial else "dropped"
        logger.warning("%s", note)
        if keep_partial:
            chunks.append(rest)
        else:
            dropped = _flat(rest)
    return StepPlan(tuple(map(_flat, chunks)), tuple(map(len, chunks)), dropped, note)


def check_global_batch_size(values: Mapping[int, int | None] | Sequence[int | None]) -> int | None:
    """Return the dynamic global batch size of all cells, or None. Raises ValueError if the cells disagree."""
    by_cell = dict(values) if isinstance(values, Mapping) else dict(enumerate(values))
    holders: dict[int | None, list[int]] = {}
    for cell, value in by_cell.items():
        holders.setdefault(value, []).append(cell)
    if len(holders) > 1:
        told = "; ".join(
            f"{'none' if value is None else value} on cell{'s' if len(cells) > 1 else ''} {', '.join(map(str, cells))}"
            for value, cells in holders.items()
        )
        raise ValueError(f"dynamic_global_batch_size differs between cells, the step is refused: {told}")
    return next(iter(holders), None)


def _flat(groups: Sequence[Sequence[int]]) -> tuple[int, ...]:
    return tuple(sorted(position for group in groups for position in group))
