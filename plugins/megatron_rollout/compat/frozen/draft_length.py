"""Chooses how many tokens to draft, from recent acceptance and a roofline model of a step's duration.

Nothing here reads a clock, because all ranks of a cell have to make the same choice. Durations are in units of the time
that a GPU takes to read one bfloat16 value.
"""

from __future__ import annotations

import math

import numpy as np

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.cache.cache_size import kv_bytes_per_token, state_bytes
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.weights import hf_shapes

#: The tokens at which a matrix product's arithmetic takes as long as reading its weights, on a data-center GPU.
_RIDGE = 200
#: The fixed cost of a layer's kernel launches, about 30 microseconds.
_LAUNCHES = 60e6
#: Observations fade by this factor per step. Once they have faded, drafts are tried again.
_DECAY = 0.995


class DraftLength:
    """Maximizes the expected tokens per unit of time. All requests of a step get the same number of drafts."""

    def __init__(self, architecture: Architecture, config: EngineConfig, *, tp: int = 1) -> None:
        a, self._architecture, self._config = architecture, architecture, config
        sizes = {name: math.prod(shape) / tp for name, shape in hf_shapes(a).items() if ".layers." in name}
        self._experts = sum(size for name, size in sizes.items() if ".experts." in name)
        self._dense, self._head = sum(sizes.values()) - self._experts, a.vocab_size * a.hidden_size / tp
        self._key, self._state = kv_bytes_per_token(a, tp=tp) / 2, state_bytes(a, tp=tp) / 2
        # For each position in a draft: how often all before it were accepted, and how often it was too.
        self._counts = np.zeros((2, config.draft_tokens))

    def observe(self, accepted: np.ndarray, drafts: int) -> None:
        """Record that a step's requests each had `drafts` drafts, of which `accepted` [requests] were right."""
        self._counts *= _DECAY
        if drafts:
            reached = (accepted[:, None] >= np.arange(drafts + 1)).sum(0)
            self._counts[:, :drafts] += reached[:-1], reached[1:]

    def choose(self, requests: int, keys: int) -> int:
        """Return the draft length for a step of so many decoding requests, which have `keys` cached tokens in all."""
        config = self._config
        most = max(0, min(config.draft_tokens, config.max_verified_tokens // requests - 1))
        if config.deterministic or not config.speculative_adaptive:
            return most
        tried, right = self._counts
        gains = [0.0, *((right + 1) / (tried + 1)).cumprod().cumsum().tolist()]
        return max(range(most + 1), key=lambda drafts: (1 + gains[drafts]) / self._duration(requests, keys, drafts))

    def _duration(self, requests: int, keys: int, drafts: int) -> float:
        a, tokens, attention = self._architecture, requests * (drafts + 1), keys * self._key
        reads = drafts + 1 if a.latent else 1  # The heads of one MLA token already fill a tile of the attention kernel.
        states = requests * self._state * (3 if drafts else 2)
        per_draft = _LAUNCHES
        if self._config.speculative_algorithm == "mtp":
            per_draft += (self._layers(requests) + attention) / a.num_layers + _product(self._head, requests)
        return self._layers(tokens) + _product(self._head, tokens) + reads * attention + states + drafts * per_draft

    def _layers(self, tokens: int) -> float:
        duration = _product(self._dense, tokens) + self._architecture.num_layers * _LAUNCHES
        if experts := self._architecture.experts:
            share = experts.top_k / experts.num_experts
            duration += _product(self._experts * (1 - (1 - share) ** tokens), tokens * share)
        return duration


def _product(weights: float, tokens: float) -> float:
    return weights * math.hypot(1, tokens / _RIDGE)
