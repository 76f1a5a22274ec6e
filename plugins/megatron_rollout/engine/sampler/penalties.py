"""Repetition, frequency and presence penalties, and `min_new_tokens`.

As in SGLang, they act on the logits before the temperature and count generated tokens only. They do not change logprobs.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import torch

from megatron_rollout.device import to_device
from megatron_rollout.types import SamplingParams


@dataclass
class _Sample:
    """A penalized sample. From its first batch on, `counts` [vocabulary] says how often it has generated each token."""

    params: SamplingParams
    output_ids: Sequence[int]
    end_ids: Collection[int]
    counts: torch.Tensor | None = None


class Penalties:
    """The penalties of the running samples, by slot. A sample without any costs nothing."""

    def __init__(self, vocab_size: int, device: torch.device) -> None:
        self._vocab_size = vocab_size
        self._device = device
        self._samples: dict[int, _Sample] = {}

    def register(self, slot: int, params: SamplingParams, output_ids: Sequence[int], end_ids: Collection[int]) -> None:
        """Give a slot to a sample that has generated `output_ids` and would end at one of `end_ids`."""
        self.forget(slot)
        if params.penalised:
            self._samples[slot] = _Sample(params, output_ids, [end for end in end_ids if 0 <= end < self._vocab_size])

    def keep_only(self, slots: Collection[int]) -> None:
        """Free the counts of all other slots."""
        for slot in self._samples.keys() - set(slots):
            self.forget(slot)

    def forget(self, slot: int) -> None:
        """Drop the penalties of the sample in `slot`."""
        self._samples.pop(slot, None)

    def enter(self, slots: Sequence[int]) -> bool:
        """Make `slots` the batch, with separate counts for each row, and return whether any of them has a penalty."""
        found = {i: self._samples[slot] for i, slot in enumerate(slots) if slot in self._samples}
        if not found:
            return False
        self._counts = torch.stack([self._counted(sample) for sample in found.values()])
        for sample, counts in zip(found.values(), self._counts, strict=True):
            sample.counts = counts  # This view follows updates of the batch's counts.
        self._at = to_device(torch.tensor(list(found)), self._device)
        all_params = [sample.params for sample in found.values()]
        strengths = [(p.repetition_penalty, p.frequency_penalty, p.presence_penalty) for p in all_params]
        self._strengths = to_device(torch.tensor(strengths), self._device).T[..., None]
        ends = [(i, end, sample.params.min_new_tokens) for i, sample in found.items() for end in sample.end_ids]
        self._ends = to_device(torch.tensor(ends, dtype=torch.long), self._device).reshape(-1, 3).T
        return True

    def _counted(self, sample: _Sample) -> torch.Tensor:
        if sample.counts is not None:
            return sample.counts
        tokens = torch.tensor(sample.output_ids, dtype=torch.long)
        return to_device(tokens.bincount(minlength=self._vocab_size).int(), self._device)

    def apply(self, logits: torch.Tensor, drawn: torch.Tensor) -> torch.Tensor:
        """Return the penalized logits [n, vocabulary] in float32. `drawn` [n] is the length of each response."""
        logits = logits.float().clone()
        repetition, frequency, presence = self._strengths
        counts, own = self._counts, logits[self._at]
        repeated = torch.where(own > 0, own / repetition, own * repetition)
        logits[self._at] = torch.where(counts > 0, repeated - frequency * counts - presence, own)
        at, ends, least = self._ends
        logits[at, ends] = logits[at, ends].masked_fill(drawn[at] < least, -torch.inf)
        return logits

    def count(self, tokens: torch.Tensor, times: torch.Tensor | None = None) -> None:
        """Count `tokens` [n] or [n, several] for the rows of the batch, once each or as often as `times` says."""
        tokens = tokens[self._at].long().view(len(self._at), -1)
        self._counts.scatter_add_(1, tokens, (torch.ones_like(tokens) if times is None else times[self._at]).int())
