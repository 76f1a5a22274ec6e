"""`logit_bias`, `min_p` and token masks."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from megatron_rollout.device import to_device
from megatron_rollout.types import SamplingParams


class Filters:
    """The filters of some rows of a batch. Both methods change the logits [rows, vocabulary] in place.

    Args:
        requests: The parameters of each row.
        mask_rows: Each row's index among the constrained rows of the batch, or nothing if these rows are not constrained.
        device: Where the logits are.
    """

    def __init__(self, requests: Sequence[SamplingParams], mask_rows: Sequence[int], device: torch.device) -> None:
        def upload(values: Sequence[object], dtype: torch.dtype = torch.long) -> Tensor:
            return to_device(torch.tensor(values, dtype=dtype), device)

        biases = [(i, token, bias) for i, params in enumerate(requests) for token, bias in params.logit_bias]
        floors = [math.log(params.min_p) if params.min_p else -math.inf for params in requests]
        self._mask_rows = upload(mask_rows)
        self._bits = upload([1 << bit for bit in range(8)], torch.uint8)
        self._biased = upload([bias[:2] for bias in biases]).view(-1, 2).T
        self._biases = upload([bias[2] for bias in biases], torch.float)
        self._log_min_p = upload(floors, torch.float) if max(floors) > -math.inf else None

    def bias_and_mask(self, logits: Tensor, masks: Tensor | None) -> None:
        """Apply the biases, which need float32 logits, and the batch's `masks`, as `RequestSampler.sample` takes them."""
        if len(self._biases):
            logits[tuple(self._biased)] += self._biases
        if masks is not None and len(self._mask_rows):
            bits = masks[self._mask_rows, :, None] & self._bits
            logits.masked_fill_(bits.flatten(1)[:, : logits.shape[1]] == 0, -torch.inf)

    def apply_min_p(self, logits: Tensor, temperature: Tensor) -> None:
        """Remove the tokens that are less than `min_p` times as likely as the likeliest."""
        if self._log_min_p is not None:
            floor = logits.amax(-1).float() + temperature * self._log_min_p
            logits.masked_fill_(logits < floor[:, None], -torch.inf)
