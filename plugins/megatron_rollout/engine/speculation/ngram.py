"""Drafts without a model: the token that last followed the longest matching suffix, in the prompt or any answer to it.

The n-grams live in one hash table of fixed size on the device. A suffix tree on the host would need a step's tokens before
the next one is launched, which rules out asynchronous scheduling.
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device, to_device
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import CudaGraphs
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.speculation.drafter import Verified

#: The longest suffix, and how many of a prompt's last tokens are indexed.
_SUFFIX, _PROMPT = 4, 4096
#: The table has 2^22 entries of 8 bytes. From its high bits to its low ones, an entry holds a time, a check and a token.
_INDEX_BITS, _CHECK_BITS, _TOKEN_BITS = 22, 11, 20
_TICK = 1 << (_CHECK_BITS + _TOKEN_BITS)
_TOKEN_MASK = (1 << _TOKEN_BITS) - 1


class NgramDrafter:
    """A `Drafter` that always works on all slots, so that each of its operations needs only one CUDA graph."""

    def __init__(self, config: EngineConfig) -> None:
        zeros, slots = functools.partial(torch.zeros, dtype=torch.long, device=device()), config.max_requests
        self._table, self._time, self._graphs = zeros(1 << _INDEX_BITS), zeros(()) + _TICK, CudaGraphs()
        self._factors = torch.from_numpy(np.random.default_rng(0).integers(2**63, size=_SUFFIX) | 1).to(device())
        #: Each slot's suffix, followed by its drafts or by the `_counts` tokens that it has just got.
        self._text = zeros(slots, _SUFFIX + config.draft_tokens + 1)
        self._prompts, self._counts = zeros(slots, 1), zeros(slots, 1)
        self._columns, self._most = torch.arange(self._text.shape[1], device=device()), config.draft_tokens

    def capture(self, graphs: CudaGraphs, dummy: Batch) -> None:
        self._graphs = graphs
        for drafts in range(self._most + 1 if graphs else 0):
            graphs.capture(("ngram append", drafts + 1), functools.partial(self._append, drafts + 1))
            if drafts:
                graphs.capture(("ngram draft", drafts), functools.partial(self._draft, drafts))

    def _find(self, prompts: Tensor, suffixes: Tensor) -> tuple[Tensor, Tensor]:
        """Return the table index and the check bits of the last 1, 2, ... tokens of `suffixes` [..., longest suffix]."""
        hashes = ((suffixes.flip(-1) + 1) * self._factors).cumsum(-1) + prompts
        return hashes >> 40 & (1 << _INDEX_BITS) - 1, hashes >> 8 & _TICK - 1 - _TOKEN_MASK

    def _insert(self, prompts: Tensor, text: Tensor, valid: Tensor | int = 1) -> None:
        windows = text.unfold(-1, _SUFFIX + 1, 1)
        index, check = self._find(prompts, windows[..., :-1])
        entries = (self._time + check + windows[..., -1:]) * valid
        # The newest entry is the largest. A plain write would let each rank keep another one of two colliding entries.
        self._table.scatter_reduce_(0, index.flatten(), entries.flatten(), "amax")

    def _append(self, width: int) -> None:
        self._time += _TICK
        valid = self._columns[:width] < self._counts
        self._insert(self._prompts[:, None], self._text[:, : _SUFFIX + width], valid[..., None])
        self._text[:, :_SUFFIX] = self._text.gather(1, self._counts + self._columns[:_SUFFIX])
        self._counts.zero_()

    def _draft(self, count: int) -> None:
        for start in range(count):
            index, check = self._find(self._prompts, self._text[:, start : start + _SUFFIX])
            tokens = self._table[index] % _TICK ^ check  # Where the check fails, its bits remain.
            by_length = (tokens + self._columns[:_SUFFIX] * _TICK) * (tokens <= _TOKEN_MASK)
            self._text[:, start + _SUFFIX] = by_length.amax(1) & _TOKEN_MASK

    def propose(self, batch: Batch, slots: Tensor, locations: Tensor, chain: Tensor) -> None:
        self._graphs.run("ngram draft", batch.width - 1, self._draft)
        chain[:, 1:] = self._text[slots, _SUFFIX : _SUFFIX + batch.width - 1]

    def observe(self, step: Verified) -> None:
        batch, n, tokens = step.batch, step.batch.decoding, step.tokens.long()
        self._text[step.slots[:n], _SUFFIX : _SUFFIX + batch.width] = tokens[: batch.decode_tokens].view(n, batch.width)
        if new := step.samples[n:]:
            self._admit(new, step.slots[n:])
            self._text[step.slots[n:], _SUFFIX] = tokens[batch.decode_tokens :]
        self._counts[step.slots, 0] += step.counts
        self._graphs.run("ngram append", batch.width, self._append)

    def _admit(self, samples: list[Sample], slots: Tensor) -> None:
        """Index the text of requests whose prefill has just ended, once per group."""
        starts = [(hash(tuple(s.request.prompt_ids)), (*[0] * _SUFFIX, *s.tokens[-_PROMPT:])) for s in samples]
        ends = to_device(torch.tensor([(prompt, *text[-_SUFFIX:]) for prompt, text in starts]), device())
        self._prompts[slots], self._text[slots, :_SUFFIX] = ends[:, :1], ends[:, 1:]
        prompts, texts = zip(*dict.fromkeys(starts), strict=True)
        joined = np.stack((np.repeat(prompts, [len(text) for text in texts]), np.concatenate(texts)))
        owners, tokens = to_device(torch.from_numpy(joined), device())
        self._insert(owners[_SUFFIX:, None], tokens)
