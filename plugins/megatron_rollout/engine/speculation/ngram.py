"""Drafts without a model, from what the policy predicted after the same suffix before.

Everything but the start of a request happens on the device, in CUDA graphs. A suffix tree on the host would need a step's
tokens before the next one is launched, which rules out asynchronous scheduling.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import CudaGraphs
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation.drafter import Verified
from megatron_rollout.engine.speculation.suffix_table import CANDIDATES, SUFFIX, SuffixTable

#: The most tokens of a request's text that are indexed at its start.
_PROMPT = 4096
#: Of the tokens whose ids are equal modulo this number, only the likeliest is a candidate. Finding those takes one pass over
#: the logits, whereas an exact top-k takes several.
_CLASSES = 128
#: A chat template may rewrite so many tokens at a prompt's end in the next turn. A shorter beginning says too little.
_SLACK = 8
_REMEMBERED = 1 << 16


class Groups:
    """Finds the group of a prompt: that of an earlier prompt which it repeats or continues, or else a new one.

    The first prompts of groups are kept in a table of fixed size, in which a newer one may replace an older one.
    """

    def __init__(self) -> None:
        self._known = np.zeros(_REMEMBERED, np.int64)

    def find(self, prompt: Sequence[int]) -> tuple[int, bool]:
        """Return the group's number, and whether the group was known."""
        mixed = (np.array(prompt, np.int64) + (np.arange(1, len(prompt) + 1) << 24)) * -7046029254386353131
        prefixes = ((mixed ^ mixed >> 29) * -4658895280553007687).cumsum()
        prefixes = prefixes[min(len(prompt), _SLACK) - 1 :]
        places = prefixes >> 32 & _REMEMBERED - 1
        if len(found := prefixes[self._known[places] == prefixes]):
            return int(found[0]), True
        stem = max(0, len(prefixes) - 1 - _SLACK)
        self._known[places[stem]] = prefixes[stem]
        return int(prefixes[stem]), False


class NgramDrafter:
    """A `Drafter` that copies a step's requests into fixed buffers, so that it needs only one CUDA graph per draft length.

    Args:
        config: The engine's settings.
        sampler: If it uses Gumbel noise, drafts come from the policy's likeliest tokens and that same noise. Otherwise
            they come from the tokens that were sampled.
    """

    def __init__(self, config: EngineConfig, sampler: RequestSampler | None = None) -> None:
        zeros = functools.partial(torch.zeros, dtype=torch.long, device=device())
        rows = config.max_decode_tokens
        self._config = config
        self._sampler = sampler if sampler and sampler.gumbel else None
        self._table = SuffixTable(config.max_requests, CANDIDATES if self._sampler else 1)
        self._groups = Groups()
        self._graphs = CudaGraphs()
        # The inputs and outputs of the graphs. The requests beyond those of a step have a count of 0.
        self._slots, self._counts = zeros(2, config.max_requests)
        self._drafts = zeros(config.max_requests, config.draft_tokens)
        self._tokens = zeros(rows, 1)
        self._classes = min(_CLASSES, self._sampler.vocab_size) if self._sampler else 0
        #: For each row of logits: the sampled token's, the largest of each class, and its index in that class.
        self._sampled = zeros(rows, 1, dtype=torch.float)
        self._largest = zeros(rows, self._classes, dtype=torch.float)
        self._places = zeros(rows, self._classes)

    def capture(self, graphs: CudaGraphs, dummy: Batch) -> None:
        self._graphs = graphs
        if not graphs:  # The decoder has none either.
            return
        for width in range(1, self._config.draft_tokens + 2):
            requests = min(self._config.max_requests, self._config.max_decode_tokens // width)
            if requests:
                graphs.capture(("ngram learn", width), functools.partial(self._learn, width, requests))
            if requests and width > 1:
                graphs.capture(("ngram draft", width), functools.partial(self._draft, width, requests))

    def _draft(self, width: int, requests: int) -> None:
        slots = self._slots[:requests]
        noise = self._sampler.coming_noise(slots, width - 1) if self._sampler else None
        self._drafts[:requests, : width - 1] = self._table.draft(slots, width - 1, noise)

    def _learn(self, width: int, requests: int) -> None:
        rows = requests * width
        tokens, logits = self._tokens[:rows], self._sampled[:rows]
        if self._sampler:
            largest, classes = self._largest[:rows].topk(min(CANDIDATES - 1, self._classes))
            tokens = torch.cat((tokens, self._places[:rows].gather(1, classes) * self._classes + classes), 1)
            logits = torch.cat((logits, largest), 1) - largest[:, :1]
        shape = requests, width, -1
        self._table.learn(self._slots[:requests], self._counts[:requests], tokens.view(shape), logits.view(shape))
        self._counts.zero_()

    def propose(self, batch: Batch, slots: Tensor, locations: Tensor, chain: Tensor) -> None:
        n = batch.decoding
        self._slots[:n] = slots
        self._graphs.run("ngram draft", batch.width, lambda width: self._draft(width, n))
        chain[:, 1:] = self._drafts[:n, : batch.width - 1]

    def observe(self, step: Verified) -> None:
        batch, n = step.batch, step.batch.decoding
        if new := step.samples[n:]:
            self._start(new, step.slots[n:])
        if batch.width > 1 and new:
            self._add(step, slice(0, n), slice(0, batch.decode_tokens), batch.width)
            self._add(step, slice(n, batch.sampling), slice(batch.decode_tokens, batch.scored_tokens), 1)
        elif batch.sampling:
            self._add(step, slice(0, batch.sampling), slice(0, batch.scored_tokens), batch.width)

    def _add(self, step: Verified, requests: slice, rows: slice, width: int) -> None:
        """Learn from some requests of a step, which have `width` of its `rows` each."""
        n = requests.stop - requests.start
        self._slots[:n] = step.slots[requests]
        self._counts[:n] = step.counts if isinstance(step.counts, int) else step.counts[requests]
        tokens = self._tokens[: n * width].copy_(step.tokens[rows, None])
        if self._sampler:
            assert step.logits is not None
            self._sampled[: n * width] = step.logits[rows].gather(1, tokens)
            whole = step.logits[rows, : self._sampler.vocab_size // self._classes * self._classes]
            self._largest[: n * width], self._places[: n * width] = whole.unflatten(1, (-1, self._classes)).max(1)
        self._graphs.run("ngram learn", width, lambda width: self._learn(width, n))

    def _start(self, samples: list[Sample], slots: Tensor) -> None:
        """Index the text of requests whose prefill has just ended, except for what their groups have had already."""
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
