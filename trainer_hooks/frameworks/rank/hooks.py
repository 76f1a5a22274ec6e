"""The patches that extend gradients, losses and MoE router biases across cells.

The frameworks look these functions up at each call, so users' scripts, models and losses need no changes.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import secrets
from argparse import Namespace
from collections.abc import Sequence

import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from torch import Tensor
from torch.nn import Module

from megatron_rollout.distributed.process_groups import bind_groups_to_own_gpu
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.patches.grad_norm import use_ordered_grad_norm
from trainer_hooks.frameworks.checkpoints.background import isolate_writer
from trainer_hooks.frameworks.checkpoints.loading import load_chosen_checkpoint
from trainer_hooks.frameworks.checkpoints.record import CheckpointRecord
from trainer_hooks.frameworks.rank.padding import Padding, allow_masked_samples
from trainer_hooks.frameworks.rank.process import keep_router_biases_in_float32
from trainer_hooks.frameworks.rank.tracking import RankTracker
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch


def install(rank: FrameworkRank) -> None:
    """Patch the framework in this rank's process, before the model is built."""
    use_ordered_grad_norm()
    keep_router_biases_in_float32()
    bind_groups_to_own_gpu()
    bind_groups_to_own_gpu(adapter().targets.new_process_group.owner)
    rank.padding = Padding()
    rank.record = CheckpointRecord()
    rank.record.install()
    isolate_writer()
    load_chosen_checkpoint()
    _gradients(rank)
    _losses(rank)
    _steps(rank)
    _values(rank)
    _checkpoints(rank)
    _log_once(rank)
    allow_masked_samples()


def _gradients(rank: FrameworkRank) -> None:
    """Reduce gradients across cells, and defer the router bias update until the step is committed."""
    from megatron.core.utils import get_model_config

    # A plain import would return the function of the same name.
    finalizing = importlib.import_module("megatron.core.distributed.finalize_model_grads")
    new_bias: list[Tensor] = []  # The current step's biases, held back until the vote.

    @adapter().targets.finalize_model_grads.wrapper()
    def finalize_over_cells(
        original: Original, chunks: Sequence[Module], num_tokens: Tensor | None = None, **options: object
    ) -> None:
        """All-reduce gradients across cells, and vote on the step."""
        new_bias.clear()
        if num_tokens is not None and mpu.is_pipeline_last_stage(ignore_virtual=True):
            # The frameworks count one token for each fully masked sample, which includes padding samples.
            num_tokens -= rank.fillers
            if rank.skipped_samples and rank.leads and mpu.get_data_parallel_rank(with_context_parallel=False) == 0:
                num_tokens += rank.skipped_samples.weights[rank.step[1]]
        rank.finalize(original, chunks, num_tokens, **options)
        if new_bias:
            finalizing._update_router_expert_bias(chunks, get_model_config(chunks[0]))

    @wrapper_of(finalizing, "get_updated_expert_bias")
    def bias_over_cells(original: Original, counts: Tensor, bias: Tensor, rate: float, **group: object) -> Tensor:
        """Compute MoE router biases from all cells' token counts, and hold them back until the step is committed."""
        if new_bias:
            return new_bias[0]
        rank.sum_over_cells([counts])
        new_bias.append(original(counts, bias, rate, **group))
        return bias


def _losses(rank: FrameworkRank) -> None:
    """Rescale the losses for all cells, since the frameworks count only one cell's ranks.

    Padding samples get a loss of 0.
    """
    from megatron.core.transformer.experimental_attention_variant.dsa import DSAIndexerLossAutoScaler
    from megatron.core.transformer.moe.moe_utils import MoEAuxLossAutoScaler
    from megatron.core.transformer.multi_token_prediction import MTPLossAutoScaler
    from megatron.core.utils import get_model_config

    def divides_by_all_tokens() -> bool:
        """Return whether Megatron divides the loss by all tokens, instead of averaging over micro-batches.

        This can differ from --calculate-per-token-loss, which a framework may not pass to a bridge model.
        """
        return bool(get_model_config(rank.model[0]).calculate_per_token_loss)

    @adapter().targets.loss_function.wrapper()
    def loss_over_cells(
        original: Original, args: Namespace, *rest: object, **options: object
    ) -> tuple[Tensor, Tensor, object]:
        """Scale the loss by the number of cells."""
        value, normalizer, log = original(args, *rest, **options)
        if not view(args).calculate_per_token_loss:
            value = value * rank.num_cells
        elif not divides_by_all_tokens():
            value = value * rank.part
        if rank.padding.is_running:  # The logged values begin with the number of samples or tokens.
            value, log = value * 0, log | {"values": torch.zeros_like(log["values"])}
        data = rank.data
        # Each micro-batch counts a part of the skipped samples, so that no rank divides by 0.
        if data and data.skipped:
            step = rank.step[1]
            log["values"][0] += data.skipped.weights[step] / (data.counts[step] * len(data.boxes) * rank.num_cells)
        return value, normalizer, log

    for scaler in (DSAIndexerLossAutoScaler, MoEAuxLossAutoScaler, MTPLossAutoScaler):

        @wrapper_of(scaler, "backward")
        def backward_over_cells(original: Original, context: object, gradient: Tensor) -> tuple[Tensor, Tensor]:
            """Average auxiliary losses over the real micro-batches of all cells."""
            passed_on, aux_gradient = original(context, gradient)
            weight = 1.0 if divides_by_all_tokens() else rank.part
            return passed_on, aux_gradient * (0.0 if rank.padding.is_running else weight)


