"""Draft tokens from a multi-token prediction (MTP) head, which is applied repeatedly as in EAGLE.

At position i, the head reads the decoder's output there and token i + 1, and predicts token i + 2. It has a single layer,
whose keys and values depend only on that input. So a step only has to cache them, and the whole layer runs only to
propose draft tokens.
"""

from __future__ import annotations

import functools
from dataclasses import replace

import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH, CudaGraphs
from megatron_rollout.engine.forward import Forward, output_logits
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation.drafter import Verified
from megatron_rollout.model.mtp import MTPHead
from megatron_rollout.runtime.device import device


class MTPDrafter:
    """A `Drafter` that samples from the head with the random numbers that the verification will use.

    Args:
        head: This rank's shard of the head.
        target: The decoder's forward pass, whose KV cache has one more layer for the head.
        blocks: The number of usable KV blocks.
    """

    def __init__(self, head: MTPHead, target: Forward, sampler: RequestSampler, *, blocks: int) -> None:
        self._head, self._target, self._sampler, self._graphs = head, target, sampler, CudaGraphs()
        config = replace(target.config, return_routed_experts=False, return_indexer_topk=False)
        a = target.architecture
        rows = config.max_decode_tokens
        self._forward = type(target)(head, a, target.cache, config, blocks=blocks, max_tokens=rows)
        hidden = functools.partial(torch.zeros, dtype=head.config.params_dtype, device=device())
        #: Each slot's decoder output at its last cached token.
        self._last_hidden = hidden(config.max_requests + 1, 1, a.hidden_size)
        # The inputs of the CUDA graphs.
        self._hidden = hidden(max(rows, MAX_PREFILL_GRAPH), 1, a.hidden_size)
        self._tokens = torch.zeros_like(target.inputs["tokens"])
        self._slots, self._ahead = (torch.zeros(rows, dtype=torch.long, device=device()) for _ in range(2))

    def capture(self, graphs: CudaGraphs, dummy: Batch) -> None:
        self._graphs, config = graphs, self._target.config
        most = min(config.max_requests, config.max_verified_tokens // 2)
        decode = [size for prefill, size in graphs if not prefill]
        largest = min((size for size in decode if size >= most), default=0)
        for size in sorted({size for kind, size in graphs if isinstance(kind, bool)}, reverse=True):
            self._target.load(dummy, size)
            graphs.capture(("mtp keys", size), functools.partial(self._cache_keys, self._hidden[:size]))
            if size in decode and size <= largest:
                self._forward.load(dummy, size)
                graphs.capture(("mtp draft", size), functools.partial(self._draft, size))

    def _inputs(self, hidden: Tensor) -> Tensor:
        return self._head.combine(self._target.model.embedding(self._tokens[None, : len(hidden)], None), hidden)

    def _cache_keys(self, hidden: Tensor) -> None:
        self._target.cache_keys(self._head.decoder.layers[0], self._inputs(hidden))

    def _draft(self, size: int) -> None:
        """Run the MTP head once: replace the first `size` hidden states and tokens by those of the next position."""
        self._hidden[:size] = hidden = self._forward(self._inputs(self._hidden[:size]))
        logits = output_logits(self._target.model, hidden, self._target.config)
        self._tokens[:size], _ = self._sampler.draw(logits, self._slots[:size], self._ahead[:size])
        self._ahead += 1

    def propose(self, batch: Batch, slots: Tensor, locations: Tensor, chain: Tensor) -> None:
        n, size = batch.decoding, self._graphs.size("mtp draft", batch.decoding)
        self._forward.load(batch.for_drafting(), size)
        torch.index_select(self._last_hidden, 0, slots, out=self._hidden[:n])
        self._slots[:n], self._tokens[:n] = slots, chain[:, 0]
        self._ahead.zero_()
        for index in range(batch.width - 1):
            self._forward.relocate(locations[:, :, index : index + 1])
            self._graphs.run("mtp draft", size, self._draft)
            chain[:, index + 1] = self._tokens[:n]

    def observe(self, step: Verified) -> None:
        batch, inputs, last, size = step.batch, self._target.inputs, step.last, len(step.hidden)
        if batch.has_prefill:  # A prompt's token is followed by its next one, and any other by what was sampled.
            end, scored = len(batch.tokens), inputs["scored"][: batch.scored_tokens]
            self._tokens[: end - 1] = inputs["tokens"][1:end]
            self._tokens[end - 1 : end].fill_(batch.next_token)
            self._tokens[scored], last = step.tokens, scored[last]
        else:
            self._tokens[: batch.decode_tokens] = step.tokens
        self._last_hidden[step.slots] = step.hidden[last]
        if (graph := self._graphs.get(("mtp keys", size))) is None:
            self._cache_keys(step.hidden)
        else:
            self._hidden[:size] = step.hidden
            graph.replay()
