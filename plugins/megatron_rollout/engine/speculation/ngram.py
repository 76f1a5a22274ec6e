"""N-gram speculative decoding: draft tokens come from what the policy predicted earlier after the same suffix.

Everything but the start of a request happens on the device. A suffix tree on the host would need a step's tokens
before the next one is launched, which rules out asynchronous scheduling.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import CudaGraphs
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation.drafter import Verified, uses_draft_kernels
from megatron_rollout.engine.speculation.suffix_table import CANDIDATES, SUFFIX, SuffixTable
from megatron_rollout.runtime.device import device

#: The most tokens of a request's text that are indexed at its start.
_PROMPT = 4096
#: Of the tokens whose ids are equal modulo this number, only the likeliest is a candidate. Finding those takes one pass over
#: the logits, whereas an exact top-k takes several.
_CLASSES = 128
#: A chat template may rewrite so many tokens at a prompt's end in the next turn. A shorter beginning says too little.
_SLACK = 8
_REMEMBERED = 1 << 16


class Groups:
    """Assigns prompts to groups that share n-grams. A prompt that repeats or continues another joins its group.

    The first prompts of groups are kept in a table of fixed size, in which a newer one may replace an older one.
    """

    def __init__(self) -> None:
        self._known = np.zeros(_REMEMBERED, np.int64)

    def find(self, prompt: Sequence[int]) -> tuple[int, bool]:
        """Return the id of a prompt's group, and whether an earlier prompt had that group."""
        mixed = (np.array(prompt, np.int64) + (np.arange(1, len(prompt) + 1) << 24)) * -7046029254386353131
        prefixes = ((mixed ^ mixed >> 29) * -4658895280553007687).cumsum()
        prefixes = prefixes[min(len(prompt), _SLACK) - 1 :]
        buckets = prefixes >> 32 & _REMEMBERED - 1
        if len(matches := prefixes[self._known[buckets] == prefixes]):
            return int(matches[0]), True
        stem = max(0, len(prefixes) - 1 - _SLACK)
        self._known[buckets[stem]] = prefixes[stem]
        return int(prefixes[stem]), False


class NgramDrafter:
    """Proposes n-gram draft tokens from a `SuffixTable`. On a GPU, learning takes two kernels per step, and drafting one.

    Args:
        sampler: If it uses Gumbel noise, drafts come from the policy's likeliest tokens and that same noise. Otherwise
            they come from the tokens that were sampled.

    Attributes:
        fused: Whether it runs the kernels, or torch's operators.
    """

    def __init__(self, config: EngineConfig, sampler: RequestSampler | None = None) -> None:
        self.fused = uses_draft_kernels()
        self._sampler = sampler if sampler and sampler.gumbel else None
        self._table = SuffixTable(config.max_requests, CANDIDATES if self._sampler else 1)
        self._groups = Groups()
        self._classes = min(_CLASSES, self._sampler.vocab_size) if self._sampler else 0
        self._ones = torch.ones(config.max_requests, dtype=torch.long, device=device())

    def capture(self, graphs: CudaGraphs, dummy: Batch) -> None:
        """Do nothing: filling a CUDA graph's inputs would take more launches than running the n-gram kernels directly."""

    def warm_up(self, logits: Tensor) -> None:
        """Compile the kernels for one row of the model's `logits`, and learn nothing. The sampler must have run."""
        slots, tokens, chain = (logits.new_zeros(size, dtype=torch.int32) for size in (1, 1, (1, 2)))
        self._learn_fused(slots, torch.zeros_like(self._ones), tokens, logits, decoding=1, width=1)
        self._table.draft_fused(slots, chain, self._sampler.generators if self._sampler else None)

    def propose(self, batch: Batch, slots: Tensor, locations: Tensor, chain: Tensor) -> None:
        if self.fused:
            self._table.draft_fused(slots, chain, self._sampler.generators if self._sampler else None)
            return
        noise = self._sampler.coming_noise(slots, batch.width - 1) if self._sampler else None
        chain[:, 1:] = self._table.draft(slots, batch.width - 1, noise)

    def observe(self, step: Verified) -> None:
        batch, n = step.batch, step.batch.decoding
        if not batch.sampling:
            return
        if new := step.samples[n:]:
            self._start(new, step.slots[n:])
        counts = self._ones if isinstance(step.counts, int) else step.counts
        if self.fused:
            self._learn_fused(step.slots, counts, step.tokens, step.logits, decoding=n, width=batch.width)
            return
        if n:
            self._learn(step, counts, slice(0, n), slice(0, n * batch.width))
        if new:
            self._learn(step, counts, slice(n, batch.sampling), slice(n * batch.width, batch.scored_tokens))

    def _learn_fused(
        self, slots: Tensor, counts: Tensor, tokens: Tensor, logits: Tensor | None, *, decoding: int, width: int
    ) -> None:
        from megatron_rollout.kernels.suffix_table import Likeliest

        likeliest = None
        if self._sampler:
            assert logits is not None
            likeliest = Likeliest(logits, self._sampler.vocab_size, self._classes)
        self._table.learn_fused(slots, counts, tokens, decoding=decoding, width=width, likeliest=likeliest)

    def _learn(self, step: Verified, counts: Tensor, requests: slice, rows: slice) -> None:
        """Add some `requests` of a step to the suffix table, in plain torch. Each has the same number of the `rows`."""
        tokens = step.tokens[rows, None].long()
        logits = torch.zeros_like(tokens, dtype=torch.float)
        if self._sampler:
            assert step.logits is not None
            whole = step.logits[rows, : self._sampler.vocab_size // self._classes * self._classes]
            of_classes, positions = whole.unflatten(1, (-1, self._classes)).max(1)
            ranked = of_classes.float().sort(descending=True, stable=True)
            largest, classes = (part[:, : CANDIDATES - 1] for part in ranked)
            logits = torch.cat((step.logits[rows].gather(1, tokens).float(), largest), 1) - largest[:, :1]
            tokens = torch.cat((tokens, positions.gather(1, classes) * self._classes + classes), 1)
        shape = requests.stop - requests.start, -1, tokens.shape[1]
        self._table.learn(step.slots[requests], counts[requests], tokens.view(shape), logits.view(shape))

    def _start(self, samples: list[Sample], slots: Tensor) -> None:
        """Add the tokens of requests whose prefill has just ended to the suffix table, except what their group has added."""
        ends = []
        texts = []
        for sample in samples:
            group, known = self._groups.find(sample.request.prompt_ids)
            start = max(sample.cached_tokens * known, len(sample.tokens) - _PROMPT)
            padded = (0,) * SUFFIX + tuple(sample.tokens[max(0, start - SUFFIX) :])
            texts.append((group, padded[min(start, SUFFIX) :]))
            ends.append((group, *padded[-SUFFIX:]))
        self._table.start(slots, ends)
        self._table.index(list(dict.fromkeys(texts)))
