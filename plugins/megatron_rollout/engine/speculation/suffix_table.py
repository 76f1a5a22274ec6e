"""The n-gram table of speculative decoding: which tokens followed each suffix, in device memory of a fixed size.

A ring has a record for each of the latest positions: the token that was sampled there, the likeliest tokens, and their
logits. A hash table leads from suffixes of several lengths to a few records each, both within a group and among all groups.
For a draft, each of those records votes for the token that it would give with the noise of the position to be guessed.

No result depends on the order of parallel writes, so all ranks keep the same table. On a GPU, `kernels.suffix_table` does
the work of `learn` and `draft`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.runtime.device import device, to_device

if TYPE_CHECKING:
    from megatron_rollout.kernels.suffix_table import Likeliest, Table

#: The kinds of keys, as (suffix length, whether within a group, weight of a vote). The weights were fitted to SmolLM2's
#: answers to training questions of GSM8K, except for that of the longest suffix, which lets a verbatim copy prevail.
_KEYS = (
    (1, True, 10), (2, True, 19), (3, True, 29), (6, True, 72), (12, True, 200),
    (1, False, 4), (2, False, 5), (3, False, 10), (6, False, 33),
)  # fmt: skip
SUFFIX = max(length for length, _, _ in _KEYS)
#: The tokens of a record, and the records of a key.
CANDIDATES, _WAYS = 8, 8
_RECORDS, _BUCKET_BITS = 1 << 20, 20
#: An entry of the table holds a record's serial number, followed by so many bits of the key's hash.
_CHECK_BITS = 16
_CHECK_MASK = (1 << _CHECK_BITS) - 1


class SuffixTable:
    """Maps n-gram suffixes to the tokens that followed them, and proposes draft tokens from those.

    It also holds the prompt group and the latest tokens of each of `slots` requests. A record has `candidates` tokens.
    """

    def __init__(self, slots: int, candidates: int) -> None:
        zeros = functools.partial(torch.zeros, dtype=torch.long, device=device())
        self._entries = zeros(1 << _BUCKET_BITS, _WAYS)
        # The last record and the last slot take the writes of padding.
        self._tokens = zeros(_RECORDS + 1, candidates, dtype=torch.int32)
        self._logits = zeros(_RECORDS + 1, candidates, dtype=torch.half)
        #: Each slot's group, followed by its suffix.
        self._requests = zeros(slots + 1, 1 + SUFFIX)
        #: The serial number of the newest record. Empty entries count as overwritten.
        self._serial = zeros(()) + _RECORDS
        self._next_serial = zeros(())  # A kernel cannot overwrite the number while its other programs read it.
        lengths, grouped, weights = np.array(_KEYS).T
        factors = np.random.default_rng(0).integers(2**63, size=(len(_KEYS), 2 + SUFFIX)) | 1
        factors[:, 0] *= grouped
        factors[:, 1:-1] *= np.arange(SUFFIX, 0, -1) <= lengths[:, None]
        self._hashing = torch.from_numpy(factors).to(device())
        self._factors, self._offsets = self._hashing.split([1 + SUFFIX, 1], 1)
        self._weights = torch.from_numpy(weights.copy()).to(device())[:, None]
        self._columns = torch.arange(64, device=device())

    def _hash(self, contexts: Tensor) -> tuple[Tensor, Tensor]:
        """Return the buckets and check bits [..., keys, 1] of `contexts` [..., group and suffix]."""
        hashes = (contexts[..., None, :] * self._factors).sum(-1, keepdim=True) + self._offsets
        return hashes >> 64 - _BUCKET_BITS & (1 << _BUCKET_BITS) - 1, hashes >> 24 & _CHECK_MASK

    def _insert(self, contexts: Tensor, valid: Tensor, tokens: Tensor, logits: Tensor, keys: Tensor | int = 1) -> None:
        """Add a record for each of `contexts` [n, group and suffix] that is `valid`, under the chosen `keys`."""
        serials = self._serial + valid.cumsum(0)
        self._serial.copy_(serials[-1])
        records = torch.where(valid, serials % _RECORDS, _RECORDS)
        self._tokens[records, : tokens.shape[1]] = tokens.int()
        self._logits[records, : tokens.shape[1]] = logits.half()
        buckets, checks = self._hash(contexts)
        serials = serials[:, None, None]
        ways = (serials * 0x9E3779B1 >> 20) % _WAYS
        entries = ((serials << _CHECK_BITS) + checks) * valid[:, None, None] * keys
        # The newest entry is the largest. A plain write would let each rank keep another one of two colliding entries.
        self._entries.view(-1).scatter_reduce_(0, (buckets * _WAYS + ways).flatten(), entries.flatten(), "amax")

    def start(self, slots: Tensor, requests: Sequence[Sequence[int]]) -> None:
        """Start requests in these `slots`. Each of `requests` is a prompt group followed by the last `SUFFIX` tokens."""
        self._requests[slots] = to_device(torch.tensor(requests), device())

    def index(self, texts: Sequence[tuple[int, Sequence[int]]]) -> None:
        """Add the n-grams of (group, tokens) pairs, for that group only. The first `SUFFIX` tokens are just context."""
        parts = [
            np.insert(np.lib.stride_tricks.sliding_window_view(np.array(text), SUFFIX + 1), 0, group, 1)
            for group, text in texts
            if len(text) > SUFFIX
        ]
        if parts:
            rows = to_device(torch.from_numpy(np.concatenate(parts)[-_RECORDS:]), device())
            tokens = rows[:, -1:].expand(-1, self._tokens.shape[1])
            valid = torch.ones_like(rows[:, 0], dtype=torch.bool)
            self._insert(rows[:, :-1], valid, tokens, torch.zeros_like(tokens), self._factors[:, :1] != 0)

    def learn(self, slots: Tensor, counts: Tensor, tokens: Tensor, logits: Tensor) -> None:
        """Add a record for each request's first `counts` new tokens, and advance the request's suffix.

        Args:
            slots: [n]. Those with a count of 0 are padding.
            counts: [n].
            tokens: [n, width, candidates], the sampled token first.
            logits: The same for their logits.
        """
        width = tokens.shape[1]
        groups, suffixes = self._requests[slots].split([1, SUFFIX], 1)
        text = torch.cat((suffixes, tokens[..., 0]), 1)
        contexts = torch.cat((groups[:, None].expand(-1, width, 1), text[:, :-1].unfold(1, SUFFIX, 1)), 2)
        valid = self._columns[:width] < counts[:, None]
        self._insert(contexts.flatten(0, 1), valid.flatten(), tokens.flatten(0, 1), logits.flatten(0, 1))
        slots = torch.where(counts > 0, slots, len(self._requests) - 1)
        self._requests[slots, 1:] = text.gather(1, counts[:, None] + self._columns[:SUFFIX])

    def draft(self, slots: Tensor, count: int, noise: Callable[[int, Tensor], Tensor] | None) -> Tensor:
        """Return `count` draft tokens for each slot. `noise(i, tokens)` is the sampler's noise at draft i."""
        contexts = self._requests[slots]
        drafts = []
        for index in range(count):
            buckets, checks = self._hash(contexts)
            entries = self._entries[buckets[..., 0]]
            serials = entries >> _CHECK_BITS
            matches = (entries & _CHECK_MASK == checks) & (serials > self._serial - _RECORDS)
            weights = (matches * self._weights).flatten(1)
            records = serials.flatten(1) % _RECORDS
            votes = self._tokens[records].long()
            if noise:
                votes = votes.gather(2, (self._logits[records] + noise(index, votes)).argmax(2, keepdim=True))
            totals = ((votes == votes.mT) * weights[:, None]).sum(2)
            drafts.append(votes[..., 0].gather(1, totals.argmax(1, keepdim=True)))
            contexts = torch.cat((contexts[:, :1], contexts[:, 2:], drafts[-1]), 1)
        return torch.cat(drafts, 1)

    def _for_kernels(self) -> Table:
        from megatron_rollout.kernels.suffix_table import Table

        records = self._entries, self._tokens, self._logits
        return Table(*records, self._requests, self._hashing, self._weights, self._serial, _CHECK_BITS)

    def learn_fused(
        self, slots: Tensor, counts: Tensor, tokens: Tensor, *, decoding: int, width: int, likeliest: Likeliest | None
    ) -> None:
        """Add a whole step's tokens to the table with the Triton kernels. See `kernels.suffix_table.learn`."""
        from megatron_rollout.kernels.suffix_table import learn

        step = slots, counts, tokens
        learn(self._for_kernels(), self._next_serial, *step, decoding=decoding, width=width, likeliest=likeliest)
        self._serial, self._next_serial = self._next_serial, self._serial

    def draft_fused(self, slots: Tensor, chain: Tensor, generators: tuple[Tensor, ...] | None) -> None:
        """Write draft tokens into `chain[:, 1:]` with the Triton kernel. See `kernels.suffix_table.draft`."""
        from megatron_rollout.kernels.suffix_table import draft

        draft(self._for_kernels(), slots, chain, generators)
