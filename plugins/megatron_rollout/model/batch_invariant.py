"""Batch-invariant forward pass, which makes training and rollout logprobs bitwise equal."""

from __future__ import annotations

import torch


def make_invariant(model: torch.nn.Module) -> None:
    """Give an unwrapped model from `build_model` the forward pass of `--true-on-policy`. This requires Triton.

    Its results then depend neither on the batch nor on the parallel layout. Gradients use the ordinary kernels.

    Raises:
        ConfigError: The option does not cover this model or this layout.
    """
    from megatron_rollout.model.exact.training import make_exact

    make_exact(model, model.architecture)  # type: ignore[arg-type]
