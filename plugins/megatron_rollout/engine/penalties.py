"""Sampling penalties."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import torch

from megatron_rollout.types import SamplingParams

# For what a sample has said already, and no end before it is long enough. As SGLang has them: on the logits, before the
# temperature, for generated tokens only. Logprobs do not see them, as they do not see top-k and top-p.


@dataclass
class _Sample:
    """counts: [vocab], how often it has generated each token; from its first batch on."""

    params: SamplingParams
    output_ids: Sequence[int]
    end_ids: Collection[int]
    counts: torch.Tensor | None = None


class Penalties:
    """Samples are known by their slots, as in `RequestSampler`; those without a penalty cost nothing."""

    def __init__(self, vocab_size: int, device: torch.device) -> None:
        self._vocab_size = vocab_size
        self._device = device
        self._samples: dict[int, _Sample] = {}

    def register(self, slot: int, params: SamplingParams, output_ids: Sequence[int], end_ids: Collection[int]) -> None:
        """output_ids: what the sample has already. end_ids: the tokens that would end it."""
        if params.penalised:
            self._samples[slot] = _Sample(params, output_ids, end_ids)

    def forget(self, slot: int) -> None:
        self._samples.pop(slot, None)

    def enter(self, slots: Sequence[int]) -> bool:
        """These are the rows of the batch from now on. Returns whether any of them has a penalty."""
        found = {i: self._samples[slot] for i, slot in enumerate(slots) if slot in self._samples}
        if not found:
            return False
        self._counts = torch.stack([self._counted(sample) for sample in found.values()])
        for sample, counts in zip(found.values(), self._counts, strict=True):
            sample.counts = counts  # a view, which is kept up to date with the batch
        self._at = torch.tensor(list(found), device=self._device)
        all_params = [sample.params for sample in found.values()]
        self._strengths = torch.tensor(
            [[(p.repetition_penalty, p.frequency_penalty, p.presence_penalty) for p in all_params]], device=self._device
        ).T
        ends = [(i, end, sample.params.min_new_tokens) for i, sample in found.items() for end in sample.end_ids]
        self._ends = torch.tensor(ends, dtype=torch.long, device=self._device).reshape(-1, 3).T
        return True

    def _counted(self, sample: _Sample) -> torch.Tensor:
        if sample.counts is not None:
            return sample.counts
        tokens = torch.tensor(sample.output_ids, dtype=torch.long)
        return tokens.bincount(minlength=self._vocab_size).to(self._device, torch.int32)

    def apply(self, logits: torch.Tensor, drawn: torch.Tensor) -> torch.Tensor:
        """Logits [n, vocab] of the batch with its penalties, in float32. drawn [n]: how many tokens each sample has."""
        logits = logits.float().clone()
        repetition, frequency, presence = self._strengths
        counts, own = self._counts, logits[self._at]
        repeated = torch.where(own > 0, own / repetition, own * repetition)
        logits[self._at] = torch.where(counts > 0, repeated - frequency * counts - presence, own)
        at, ends, least = self._ends
        logits[at, ends] = logits[at, ends].masked_fill(drawn[at] < least, -torch.inf)
        return logits

    def count(self, tokens: torch.Tensor) -> None:
        """Those that the batch has just drawn."""
        self._counts.scatter_add_(1, tokens[self._at, None], torch.ones_like(self._counts[:, :1]))
