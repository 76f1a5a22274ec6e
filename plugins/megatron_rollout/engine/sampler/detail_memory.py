"""Bounds the host memory that the top logprobs and nuclei of all unfinished requests take.

Reserving each request's maximum would leave the batch nearly empty, because `max_new_tokens` is far above most responses.
So they grow freely up to half of the limit. From then on, only those run whose maximum fits into the other half, and the
others wait with the tokens that they have. All ranks count alike, so they make the same choices.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.scheduler import Scheduler

logger = logging.getLogger(__name__)

_TIGHT = (
    "The top logprobs and nuclei of unfinished requests take %.1f GiB of host memory, so fewer of them run at once. "
    "To run more, raise --rollout-logprob-memory-gb."
)


class DetailMemory:
    """Keeps the details of the engine's samples within `limit` bytes, unless one sample alone needs more than half."""

    def __init__(self, limit: float, vocab_size: int) -> None:
        self._half, self._vocab_size = limit / 2, vocab_size
        #: The bytes at the last count, the engine's sampled tokens then, and the most bytes that a token can add.
        self._held = self._counted_at = self._most_per_token = 0
        self._is_tight = False
        self._reserved: dict[Sample, int] = {}
        self._waiting: dict[Sample, None] = {}

    def _per_token(self, sample: Sample) -> int:
        params = sample.params
        return sample.top_bytes + 4 * self._vocab_size * (params.return_nucleus + params.return_nucleus_distribution)

    def add(self, sample: Sample) -> None:
        """Take note of a new sample."""
        self._most_per_token = max(self._most_per_token, self._per_token(sample))

    def discard(self, sample: Sample) -> None:
        """Forget a sample that has ended."""
        self._reserved.pop(sample, None)
        self._waiting.pop(sample, None)

    def regulate(self, samples: Iterable[Sample], scheduler: Scheduler, sampled_tokens: int) -> None:
        """Decide before a step which of the engine's `samples` run. They are counted only if they may be at the limit."""
        at_most = self._held + (sampled_tokens - self._counted_at) * self._most_per_token
        if at_most <= self._half and not self._is_tight:
            return
        detailed = sorted(filter(self._per_token, samples), key=lambda sample: -sample.detail_bytes)
        self._held, self._counted_at = sum(sample.detail_bytes for sample in detailed), sampled_tokens
        self._most_per_token = max(map(self._per_token, detailed), default=0)
        # Each change makes requests prefill again, so the limit is lifted only once half of the memory is free again.
        was_tight, self._is_tight = self._is_tight, self._held > self._half / (2 if self._is_tight else 1)
        if self._is_tight and not was_tight:
            logger.warning(_TIGHT, self._held / 2**30)
        if self._is_tight:
            self._reserve(detailed)
        else:
            self._reserved.clear()
        for sample in detailed:
            runs = not self._is_tight or sample in self._reserved
            if runs and sample in self._waiting:
                del self._waiting[sample]
                scheduler.enqueue(sample)
            elif not runs and sample.id in scheduler.samples:  # The others wait already, or are in their last step.
                self._waiting[sample] = None
                scheduler.set_aside([sample])

    def _reserve(self, samples: list[Sample]) -> None:
        """Reserve the maximum of as many further samples as fit, in this order. One always runs."""
        free = self._half - sum(self._reserved.values())
        for sample in samples:
            if sample not in self._reserved:
                needed = sample.remaining * self._per_token(sample)
                if self._reserved and needed > free:
                    return
                self._reserved[sample] = needed
                free -= needed
