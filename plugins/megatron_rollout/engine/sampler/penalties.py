"""Repetition, frequency and presence penalties, and `min_new_tokens`.

As in SGLang, they act on the logits before the temperature and count generated tokens only. They do not change logprobs.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.sampler.memory import power_of_two
from megatron_rollout.runtime.device import to_device
from megatron_rollout.types import SamplingParams

_NO_PENALTY = 1.0, 0.0, 0.0


class _Sample(NamedTuple):
    strengths: tuple[float, float, float]
    output_ids: Sequence[int]
    ends: np.ndarray  # [2, any], the tokens that would end it, and the length from which each is allowed.


class PenalizedRows(NamedTuple):
    """The penalties of some rows of a batch, on the device.

    Attributes:
        places: [rows], their rows in the table of counts. It is empty if they have only `min_new_tokens`.
        strengths: [3, rows, 1], the repetition, frequency and presence penalties.
        ends: [3, any], a row, a token that would end it, and the length from which that token is allowed.
    """

    places: Tensor
    strengths: Tensor
    ends: Tensor


class Penalties:
    """The penalties of the running samples, by slot. A sample without any costs nothing.

    Attributes:
        counted: For each slot with a penalty, its row in the table of counts, or None before its first batch.
        too_short: For each slot that may still have fewer than `min_new_tokens`, the most steps for which that can last.
    """

    def __init__(self, vocab_size: int, device: torch.device) -> None:
        self.counted: dict[int, int | None] = {}
        self.too_short: dict[int, int] = {}
        self._vocab_size = vocab_size
        self._device = device
        self._samples: dict[int, _Sample] = {}
        #: How often each sample has generated each token.
        self._counts = torch.zeros(0, vocab_size, dtype=torch.int32, device=device)
        self._slots: Sequence[int] = ()
        self._counted_rows: Tensor | None = None

    def register(self, slot: int, params: SamplingParams, output_ids: Sequence[int], end_ids: Collection[int]) -> None:
        """Set the penalties of `slot` for a sample that has generated `output_ids` and would end at one of `end_ids`."""
        self.forget(slot)
        if not params.penalised:
            return
        strengths = params.repetition_penalty, params.frequency_penalty, params.presence_penalty
        tokens = [end for end in end_ids if 0 <= end < self._vocab_size] if params.min_new_tokens else []
        ends = np.array([tokens, [params.min_new_tokens] * len(tokens)], np.int64)
        self._samples[slot] = _Sample(strengths, output_ids, ends)
        if strengths != _NO_PENALTY:
            self.counted[slot] = None
        if tokens and len(output_ids) < params.min_new_tokens:
            self.too_short[slot] = params.min_new_tokens - len(output_ids)

    def keep_only(self, slots: Collection[int]) -> None:
        """Drop the penalties and token counts of all samples except those in `slots`."""
        for slot in self._samples.keys() - set(slots):
            self.forget(slot)

    def forget(self, slot: int) -> None:
        """Drop the penalties of the sample in `slot`."""
        for by_slot in (self._samples, self.counted, self.too_short):
            by_slot.pop(slot, None)
        if not self.counted and len(self._counts):
            self._counts = self._counts.new_zeros(0, self._vocab_size)
            self._counted_rows = None

    def enter(self, slots: Sequence[int]) -> bool:
        """Prepare for a batch whose rows have these `slots`, and return whether any has a penalty. A slot may repeat."""
        self._slots = slots
        self._counted_rows = None
        if rows := {slot: row for row, slot in enumerate(slots) if slot in self.counted}:
            self._place([slot for slot in rows if self.counted[slot] is None])
            self._counted_rows = self._upload([list(rows.values()), [self.counted[slot] for slot in rows]])
        return bool(rows) or not self.too_short.keys().isdisjoint(slots)

    def _place(self, slots: list[int]) -> None:
        """Allocate rows in the table of token counts for these samples, and count the tokens that they have already."""
        if len(self._counts) < len(self.counted):
            smaller = self._counts
            self._counts = smaller.new_zeros(power_of_two(len(self.counted)), self._vocab_size)
            self._counts[: len(smaller)] = smaller
        for slot, row in zip(slots, set(range(len(self._counts))).difference(self.counted.values()), strict=False):
            tokens = torch.tensor(self._samples[slot].output_ids, dtype=torch.long)
            self._counts[row] = to_device(tokens.bincount(minlength=self._vocab_size).int(), self._device)
            self.counted[slot] = row

    def _upload(self, values: Sequence[object], dtype: torch.dtype = torch.long) -> Tensor:
        return to_device(torch.tensor(values, dtype=dtype), self._device)

    def select(self, slots: Sequence[int]) -> PenalizedRows:
        """Return the penalties of the rows with these slots, of which all or none must be in `counted`."""
        samples = {row: self._samples[slot] for row, slot in enumerate(slots) if slot in self._samples}
        places = [self.counted[slot] for slot in slots if slot in self.counted]
        strengths = self._upload([sample.strengths for sample in samples.values()], torch.float)
        ends = [sample.ends for sample in samples.values()]
        table = np.vstack([np.repeat(list(samples), [part.shape[1] for part in ends]), np.hstack(ends)])
        on_device = to_device(torch.from_numpy(table), self._device)
        return PenalizedRows(self._upload(places), strengths.view(-1, 3).T[..., None], on_device)

    def penalize(
        self, rows: PenalizedRows, logits: Tensor, drawn: Tensor, drafts: tuple[Tensor, Tensor] | None = None
    ) -> None:
        """Apply the penalties to the logits [rows, vocabulary] in place. They must be float32 for rows in `counted`.

        Args:
            drawn: [rows], the length of each response.
            drafts: Tokens [rows, several], and whether each counts as generated too.
        """
        if len(rows.places):
            repetition, frequency, presence = rows.strengths
            counts = self._counts[rows.places]
            if drafts is not None:
                counts.scatter_add_(1, drafts[0].long(), drafts[1].int())
            repeated = torch.where(logits > 0, logits / repetition, logits * repetition)
            logits.copy_(torch.where(counts > 0, repeated.sub_(frequency * counts).sub_(presence), logits))
        at, ends, least = rows.ends
        logits[at, ends] = logits[at, ends].masked_fill(drawn[at] < least, -torch.inf)

    def count(self, tokens: Tensor, times: Tensor | None = None) -> None:
        """Add the generated `tokens` [n] or [n, several] to the penalty counts, once each or as often as `times` says.

        Of several rows with one slot, only the last counts.
        """
        if self._counted_rows is None:
            return
        at, places = self._counted_rows
        index = (tokens[at].long().view(len(at), -1) + places[:, None] * self._vocab_size).flatten()
        added = torch.ones_like(index) if times is None else times[at].flatten()
        self._counts.view(-1).scatter_add_(0, index, added.int())

    def end_step(self) -> bool:
        """Count down `min_new_tokens` after a step, and return whether a sample of the batch has now reached it."""
        before = len(self.too_short)
        for slot in self.too_short.keys() & self._slots if before else ():
            self.too_short[slot] -= 1
            if not self.too_short[slot]:
                del self.too_short[slot]
        return len(self.too_short) < before
