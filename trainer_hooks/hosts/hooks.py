"""What both hosts' trainers do in one world only, and megatron-core beside them: gradients, losses, routers' biases.

Both look these module globals up whenever they call them, so that their scripts, models and losses stay as they are.
Taking one out makes the contract tests fail (tests/hosts).
"""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import Any

import torch

from trainer_hooks.hosts.rank import HostRank


def install(rank: HostRank, model: ModuleType) -> None:
    """In the process of `rank`, before its model is built. model: the host's module of that name."""
    _gradients(rank, model)
    _losses(rank, model)
    _steps(rank, model)


def _gradients(rank: HostRank, model: Any) -> None:
    """Gradients, and the biases of routers, which megatron-core moves while it finalizes gradients: before the vote."""
    from megatron.core import parallel_state as mpu
    from megatron.core.utils import get_model_config

    # the package's attribute of this name is the function
    finalizing: Any = importlib.import_module("megatron.core.distributed.finalize_model_grads")
    name = "finalize_model_grads" if hasattr(model, "finalize_model_grads") else "megatron_finalize_model_grads"
    finalize, updated_bias = getattr(model, name), finalizing.get_updated_expert_bias
    new_bias: list[torch.Tensor] = []  # of the step that is being taken

    def finalize_over_cells(chunks: Any, num_tokens: torch.Tensor | None = None, **options: Any) -> None:
        new_bias.clear()
        if num_tokens is not None and rank.data is not None and mpu.is_pipeline_last_stage(ignore_virtual=True):
            # the hosts count a token for a sample that has none; those that only fill up are no samples
            num_tokens -= rank.data.fillers[rank.step[1]][mpu.get_data_parallel_rank(with_context_parallel=False)]
        rank.finalize(finalize, chunks, num_tokens, **options)
        if new_bias:
            finalizing._update_router_expert_bias(chunks, get_model_config(chunks[0]))

    def bias_over_cells(counts: torch.Tensor, bias: torch.Tensor, rate: float, **group: Any) -> torch.Tensor:
        """Asked again after the vote, this gives what the counts of all cells made of the biases."""
        if new_bias:
            return new_bias[0]
        rank.sum_over_cells([counts])
        new_bias.append(updated_bias(counts, bias, rate, **group))
        return bias

    setattr(model, name, finalize_over_cells)
    finalizing.get_updated_expert_bias = bias_over_cells


def _losses(rank: HostRank, model: Any) -> None:
    """The hosts scale a loss by their own data-parallel size, auxiliary losses by their own micro-batches."""
    from megatron.core.transformer.moe.moe_utils import MoEAuxLossAutoScaler
    from megatron.core.transformer.multi_token_prediction import MTPLossAutoScaler

    loss = model.loss_function

    def loss_over_cells(args: Any, *rest: Any, **options: Any) -> Any:
        value, normalizer, log = loss(args, *rest, **options)
        return value if args.calculate_per_token_loss else value * rank.num_cells, normalizer, log

    def scale_over_cells(scaler: Any) -> None:
        set_scale = scaler.set_loss_scale

        def over_cells(scale: torch.Tensor) -> None:
            if rank.in_step and rank.data is not None and not model.get_args().calculate_per_token_loss:
                scale = scale * rank.data.parts[rank.step[1]]
            set_scale(scale)

        scaler.set_loss_scale = staticmethod(over_cells)

    model.loss_function = loss_over_cells
    for scaler in (MoEAuxLossAutoScaler, MTPLossAutoScaler):
        scale_over_cells(scaler)


def _steps(rank: HostRank, model: Any) -> None:
    """A step that counts already is passed over."""
    step = model.train_one_step

    def step_over_cells(args: Any, rollout_id: int, step_id: int, iterators: Any, *rest: Any, **options: Any) -> Any:
        num_microbatches = rest[3]
        return rank.take_step(
            lambda: step(args, rollout_id, step_id, iterators, *rest, **options),
            (rollout_id, step_id),
            iterators,
            num_microbatches,
        )

    model.train_one_step = step_over_cells


def log_once(rank: HostRank, trackers: Any) -> None:
    """One log a run: of the first cell, without the steps that it passes over. trackers: the host's module with `log`."""
    log = trackers.log

    def log_over_cells(args: Any, metrics: dict[str, Any], step_key: str) -> None:
        if rank.leads and not rank.passes_over:
            log(args, metrics, step_key)

    trackers.log = log_over_cells
