"""Keep the weights that every TP rank holds whole equal on all of those ranks, for `--true-on-policy`.

The exact forward pass uses each rank's own copy, and a weight update sends only one of them. megatron-core assumes that
the copies get equal gradients, but their last bits can differ:

- slime and Miles run a whole Gated DeltaNet layer on every TP rank, with kernels that each process tunes by timing them.
- Without sequence parallelism, each rank computes the gradients of the norms by itself.
- With trainer cells, each TP rank has its own all-reduce across cells, and so its own order of sums.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch.distributed as dist
from torch.nn import Module

from megatron_rollout.patches import Original, wrapper_of


def keep_replicas_equal(optimizer: Any, chunks: Sequence[Module], tp: dist.ProcessGroup) -> None:
    """Make each step of a megatron-core optimizer begin with `equalize_replica_gradients`."""

    @wrapper_of(optimizer, "step")
    def step_with_equal_replicas(original: Original, *arguments: object, **options: object) -> Any:
        """Keep replicated weights equal on all TP ranks."""
        equalize_replica_gradients(chunks, tp)
        return original(*arguments, **options)


def equalize_replica_gradients(chunks: Iterable[Module], tp: dist.ProcessGroup) -> None:
    """Give each replicated parameter the same gradient on all ranks of `tp`, in place.

    Call this on all those ranks after every other reduction, just before the optimizer's step.
    """
    if tp.size() == 1:
        return
    first_rank = dist.get_global_rank(tp, 0)  # megatron-core's gradient norm also counts that rank's copy.
    for chunk in chunks:
        for parameter in chunk.parameters():
            gradient = getattr(parameter, "main_grad", None)
            # Experts without expert TP have their own data-parallel group, which includes the TP ranks.
            is_replicated = getattr(parameter, "allreduce", True) and not getattr(
                parameter, "tensor_model_parallel", False
            )
            if gradient is not None and is_replicated:
                dist.broadcast(gradient, first_rank, group=tp)
