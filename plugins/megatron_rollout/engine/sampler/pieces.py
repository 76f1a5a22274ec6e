"""Divides a batch into pieces whose rows need the same work, so that only the requests with an option pay for it."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.sampler.memory import rows_at_once
from megatron_rollout.engine.sampler.penalties import PenalizedRows, Penalties
from megatron_rollout.runtime.device import to_device
from megatron_rollout.types import SamplingParams


class Needs(NamedTuple):
    """Which optional sampling features a row of logits needs. Rows with equal needs are sampled together.

    Attributes:
        cuts: Top-k or top-p.
        nucleus: It returns its nucleus.
        filtered: A bias, min-p or a mask.
        masked: A mask.
        biased: A bias.
        counted: A repetition, frequency or presence penalty.
        too_short: It may not end yet.
    """

    cuts: bool
    nucleus: bool
    filtered: bool
    masked: bool
    biased: bool
    counted: bool = False
    too_short: bool = False

    @property
    def altered(self) -> bool:
        """Whether the logits change before the temperature, or min-p applies."""
        return self.filtered or self.counted or self.too_short

    @property
    def float32(self) -> bool:
        """Whether the row's logits must be float32 for a bias or penalty. Near 100, bfloat16 would round them to halves."""
        return self.biased or self.counted


class Filters:
    """`logit_bias`, `min_p` and token masks of some rows. Both methods change the logits [rows, vocabulary] in place.

    Args:
        mask_rows: Each row's index among the constrained rows of the batch, or nothing if these rows are not constrained.
    """

    def __init__(self, requests: Sequence[SamplingParams], mask_rows: Sequence[int], device: torch.device) -> None:
        def upload(values: Sequence[object], dtype: torch.dtype = torch.long) -> Tensor:
            return to_device(torch.tensor(values, dtype=dtype), device)

        biased = {row: params.biases.columns for row, params in enumerate(requests) if params.logit_bias}
        biased = biased or {0: requests[0].biases.columns}
        tokens, biases = (np.concatenate(column) for column in zip(*biased.values(), strict=True))
        rows = np.repeat(list(biased), [len(ids) for ids, _ in biased.values()])
        floors = [math.log(params.min_p) if params.min_p else -math.inf for params in requests]
        self._mask_rows = upload(mask_rows)
        self._bits = upload([1 << bit for bit in range(8)], torch.uint8)
        self._rows, self._tokens, self._biases = (
            to_device(torch.from_numpy(x), device) for x in (rows, tokens, biases)
        )
        self._log_min_p = upload(floors, torch.float) if max(floors) > -math.inf else None

    def bias_and_mask(self, logits: Tensor, masks: Tensor | None) -> None:
        """Apply the biases, which need float32 logits, and the batch's `masks`, as `RequestSampler.sample` takes them."""
        if len(self._biases):
            logits[self._rows, self._tokens] += self._biases
        if masks is not None and len(self._mask_rows):
            bits = masks[self._mask_rows, :, None] & self._bits
            logits.masked_fill_(bits.flatten(1)[:, : logits.shape[1]] == 0, -torch.inf)

    def apply_min_p(self, logits: Tensor, temperature: Tensor) -> None:
        """Remove the tokens that are less than `min_p` times as likely as the likeliest."""
        if self._log_min_p is not None:
            floor = logits.amax(-1).float() + temperature * self._log_min_p
            logits.masked_fill_(logits < floor[:, None], -torch.inf)


@dataclass
class Piece:
    """Rows of a batch that are sampled together.

    Attributes:
        numbers: The indices of its rows in the batch.
        rows, slots: The indices and their slots, on the device.
        whole: Whether it is the whole batch, and can be sampled without a copy.
    """

    needs: Needs
    numbers: list[int]
    rows: Tensor
    slots: Tensor
    whole: bool = False
    filters: Filters | None = None
    penalties: PenalizedRows | None = None

    def take(self, tensor: Tensor) -> Tensor:
        """Return the piece's rows of a tensor for the whole batch. They are a copy unless the piece is `whole`."""
        return tensor if self.whole else tensor[self.rows]


def divide(
    batch: Sequence[int],
    slots: Tensor,
    requests: Sequence[SamplingParams],
    needs: Sequence[Needs],
    penalties: Penalties,
    vocab_size: int,
    distributions: bool,
) -> list[Piece]:
    """Divide a batch into pieces whose rows need the same sampling features.

    Args:
        batch, slots: Each row's slot, on the host and on the device.
        requests, needs: Those of each row, without its penalties.
        penalties: They must have entered this batch.
        distributions: Whether a row returns its nucleus distribution, which leaves no room for a copy of all logits.
    """
    groups: dict[Needs, list[int]] = defaultdict(list)
    counted = penalties.counted
    too_short = penalties.too_short
    for row, (slot, row_needs) in enumerate(zip(batch, needs, strict=True)):
        if slot in counted or slot in too_short:
            row_needs = row_needs._replace(counted=slot in counted, too_short=slot in too_short)
        groups[row_needs].append(row)
    # The kernel for top-k and top-p costs the other rows less than a copy would.
    if (
        not (distributions or any(row_needs.altered for row_needs in groups))
        and len({row_needs.nucleus for row_needs in groups}) == 1
    ):
        numbers = list(range(len(batch)))
        return [Piece(max(groups), numbers, torch.arange(len(batch), device=slots.device), slots, whole=True)]
    masked = sorted(row for row_needs, rows in groups.items() if row_needs.masked for row in rows)
    mask_rows = {row: index for index, row in enumerate(masked)}
    pieces = []
    for row_needs, rows in groups.items():
        size = rows_at_once(vocab_size, 24 if row_needs.float32 else 4)
        for start in range(0, len(rows), size):
            numbers = rows[start : start + size]
            index = to_device(torch.tensor(numbers), slots.device)
            piece = Piece(row_needs, numbers, index, slots[index])
            if row_needs.filtered:
                its_masks = [mask_rows[row] for row in numbers if row_needs.masked]
                piece.filters = Filters([requests[row] for row in numbers], its_masks, slots.device)
            if row_needs.counted or row_needs.too_short:
                piece.penalties = penalties.select([batch[row] for row in numbers])
            pieces.append(piece)
    return pieces