def _steps(rank: FrameworkRank) -> None:
    @adapter().targets.train_one_step.wrapper()
    def step_over_cells(original: Original, *arguments: object, **options: object) -> object:
        """Skip the steps that an earlier attempt has committed."""
        given = inspect.signature(original).bind(*arguments, **options).arguments
        position = given["rollout_id"], given["step_id"]
        return rank.take_step(
            lambda: original(*arguments, **options), position, given["data_iterator"], given["num_microbatches"]
        )


def _values(rank: FrameworkRank) -> None:
    """Make the critic reproduce its value estimates in a retry, and let the actor fetch them from any cell that has them."""

    @adapter().targets.forward_only.wrapper()
    def keep_values(original: Original, *arguments: object, **options: object) -> object:
        """Let a critic's values survive its cell."""
        compute = functools.partial(original, *arguments, **options)
        return rank.critic_values(compute) if rank.role == "critic" else compute()

    @adapter().targets.compute_advantages.wrapper()
    def advantages_with_values(original: Original, args: Namespace, data: Batch) -> None:
        """Fetch the critic's values, for which Miles would pair the ranks of the roles."""
        if rank.values is not None and "values" not in data and mpu.is_pipeline_last_stage(ignore_virtual=True):
            data["values"] = [value.to(torch.cuda.current_device()) for value in rank.values.get("values")]
        original(args, data)

    def weights() -> object:
        return adapter().targets.named_weights.get()(rank.args, rank.model)

    # The frameworks create no weight backups for a critic. In an actor, they replace the one that is created here.
    rank.weights_backuper = rank.new_backups(weights)


def _checkpoints(rank: FrameworkRank) -> None:
    for target in (adapter().targets.load_checkpoint, adapter().targets.load_other_checkpoint):

        @target.wrapper()
        def load_unless_healed(original: Original, *arguments: object, **options: object) -> object:
            """Load nothing in a replacement, unless it needs frozen weights that no heal brings."""
            if rank.awaits_heal and not rank.loads_frozen_weights:
                return 0, 0
            return original(*arguments, **options)

    @adapter().targets.save_checkpoint.wrapper()
    def save_unless_complete(original: Original, *arguments: object, **options: object) -> None:
        """Never overwrite a checkpoint that another cell has completed."""
        if not rank.keeps_checkpoint:
            original(*arguments, **options)


def _log_once(rank: FrameworkRank) -> None:
    """Let only the first cell log to the trackers, and nothing for the steps that an earlier attempt has committed."""
    # All cells join the W&B run at the same time. If two chose the same folder, one would save nothing of an offline
    # run.
    os.environ["WANDB_X_SYNC_DIR_SUFFIX"] = secrets.token_hex(4)
    rank.tracker = RankTracker(adapter().targets.log.get())

    @adapter().targets.log.wrapper()
    def log_over_cells(original: Original, args: Namespace, metrics: dict[str, float], step_key: str) -> None:
        """Log each step once, from the first cell."""
        if rank.skipped:
            return
        rank.tracker.record(rank.step[0], metrics, step_key)
        if rank.leads:
            original(args, metrics, step_key)


class OverCells:
    """Replaces `torch.distributed` in a framework's module, to extend its data-parallel all-reduce across cells.

    With `metrics`, it sums logged metrics, and a failed all-reduce does not abort the step. Otherwise it sums the
    statistics for whitening the advantages.
    """

    def __init__(self, rank: FrameworkRank, *, metrics: bool) -> None:
        self._rank = rank
        self._metrics = metrics

    def __getattr__(self, name: str) -> object:
        return getattr(dist, name)

    def get_world_size(self, *arguments: object) -> int:
        return dist.get_world_size(*arguments) * (self._rank.num_cells if self._rank.cells else 1)

    def all_reduce(self, tensor: Tensor, *arguments: object, **options: object) -> None:
        dist.all_reduce(tensor, *arguments, **options)
        if self._metrics:
            self._rank.add_metrics([tensor])
        else:
            self._rank.sum_for_whitening(tensor)
