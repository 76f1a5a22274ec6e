"""`logit_bias`, `min_p` and token masks, for the rows of a batch that have any.

Those rows are copied and sampled again, so that the others stay on the fused kernels and keep their results.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from megatron_rollout.device import to_device
from megatron_rollout.types import SamplingParams


class Filters:
    """The filters of one batch.

    Args:
        requests: The parameters of each filtered row, by its index in the batch.
        device: Where the logits are.

    Attributes:
        rows: int64 [filtered], the indices of the filtered rows.
    """

    def __init__(self, requests: dict[int, SamplingParams], device: torch.device) -> None:
        def upload(values: Sequence[object], dtype: torch.dtype = torch.long) -> Tensor:
            return to_device(torch.tensor(values, dtype=dtype), device)

        own = list(requests.values())
        biases = [(i, token, bias) for i, params in enumerate(own) for token, bias in params.logit_bias]
        floors = [math.log(params.min_p) if params.min_p else -math.inf for params in own]
        self.rows = upload(list(requests))
        self._masked = upload([i for i, params in enumerate(own) if params.constrained])
        self._bits = upload([1 << bit for bit in range(8)], torch.uint8)
        self._biased = upload([bias[:2] for bias in biases]).view(-1, 2).T
        self._biases = upload([bias[2] for bias in biases], torch.float)
        self._log_min_p = upload(floors, torch.float) if max(floors) > -math.inf else None

    def select(self, logits: Tensor, masks: Tensor | None) -> Tensor:
        """Return the filtered rows of `logits` [n, vocabulary], biased and masked.

        Args:
            logits: The whole batch.
            masks: uint8 [constrained rows, at least vocabulary / 8], with one bit per allowed token, lowest bit first.
        """
        own = logits[self.rows]
        if len(self._biases):
            own = own.float()  # Near 100, bfloat16 would round the sums to halves.
            own[tuple(self._biased)] += self._biases
        if masks is not None:
            banned = (masks[:, :, None] & self._bits).flatten(1)[:, : own.shape[1]] == 0
            own[self._masked] = own[self._masked].masked_fill_(banned, -torch.inf)
        return own

    def apply_min_p(self, own: Tensor, temperature: Tensor) -> Tensor:
        """Remove the tokens of the filtered rows that are less than `min_p` times as likely as the likeliest."""
        if self._log_min_p is None:
            return own
        floor = own.amax(-1).float() + temperature * self._log_min_p
        return own.masked_fill(own < floor[:, None], -torch.inf)
