"""Run a cell's micro-batches through megatron-core's pipeline schedule.

The output layer runs only on the N positions that predict a response token, so prompts cost no logits.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.pipeline_parallel import get_forward_backward_func

from megatron_rollout.distributed.parallel import from_all_ranks
from megatron_rollout.model.layers.moe import Router
from megatron_rollout.runtime.device import device
from trainer_hooks.trainer.step.microbatches import MicroBatch
from trainer_hooks.trainer.step.objectives import OBJECTIVES


def _run_schedule(
    model: torch.nn.Module, batches: Sequence[MicroBatch], use: Callable[[MicroBatch, torch.Tensor], Any], train: bool
) -> list[Any]:
    """Run Megatron's pipeline schedule over the micro-batches, with backward passes if `train` is set.

    The last pipeline stage returns the result of `use` for each micro-batch (in training, only its metrics).
    """

    def step(iterator: Any, model: torch.nn.Module) -> tuple[Any, Callable[..., Any]]:
        def result(output: Any, non_loss_data: bool = False) -> Any:
            if not train:
                return output
            loss, metrics = output
            # In per-token mode the schedule does not scale the loss, and we do not use the token count.
            return loss, torch.zeros((), dtype=torch.int, device=loss.device), metrics

        return next(iterator).run(model, use), result

    return get_forward_backward_func()(
        forward_step_func=step,
        data_iterator=iter(batches),
        model=[model],
        num_microbatches=len(batches),
        # Pipeline stages exchange shapes (`variable_seq_lengths`), so these two sizes are only nominal.
        seq_length=max(batch.input_ids.shape[1] for batch in batches),
        micro_batch_size=max(batch.input_ids.shape[0] for batch in batches),
        forward_only=not train,
        collect_non_loss_data=not train,
    )


def forward_backward(model: torch.nn.Module, batches: Sequence[MicroBatch], objective: str) -> dict[str, float]:
    """Run forward and backward on this rank's micro-batches, and sum the gradients across the cell's ranks.

    `objective` is a key of `OBJECTIVES`. Returns the cell's additive metrics, which are identical on all of its ranks.
    """
    results, groups = _run_schedule(model, batches, OBJECTIVES[objective], train=True), batches[0].groups
    names = from_all_ranks(sorted(results[0]) if results else [], groups.pp)[-1]  # Only the last stage has results.
    values = torch.zeros(len(names), dtype=torch.float64, device=device())
    for metrics in results:
        values += torch.stack([metrics[name].detach().double() for name in names])
    dist.all_reduce(values, group=groups.dp_cp)
    if groups.pp.size() > 1:
        dist.broadcast(values, group=groups.pp, group_src=groups.pp.size() - 1)
    return dict(zip(names, values.tolist(), strict=True)) | _routing_mismatch(model, batches)


def _routing_mismatch(model: torch.nn.Module, batches: Sequence[MicroBatch]) -> dict[str, float]:
    """Return the routing mismatch: the loss-weighted fraction of router decisions that routing replay changed."""
    replays = [batch.replay for batch in batches if batch.replay is not None]
    if not replays:
        return {}
    spec, groups = batches[0].spec, batches[0].groups
    routers = sum(isinstance(module, Router) for module in model.modules())
    totals = torch.stack([sum(replay.mismatch for replay in replays), torch.tensor(routers, device=device())]).double()
    dist.all_reduce(totals, group=groups.mp)
    dist.all_reduce(totals[:1], group=groups.dp_cp)
    # Both are sums over TP ranks, which see the same tokens unless sequence parallel.
    mismatch, routers = totals.tolist()
    return {"train_rollout_routing_diff": mismatch / routers * (spec.tp if spec.sequence_parallel else 1)}


@torch.no_grad()
def forward_only(
    model: torch.nn.Module, batches: Sequence[MicroBatch], read: Callable[[MicroBatch, torch.Tensor], torch.Tensor]
) -> list[torch.Tensor]:
    """Run a forward pass, and return one CPU tensor [R] per sample of the cell, in row order, on every rank.

    `read` maps a micro-batch and its model output to one value per response token, [N].
    """
    groups, was_training = batches[0].groups, model.training
    model.eval()
    results = _run_schedule(model, batches, lambda b, out: b.responses(read(b, out)), train=False)
    model.train(was_training)
    local_rows = [pair for result in results for pair in result]  # Only the last pipeline stage has results.
    by_row = dict(pair for part in from_all_ranks(local_rows, groups.dp) for pair in part)
    if groups.pp.size() > 1:
        box = [by_row]
        dist.broadcast_object_list(box, group=groups.pp, group_src=groups.pp.size() - 1)
        by_row = box[0]
    return [by_row[row] for row in sorted(by_row)]
