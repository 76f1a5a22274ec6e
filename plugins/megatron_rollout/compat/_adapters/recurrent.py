"""Adapters for programs that run recurrent layers without knowing of their rings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def call_without_ring(gated_delta: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Let `gated_delta` be called without a ring. It then writes every request's state after its last token."""
    if kwargs.get("ring"):
        return gated_delta(*args, **kwargs)
    from megatron_rollout.compat.frozen.recurrent import run_as_prefills

    return run_as_prefills(gated_delta, *args, **kwargs)


def load_without_plan(arrays: Callable[..., Any], attention: Any, batch: Any, size: int) -> Any:
    """Let `RecurrentAttention.arrays` take a batch that a program has built itself, and that therefore lacks `stored`."""
    if batch.stored is None:
        from megatron_rollout.compat.frozen.recurrent import with_planned_writes

        batch = with_planned_writes(attention.context, batch)
    return arrays(attention, batch, size)
