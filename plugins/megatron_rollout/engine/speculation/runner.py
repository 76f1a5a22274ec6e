"""A step with drafts: propose, verify in one forward pass, and accept, all without waiting for the device.

Every position is sampled with the random number that it would get without drafts. The request then keeps its tokens up to
and including the first one that differs from the draft.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.device import device, to_device, to_host
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.runner import Launched, ModelRunner
from megatron_rollout.engine.sampling import Chains
from megatron_rollout.engine.speculation.drafter import Drafter, Verified
from megatron_rollout.engine.speculation.mtp import MTPDrafter
from megatron_rollout.engine.speculation.ngram import NgramDrafter
from megatron_rollout.model.mtp import MTPHead


class SpeculativeRunner(ModelRunner):
    """A runner that verifies drafts. It takes the arguments of `ModelRunner`, and the MTP head if that is the drafter.

    Raises:
        ValueError: The configuration asks for MTP drafts, but there is no head.
    """

    drafter: Drafter

    def __init__(self, *args: Any, mtp: MTPHead | None = None) -> None:
        super().__init__(*args)
        if self.config.speculative_algorithm == "ngram":
            self.drafter = NgramDrafter(self.config)
        elif mtp is None:
            raise ValueError("speculative_algorithm 'mtp' needs an MTP head; pass one to the engine, or use 'ngram'")
        else:
            self.drafter = MTPDrafter(mtp, self.forward, self.sampler, blocks=self._spare_block)
        #: How many tokens each slot got from the latest step that had drafts.
        self._counts = torch.ones(self.config.max_requests + 1, dtype=torch.long, device=device())
        self._offsets = torch.arange(-1, self.config.draft_tokens + 1, device=device())

    def _capture(self) -> None:
        super()._capture()
        dummy = self._dummy(prefill=False)
        self.drafter.capture(self.graphs, dummy)
        for size in reversed(self._sizes[False] if self.cache.recurrent else ()):
            self.forward.load(dummy, size)
            self.graphs.capture(("commit", size), functools.partial(self.forward.commit_states, size))
        logits = self._logits(self._decoder(dummy, self._padded_size(1, prefill=False)), dummy)
        self.sampler.sample(logits, dummy.slots.tolist(), Chains(self._newest, *_layout(1, 1, 1)[:2]))

    def _complete_inputs(self, batch: Batch) -> None:
        if not batch.speculative:
            super()._complete_inputs(batch)
            return
        inputs, n = self.forward.inputs, batch.decoding
        slots, chain = inputs["slots"][:n], inputs["tokens"][: batch.decode_tokens].view(n, -1)
        locations = self._locate(batch, slots)
        self.forward.relocate(locations[:, :, 1:])
        if self.cache.recurrent:  # A snapshot is due after the token that fills the block.
            inputs["state_requests"].view(-1, 6)[:n, 5] *= -locations[2, :, 1] % self.config.block_size_tokens + 1
        chain[:, 0] = self._newest[slots]
        if batch.width > 1:
            self.drafter.propose(batch, slots, locations, chain)
            self.constraints.note_drafts(chain[:, 1:])

    def _locate(self, batch: Batch, slots: Tensor) -> Tensor:
        """Upload every location that the decode tokens may have, and pick on the device those that they do have."""
        n, block, offsets = batch.decoding, self.config.block_size_tokens, np.arange(-1, batch.lag + batch.width)
        index = batch.cached[:n, None] + offsets
        positions = batch.positions[: batch.decode_tokens : batch.width, None] + offsets
        places = batch.table[np.arange(n)[:, None], index // block] * block + index % block
        possible = to_device(torch.from_numpy(np.array((positions, places, index + 1), np.int32)), device())
        if not batch.lag:
            return possible
        return possible.gather(2, (self._counts[slots, None] + self._offsets[: batch.width + 1]).expand(3, -1, -1))

    def _sample(self, step: Launched, hidden: Tensor) -> Tensor:
        batch, inputs = step.batch, self.forward.inputs
        n, slots = batch.decoding, inputs["slots"][: batch.sampling]
        if batch.width == 1:
            tokens = super()._sample(step, hidden)
            self.drafter.observe(Verified(batch, step.samples, slots, hidden, tokens, slice(batch.sampling), 1))
            return tokens
        ahead, siblings, first = _layout(n, batch.width, batch.sampling)
        chains = Chains(inputs["tokens"], ahead, siblings)
        rows = batch.slots[:n].repeat(batch.width).tolist() + batch.slots[n : batch.sampling].tolist()
        logits = self._logits(hidden, batch)
        tokens, step.draws = self.sampler.sample(logits, rows, chains, self.constraints.masks(step))
        tokens, accepted = tokens.int(), torch.zeros_like(first)
        sampled, chain = (x[: batch.decode_tokens].view(n, -1) for x in (tokens, inputs["tokens"]))
        torch.sum(self.matches(sampled[:, :-1], chain[:, 1:]).cumprod(1), 1, out=accepted[:n])
        step.accepted, last, counts = to_host(accepted[:n]), first + accepted, accepted + 1
        self._newest[slots], self._counts[slots] = tokens[last], counts
        self.sampler.commit(tokens, chains, self._counts)
        self.drafter.observe(Verified(batch, step.samples, slots, hidden, tokens, last, counts))
        if self.cache.recurrent:
            self._commit_states(batch, counts[:n])
        return tokens

    def matches(self, sampled: Tensor, drafts: Tensor) -> Tensor:
        """Return which drafts [requests, drafts] are right."""
        return sampled == drafts

    def _commit_states(self, batch: Batch, counts: Tensor) -> None:
        """Run the Gated DeltaNet recurrence again over the accepted tokens, so that no state per draft is stored."""
        inputs, size = self.forward.inputs, self._padded_size(batch.decode_tokens, prefill=False)
        requests = inputs["state_requests"].view(-1, 6)[: batch.decoding]
        requests[:, 1], requests[:, 3] = counts, requests[:, 2]
        inputs["request_count"].fill_(batch.decoding)
        inputs["token_rows"][batch.decode_tokens : size].fill_(-1)
        self.graphs.run("commit", size, self.forward.commit_states)


@functools.lru_cache(maxsize=16)
def _layout(decoding: int, width: int, sampling: int) -> tuple[Tensor, ...]:
    """Return `Chains.ahead`, `Chains.siblings`, and each request's first row of logits."""
    sizes = np.where(np.arange(sampling) < decoding, width, 1)
    first = sizes.cumsum() - sizes
    siblings = (first[:, None] + np.arange(width) % sizes[:, None]).repeat(sizes, 0)
    ahead = np.arange(len(siblings)) - siblings[:, 0]
    return tuple(to_device(torch.from_numpy(array), device()) for array in (ahead, siblings, first))
