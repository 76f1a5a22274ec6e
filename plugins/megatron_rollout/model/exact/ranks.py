"""The collectives of `--true-on-policy`. They only move data, and leave sums of more than two terms to `tree_sum`."""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from megatron_rollout.kernels.exact.products import tree_sum
from megatron_rollout.model.exact.coverage import SLICES

type Group = dist.ProcessGroup | None
#: Up to this many elements, one all-gather of everything takes less time than two collectives of less data.
_SMALL = 1 << 18


@dataclass(frozen=True)
class Ranks:
    """The process groups across which a layer is sharded.

    Attributes:
        tp: The tensor-parallel group, or None for one rank.
        sequence_parallel: Whether each of its ranks holds a part of the tokens between the products.
        ep: The expert-parallel group, whose ranks have different tokens. Without it, `tp` shards the experts.
        cp: The context-parallel group, or None for one rank. Each of its ranks holds two chunks of every sequence.
    """

    tp: Group = None
    sequence_parallel: bool = False
    ep: Group = None
    cp: Group = None

    @property
    def size(self) -> int:
        return 1 if self.tp is None else self.tp.size()

    @property
    def rank(self) -> int:
        return 0 if self.tp is None else self.tp.rank()

    @property
    def slices(self) -> range:
        """The indices of the partial products (of `SLICES`) that this TP rank computes. They form a subtree of the sum."""
        per_rank = SLICES // self.size
        return range(self.rank * per_rank, (self.rank + 1) * per_rank)

    def all_gather(self, x: Tensor, group: Group = None) -> Tensor:
        """Concatenate the `x` of the ranks of `group`, by default the TP ranks, along the first dimension."""
        out = x.new_empty((group.size() if group else self.size) * len(x), *x.shape[1:])
        dist.all_gather_into_tensor(out, x.contiguous(), group=group or self.tp)
        return out

    def all_tokens(self, x: Tensor) -> Tensor:
        """Return the tokens of all TP ranks if sequence parallelism has split them, or else `x` unchanged."""
        return self.all_gather(x) if self.sequence_parallel and self.size > 1 else x

    def sum(self, part: Tensor) -> Tensor:
        """Add up the TP ranks' partial sums [tokens, hidden] in a fixed order, and return this rank's tokens.

        `part` may be overwritten.
        """
        size = self.size
        if size == 1:
            return part
        if size == 2 and not self.sequence_parallel:  # A sum of two has only one order.
            dist.all_reduce(part, group=self.tp)
            return part
        if not self.sequence_parallel and (part.numel() <= _SMALL or part.numel() % size):
            return tree_sum(self.all_gather(part).view(size, *part.shape))
        received = torch.empty_like(part).view(-1)
        dist.all_to_all_single(received, part.view(-1), group=self.tp)
        shard_sum = tree_sum(received.view(size, -1))
        return (shard_sum if self.sequence_parallel else self.all_gather(shard_sum)).view(-1, part.shape[1])

    def exchange(self, rows: Tensor, sent: list[int], received: list[int]) -> Tensor:
        """Send `sent[i]` consecutive rows to expert-parallel rank i, and return the rows that those ranks send here."""
        out = rows.new_empty(sum(received), *rows.shape[1:])
        dist.all_to_all_single(out, rows, received, sent, group=self.ep)
        return out
