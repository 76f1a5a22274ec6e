"""A step of speculative decoding: propose, verify in one forward pass, and accept, all without waiting for the device.

Every position is sampled with the random number that it would get without speculative decoding. The request then keeps
its tokens up to and including the first one that differs from its draft token.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.runner import ModelRunner
from megatron_rollout.engine.sampler.sampler import Chains
from megatron_rollout.engine.speculation.drafter import Drafter, Verified, uses_draft_kernels
from megatron_rollout.engine.speculation.mtp import MTPDrafter
from megatron_rollout.engine.speculation.ngram import NgramDrafter
from megatron_rollout.kernels.recurrent_plan import RING_ROW_WIDTH
from megatron_rollout.model.mtp import MTPHead
from megatron_rollout.runtime.device import device, to_device


class SpeculativeRunner(ModelRunner):
    """A `ModelRunner` for speculative decoding. It also takes the MTP head, if that proposes the draft tokens.

    Attributes:
        fused: Whether one kernel locates the requests and one accepts their drafts, or torch's operators do.

    Raises:
        ValueError: The configuration asks for MTP drafts, but there is no head.
    """

    drafter: Drafter

    def __init__(self, *args: Any, mtp: MTPHead | None = None) -> None:
        super().__init__(*args)
        self.fused = self.sampler.bound_noise = uses_draft_kernels()
        if self.config.speculative_algorithm == "ngram":
            self.drafter = NgramDrafter(self.config, self.sampler)
        elif mtp is None:
            raise ValueError("speculative_algorithm 'mtp' needs an MTP head; pass one to the engine, or use 'ngram'")
        else:
            self.drafter = MTPDrafter(mtp, self.forward, self.sampler, blocks=self._spare_block)
        zeros = functools.partial(torch.zeros, dtype=torch.long, device=device())
        requests, most = self.config.max_requests, self.config.draft_tokens
        #: How many tokens each slot got from the latest step that had drafts.
        self._counts = zeros(requests + 1) + 1
        self._offsets = torch.arange(-1, most + 1, device=device())
        self._rows = torch.arange(requests, device=device())
        # The inputs and outputs of the graphs. Each covers the most requests that a step of its width can have.
        self._described = 0, False
        self._decoding, self._lagging = zeros(2).unbind()
        self._locations = zeros(3, requests, most + 2, dtype=torch.int32)
        self._sampled = zeros(self.config.max_decode_tokens, dtype=torch.int32)
        #: For each request of a step: its accepted drafts, its new tokens, and the row of the last of those.
        self._accepted, self._gained, self._last = zeros(3, requests).unbind()

    def _capture(self) -> None:
        super()._capture()
        dummy = self._dummy(prefill=False)
        self._capture_drafting(dummy)
        logits = self._logits(self._decoder(dummy, self._padded_size(1, prefill=False)), dummy)
        self.sampler.warm_up(logits, self.config.max_requests, Chains(self._newest, *_layout(1, 1, 1)[:2]))
        if self.fused and isinstance(self.drafter, NgramDrafter):
            self.drafter.warm_up(logits)

    def _capture_drafting(self, dummy: Batch) -> None:
        self._describe(0, False)
        for width in range(2, self.config.draft_tokens + 2):
            requests = min(self.config.max_requests, self.config.max_verified_tokens // width)
            if not requests:
                break
            runs = {"accept": self._accept}
            if self.fused or not self.forward.decodes_by_length:  # `relocate` would also set the lengths of padding.
                runs["locate"] = self._locate
            for kind, run in runs.items():
                if self.graphs:
                    self.graphs.capture((kind, width), functools.partial(run, width, requests))
                elif self.fused:  # This compiles the kernel.
                    run(width, requests)
        self.drafter.capture(self.graphs, dummy)

    def _describe(self, decoding: int, lagging: bool) -> None:
        """Set the device scalars that the CUDA graphs read: the number of `decoding` requests, and the flag `lagging`.

        `lagging` says that the host's request lengths do not yet include the draft tokens that the previous step accepted.
        """
        if (decoding, lagging) != self._described:
            self._described = decoding, lagging
            self._decoding.fill_(decoding)
            self._lagging.fill_(lagging)

    def _decoding_slots(self, requests: int) -> tuple[Tensor, Tensor]:
        """Return which of the first `requests` rows decode, and their slots. The others get the spare slot."""
        real = self._rows[:requests] < self._decoding
        return real, torch.where(real, self.forward.inputs["slots"][:requests], self.config.max_requests)

    def _complete_inputs(self, batch: Batch) -> None:
        if not batch.speculative:
            super()._complete_inputs(batch)
            return
        inputs, n = self.forward.inputs, batch.decoding
        self._describe(n, batch.lag > 0)
        self.graphs.run("locate", batch.width, lambda width: self._locate(width, n))
        locations = self._locations[:, :n, : batch.width + 1]
        if self.cache.rings:
            inputs["ring_rows"].view(-1, RING_ROW_WIDTH)[:n, -1] = locations[2, :, 0]
        if batch.width > 1:
            chain = inputs["tokens"][: batch.decode_tokens].view(n, -1)
            self.drafter.propose(batch, inputs["slots"][:n], locations, chain)
            self.constraints.note_drafts(chain[:, 1:])

    def _locate(self, width: int, requests: int) -> None:
        """Fill in the newest tokens, and advance each request's positions by accepted draft tokens unknown to the host."""
        inputs, block, rows = self.forward.inputs, self.config.block_size_tokens, requests * width
        loaded = inputs.stacked("positions", "places", "visible")
        if self.fused:
            from megatron_rollout.kernels.verification import locate

            locate(
                inputs, loaded, self._locations, counts=self._counts, newest=self._newest, decoding=self._decoding,
                lagging=self._lagging, width=width, requests=requests, table_width=self.forward.table_width,
                block_size=block, sets_lengths=self.forward.decodes_by_length,
            )  # fmt: skip
            return
        real, slots = self._decoding_slots(requests)
        offsets = ((self._counts[slots] - 1) * self._lagging)[:, None] + self._offsets[: width + 1]
        index = (inputs["lengths"][:requests, None] - width + offsets) * real[:, None]
        blocks = inputs["table"].view(-1, self.forward.table_width)[:requests].gather(1, index // block)
        positions = inputs["positions"][:rows:width, None] + offsets
        locations = self._locations[:, :requests, : width + 1]
        locations.copy_(torch.stack((positions, blocks * block + index % block, index + 1)))
        loaded = loaded[:, :rows].unflatten(1, (requests, width))
        self.forward.relocate(torch.where(real[:, None], locations[:, :, 1:], loaded))
        newest = inputs["tokens"][:rows:width]
        newest.copy_(torch.where(real, self._newest[slots], newest))

    def _accept(self, width: int, requests: int) -> None:
        """Verify draft tokens: each request keeps its tokens up to and including the first that differs from its draft."""
        inputs = self.forward.inputs
        sampled, chain = (x[: requests * width].view(-1, width) for x in (self._sampled, inputs["tokens"]))
        matches = self.matches(sampled[:, :-1], chain[:, 1:])
        if self.fused:
            from megatron_rollout.kernels.verification import accept

            *_, drawn = self.sampler.generators
            by_request = self._accepted, self._gained, self._last
            accept(matches, sampled, inputs["slots"], self._decoding, by_request, (self._counts, self._newest, drawn))
            return
        _, slots = self._decoding_slots(requests)
        self._accepted[:requests] = accepted = matches.cumprod(1).sum(1)
        self._gained[:requests] = self._counts[slots] = counts = accepted + 1
        self.sampler.advance(slots, counts)
        self._last[:requests] = self._rows[:requests] * width + accepted
        self._newest[slots] = sampled.gather(1, accepted[:, None])[:, 0]

    def verify_fixed_step(self, *, fused: bool) -> list[Tensor]:
        """Run `_locate` and `_accept` on fixed inputs, with the kernels or with torch, and return the resulting tensors.

        The start check compares the two. All state is restored afterwards.
        """
        config, inputs = self.config, self.forward.inputs
        width = min(config.draft_tokens + 1, config.max_verified_tokens)
        requests = min(config.max_requests, config.max_verified_tokens // width, 2 * width)
        *_, drawn = self.sampler.generators
        touched = [inputs[name] for name in ("slots", "lengths", "table", "tokens", "positions", "places", "visible")]
        touched += [self._counts, self._newest, drawn, self._locations, self._sampled]
        touched += [self._accepted, self._gained, self._last]
        before, was_fused = [tensor.clone() for tensor in touched], self.fused
        for number, tensor in enumerate(touched):
            tensor.copy_(torch.arange(number, number + tensor.numel(), device=device()).view(tensor.shape) % 101)
        rows = self._rows[:requests]
        inputs["slots"][:requests] = rows.flip(0)
        self._counts[:requests] = rows % width + 1
        # The requests end on both sides of a block boundary, if the context has one.
        end = min(config.block_size_tokens + width, self.forward.table_width * config.block_size_tokens - width)
        inputs["lengths"][:requests] = (end - rows).clamp(min=width + 1)
        self.fused = fused
        self._describe(requests, True)
        self._locate(width, requests)
        # Request i has the wrong draft i, if it has so many, and its later drafts are right again.
        sampled, chain = (x[: requests * width].view(-1, width) for x in (self._sampled, inputs["tokens"]))
        sampled[:, :-1] = chain[:, 1:] + (self._offsets[1:width] == rows[:, None] % width)
        self._accept(width, requests)
        results = [tensor.clone() for tensor in touched]
        self.fused = was_fused
        for tensor, saved in zip(touched, before, strict=True):
            tensor.copy_(saved)
        return results

    def _sample(self, step: Launched, hidden: Tensor) -> Tensor:
        batch, inputs = step.batch, self.forward.inputs
        n, slots = batch.decoding, inputs["slots"][: batch.sampling]
        logits = self._logits(hidden, batch) if batch.sampling else None
        if batch.width == 1 or logits is None:
            tokens = self._newest[:0] if logits is None else self._draw(step, logits)
            self.drafter.observe(Verified(batch, step.samples, slots, hidden, tokens, slice(batch.sampling), 1, logits))
            return tokens
        ahead, siblings, first = _layout(n, batch.width, batch.sampling)
        chains = Chains(inputs["tokens"], ahead, siblings)
        rows = batch.slots[:n].repeat(batch.width).tolist() + batch.slots[n : batch.sampling].tolist()
        tokens, step.draws = self.sampler.sample(logits, rows, chains, self.constraints.masks(step))
        tokens = tokens.int()
        self._sampled[: batch.decode_tokens] = tokens[: batch.decode_tokens]
        self.graphs.run("accept", batch.width, lambda width: self._accept(width, n))
        step.accepted = self._accepted[:n].to("cpu", non_blocking=True, copy=True)
        last, counts = self._last[: batch.sampling], self._gained[: batch.sampling]
        if batch.sampling > n:
            last[n:] = first[n:]
            self._counts[slots[n:]] = counts[n:].fill_(1)
            self.sampler.advance(slots[n:], counts[n:])
            self._newest[slots[n:]] = tokens[batch.decode_tokens :]
        self.sampler.penalize_kept(tokens, chains, self._counts)
        self.drafter.observe(Verified(batch, step.samples, slots, hidden, tokens, last, counts, logits))
        return tokens

    def matches(self, sampled: Tensor, drafts: Tensor) -> Tensor:
        """Return which draft tokens [requests, drafts] equal the sampled tokens."""
        return sampled == drafts


@functools.lru_cache(maxsize=16)
def _layout(decoding: int, width: int, sampling: int) -> tuple[Tensor, ...]:
    """Return the row layout of a step that verifies draft tokens: `Chains.ahead`, `Chains.siblings`, and first rows.

    The last has each request's first row of logits.
    """
    sizes = np.where(np.arange(sampling) < decoding, width, 1)
    first = sizes.cumsum() - sizes
    siblings = (first[:, None] + np.arange(width) % sizes[:, None]).repeat(sizes, 0)
    ahead = np.arange(len(siblings)) - siblings[:, 0]
    return tuple(to_device(torch.from_numpy(array), device()) for array in (ahead, siblings, first))
