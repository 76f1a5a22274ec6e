"""Patches shared by slime and Miles that extend gradients, losses and MoE router biases across cells.

Both frameworks look these functions up at each call, so users' scripts, models and losses need no changes.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from argparse import Namespace
from collections.abc import Sequence
from types import ModuleType

import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from torch.nn import Module

from megatron_rollout.patches import patch
from megatron_rollout.patches.grad_norm import use_ordered_grad_norm
from megatron_rollout.patches.process_groups import bind_groups_to_own_gpu
from trainer_hooks.frameworks.checkpoints.record import CheckpointRecord
from trainer_hooks.frameworks.rank.padding import Padding
from trainer_hooks.frameworks.rank.process import keep_router_biases_in_float32
from trainer_hooks.frameworks.rank.tracking import RankTracker
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.trainer_protocols import Batch


def install(rank: FrameworkRank, model: ModuleType) -> None:
    """Patch the framework's `model` module in this rank's process, before the model is built."""
    use_ordered_grad_norm()
    keep_router_biases_in_float32()
    bind_groups_to_own_gpu()
    updates = sys.modules.get(f"{model.__name__.partition('.')[0]}.utils.distributed_utils")
    if updates and hasattr(updates, "_new_process_group_helper"):  # The group for weight updates is created there.
        bind_groups_to_own_gpu(updates)
    rank.padding = Padding()
    rank.record = CheckpointRecord()
    rank.record.install(model)
    _gradients(rank, model)
    _losses(rank, model)
    _steps(rank, model)
    _values(rank, model)
    _checkpoints(rank, model)


def _gradients(rank: FrameworkRank, model: ModuleType) -> None:
    """Reduce gradients across cells, and defer the router bias update until the step is committed."""
    from megatron.core.utils import get_model_config

    # A plain import would return the function of the same name.
    finalizing = importlib.import_module("megatron.core.distributed.finalize_model_grads")
    name = "finalize_model_grads" if hasattr(model, "finalize_model_grads") else "megatron_finalize_model_grads"
    new_bias: list[torch.Tensor] = []  # The current step's biases, held back until the vote.

    def finalize_over_cells(
        chunks: Sequence[Module], num_tokens: torch.Tensor | None = None, **options: object
    ) -> None:
        new_bias.clear()
        if num_tokens is not None and mpu.is_pipeline_last_stage(ignore_virtual=True):
            # The frameworks count one token for each fully masked sample, which includes padding samples.
            num_tokens -= rank.fillers
        rank.finalize(finalize, chunks, num_tokens, **options)
        if new_bias:
            finalizing._update_router_expert_bias(chunks, get_model_config(chunks[0]))

    def bias_over_cells(counts: torch.Tensor, bias: torch.Tensor, rate: float, **group: object) -> torch.Tensor:
        """Return the old biases before the vote, and the updated ones when called again after it."""
        if new_bias:
            return new_bias[0]
        rank.sum_over_cells([counts])
        new_bias.append(updated_bias(counts, bias, rate, **group))
        return bias

    finalize = patch(model, name, finalize_over_cells, reason="All-reduce gradients across cells and vote on the step.")
    updated_bias = patch(
        finalizing,
        "get_updated_expert_bias",
        bias_over_cells,
        reason="Update MoE router biases from the token counts of all cells, and only after the vote.",
    )


def _losses(rank: FrameworkRank, model: ModuleType) -> None:
    """Correct the loss scales, which the frameworks derive from one cell's ranks and micro-batches. Padding gets 0."""
    from megatron.core.transformer.moe.moe_utils import MoEAuxLossAutoScaler
    from megatron.core.transformer.multi_token_prediction import MTPLossAutoScaler

    def loss_over_cells(args: Namespace, *rest: object, **options: object) -> tuple[torch.Tensor, torch.Tensor, object]:
        value, normalizer, log = loss(args, *rest, **options)
        if not args.calculate_per_token_loss:
            value = value * rank.num_cells
        if rank.padding.is_running:  # The logged values begin with the number of samples or tokens.
            return value * 0, normalizer, log | {"values": torch.zeros_like(log["values"])}
        return value, normalizer, log

    def scale_over_cells(scaler: type) -> None:
        def backward_over_cells(context: object, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            passed_on, own = backward(context, gradient)
            weight = 1.0 if model.get_args().calculate_per_token_loss else rank.part
            return passed_on, own * (0.0 if rank.padding.is_running else weight)

        backward = patch(
            scaler,
            "backward",
            staticmethod(backward_over_cells),
            reason="Average auxiliary losses over the real micro-batches of all cells.",
        )

    loss = patch(model, "loss_function", loss_over_cells, reason="Scale the loss by the number of cells.")
    for scaler in (MoEAuxLossAutoScaler, MTPLossAutoScaler):
        scale_over_cells(scaler)


def _steps(rank: FrameworkRank, model: ModuleType) -> None:
    """Skip steps that are already committed."""

    def step_over_cells(*arguments: object, **options: object) -> object:
        given = inspect.signature(step).bind(*arguments, **options).arguments
        position = given["rollout_id"], given["step_id"]
        return rank.take_step(
            lambda: step(*arguments, **options), position, given["data_iterator"], given["num_microbatches"]
        )

    step = patch(
        model,
        "train_one_step",
        step_over_cells,
        reason="Skip the steps that an earlier attempt has committed.",
        params=("rollout_id", "step_id", "data_iterator", "num_microbatches"),
    )


def _values(rank: FrameworkRank, model: ModuleType) -> None:
    """Let a critic repeat its values in a retry, and give the actor those of its samples from whichever cell has them."""
    actor = importlib.import_module(f"{model.__package__}.actor")

    def keep_values(*arguments: object, **options: object) -> object:
        compute = functools.partial(forward, *arguments, **options)
        return rank.critic_values(compute) if rank.role == "critic" else compute()

    def advantages_with_values(args: Namespace, data: Batch) -> None:
        if rank.values is not None and "values" not in data and mpu.is_pipeline_last_stage(ignore_virtual=True):
            data["values"] = [value.to(torch.cuda.current_device()) for value in rank.values.get("values")]
        advantages(args, data)

    def weights() -> object:
        return actor.named_params_and_buffers(rank.args, rank.model)

    backups = actor.TensorBackuper  # The frameworks make none for a critic, and replace this one in an actor.
    rank.weights_backuper = backups.create(weights, None) if hasattr(backups, "create") else backups(weights)
    forward = patch(actor, "forward_only", keep_values, reason="A critic's values survive its cell.")
    advantages = patch(
        actor, "compute_advantages_and_returns", advantages_with_values, reason="Miles pairs the ranks of the roles."
    )


def _checkpoints(rank: FrameworkRank, model: ModuleType) -> None:
    """Skip the loads that a heal would overwrite, and the saves that another cell has completed."""

    def skip_loads_in(module: ModuleType | str) -> None:
        def load_unless_healed(*arguments: object, **options: object) -> object:
            return (0, 0) if rank.awaits_heal else load(*arguments, **options)

        load = patch(module, "load_checkpoint", load_unless_healed, reason="A replacement gets its state from a heal.")

    def save_unless_complete(*arguments: object, **options: object) -> None:
        if not rank.keeps_checkpoint:
            save(*arguments, **options)

    skip_loads_in(model)
    skip_loads_in(f"{model.__package__}.actor")  # It loads the reference model and the teacher.
    save = patch(model, "save_checkpoint", save_unless_complete, reason="Never overwrite a complete checkpoint.")


def log_once(rank: FrameworkRank, trackers: ModuleType) -> None:
    """Let only the first cell call `trackers.log`, and not for skipped steps."""

    def log_over_cells(args: Namespace, metrics: dict[str, float], step_key: str) -> None:
        if rank.skipped:
            return
        rank.tracker.record(rank.step[0], metrics, step_key)
        if rank.leads:
            log(args, metrics, step_key)

    log = patch(trackers, "log", log_over_cells, reason="Log each step once, from the first cell.")
    rank.tracker = RankTracker(log)


class OverCells:
    """A stand-in for `torch.distributed` that extends a framework module's data-parallel all-reduce across cells.

    With `metrics`, a failed all-reduce does not abort the step. Otherwise it sums the statistics of whitening.
    """

    def __init__(self, rank: FrameworkRank, *, metrics: bool) -> None:
        self._rank = rank
        self._metrics = metrics

    def __getattr__(self, name: str) -> object:
        return getattr(dist, name)

    def get_world_size(self, *arguments: object) -> int:
        return dist.get_world_size(*arguments) * (self._rank.num_cells if self._rank.cells else 1)

    def all_reduce(self, tensor: torch.Tensor, *arguments: object, **options: object) -> None:
        dist.all_reduce(tensor, *arguments, **options)
        if self._metrics:
            self._rank.add_metrics([tensor])
        else:
            self._rank.sum_for_whitening(tensor)
