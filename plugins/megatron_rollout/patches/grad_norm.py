"""Make megatron-core's gradient norm independent of the network topology.

The norm is an all-reduce within each cell, and NCCL's summation order depends on the GPUs and NICs of that cell. Two cells
could round it differently, clip their gradients by different factors, and no longer hold bitwise equal weights.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.patches.checked import Overlay, patch


def _ordered_all_reduce(tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM, group: Any = None) -> None:
    if op != dist.ReduceOp.SUM:
        dist.all_reduce(tensor, op=op, group=group)
        return
    # Each rank fills its own row. Adding zeros is exact in any order.
    rows = tensor.new_zeros((dist.get_world_size(group), *tensor.shape))
    rows[dist.get_rank(group)] = tensor
    dist.all_reduce(rows, group=group)
    tensor.copy_(rows.sum(0))


def use_ordered_grad_norm() -> None:
    """Patch megatron-core's gradient norm to sum over ranks in a fixed order, so that all trainer cells clip alike."""
    patch(
        "megatron.core.optimizer.clip_grads",
        "torch",
        Overlay(torch, distributed=Overlay(dist, all_reduce=_ordered_all_reduce)),
        reason="Sum the gradient norm in a fixed order, so that all trainer cells clip by the same factor.",
    )
