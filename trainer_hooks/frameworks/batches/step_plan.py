"""Ask slime or Miles which samples belong to each optimizer step of a batch. The cells then only divide each step.

The framework plans for the data-parallel ranks of all cells together, as it would without cells. If it could not fill that
many ranks, it plans for one, because the cells add padding where they need it.
"""

from __future__ import annotations

import contextlib
import copy
from argparse import Namespace
from collections.abc import Callable, Sequence
from typing import NamedTuple

from megatron_rollout.sharding.split import plan_steps
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch, BuildDpSchedule

#: The entry of a stored batch that holds its `StepPlan`, or None if the framework would take no step.
PLAN = "step_plan"
ONE_RANK = {"dp_size": 1, "cp_size": 1, "vpp_size": 1, "microbatch_group_size_per_vp_stage": 1}


class StepPlan(NamedTuple):
    """The sorted rows of each step, and the global batch size by which its loss is divided.

    Attributes:
        omitted: The rows of each step that the framework itself leaves out because they have no gradient, if it does.
    """

    rows: list[list[int]]
    sizes: list[int]
    omitted: Sequence[Sequence[int]] = ()


def plan_of(args: Namespace, stored: Batch) -> StepPlan:
    """Return the optimizer steps of a stored batch: the framework's own plan if it made one, or else ours.

    Raises:
        ValueError: The batch fills no step, and no option asks for a smaller one.
    """
    if plan := stored.get(PLAN):
        return StepPlan(*plan)
    episodes = stored["rollout_ids"]
    steps = plan_steps(args, {"rollout_ids": episodes})
    return StepPlan(steps, [len({episodes[row] for row in rows}) for rows in steps])


def whole_trainer(args: Namespace, config: dict[str, int]) -> dict[str, int]:
    """Return the parallel sizes of all cells together, given one cell's. Miles rounds its dynamic batch size to them."""
    return config | {"dp_size": view(args).data_parallel_size}


def scheduled_steps(build: BuildDpSchedule, args: Namespace, batch: Batch) -> StepPlan | None:
    """Return the optimizer steps that the framework's `build_dp_schedule` makes of a batch, or None if it makes none."""
    lengths = [len(tokens) for tokens in batch["tokens"]]
    options = copy.copy(args)  # Each cell packs its own micro-batches, so this call packs in the quickest way.
    vars(options).update(
        max_tokens_per_gpu=sum(lengths), micro_batch_size=1, balance_data=False, balance_by_flops=False
    )
    options.use_dynamic_batch_size = view(args).use_dynamic_batch_size

    def plan(ranks: int) -> StepPlan:
        config = ONE_RANK | {"dp_size": ranks}
        partitions, micro_batches, counts, sizes = build(
            options, config, lengths, global_batch_size=_step_size(args, batch), rollout_indices=batch["rollout_ids"]
        )
        step_of = [step for step, count in enumerate(counts) for _ in range(count)]
        steps: list[list[int]] = [[] for _ in counts]
        for rows, rank_batches in zip(partitions, micro_batches, strict=True):
            for step, positions in zip(step_of, rank_batches, strict=True):
                steps[step] += (rows[position] for position in positions)
        return StepPlan(list(map(sorted, steps)), list(sizes))

    return _for_all_ranks(plan, args)


def dealt_steps(deal: Callable[[int], Sequence[Sequence[int]]], args: Namespace, batch: Batch) -> StepPlan | None:
    """Return the optimizer steps that Miles takes when it does not use its scheduler, or None if it takes none.

    `deal(ranks)` returns the rows that Miles gives each rank. In each step, every rank trains an equal number of its
    next rows.
    """
    size = _step_size(args, batch)

    def plan(ranks: int) -> StepPlan | None:
        per_rank, rest = divmod(size, ranks)
        if rest:
            return None
        partitions = deal(ranks)
        starts = range(0, min(map(len, partitions)) - per_rank + 1, per_rank)
        steps = [sorted(row for rows in partitions for row in rows[at : at + per_rank]) for at in starts]
        return StepPlan(steps, [size] * len(steps)) if steps else None

    return _for_all_ranks(plan, args)


def _step_size(args: Namespace, batch: Batch) -> int:
    return int(batch.get("dynamic_global_batch_size", view(args).global_batch_size))


def _for_all_ranks(plan: Callable[[int], StepPlan | None], args: Namespace) -> StepPlan | None:
    for ranks in dict.fromkeys((view(args).data_parallel_size or 1, 1)):
        with contextlib.suppress(AssertionError):  # This is how the frameworks say that the samples do not suffice.
            if step_plan := plan(ranks):
                return step_plan
    return None
