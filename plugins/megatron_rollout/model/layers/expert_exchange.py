"""Brings the tokens of all attention DP groups to this rank's experts, and each group's results back to it.

Nothing here reads a value on the host, and every shape follows from the input's, so a CUDA graph can capture it.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

#: Computes this rank's experts: tokens [T, H], routing weights [T, k] and expert indices [T, k] to [T, H].
type _Experts = Callable[[Tensor, Tensor, Tensor], Tensor]

#: The most tokens of all groups that pass through the experts at once, which bounds the activations' memory.
_GATHERED_TOKENS = 8192


class ExpertExchange:
    """One all-gather and one reduce-scatter around a layer's experts, for inference only.

    Args:
        group: The ranks that have the same TP rank as this one, one in each attention DP group.

    Attributes:
        real_tokens: A scalar on the device. The rows from this one on are padding, and are sent to no expert.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self.real_tokens: Tensor | None = None

    def __call__(self, experts: _Experts, tokens: Tensor, scores: Tensor, chosen: Tensor) -> Tensor:
        """Run `experts` on the tokens of all ranks, and return the summed outputs for this rank's tokens, [T, H].

        This is a collective. T must be the same on all ranks.
        """
        if self.real_tokens is not None:  # All padding would choose the same experts, and overload their ranks.
            padding = torch.arange(len(chosen), device=chosen.device) >= self.real_tokens
            chosen = chosen.masked_fill(padding[:, None], -1)
        out = tokens.new_empty(tokens.shape)
        rows = max(1, _GATHERED_TOKENS // self._group.size())
        for out_rows, *inputs in zip(*(x.split(rows) for x in (out, tokens, scores, chosen)), strict=True):
            dist.reduce_scatter_tensor(out_rows, experts(*self._gather(inputs)), group=self._group)
        return out

    def _gather(self, tensors: list[Tensor]) -> list[Tensor]:
        """Concatenate the rows of all ranks. The tensors travel as one message, because latency dominates in decode."""
        raw = [tensor.contiguous().view(torch.uint8) for tensor in tensors]
        message = torch.cat(raw, 1)
        gathered = message.new_empty(self._group.size() * len(message), message.shape[1])
        dist.all_gather_into_tensor(gathered, message, group=self._group)
        parts = gathered.split([part.shape[1] for part in raw], 1)
        return [part.contiguous().view(tensor.dtype) for part, tensor in zip(parts, tensors, strict=True)]
