"""Records which keys the indexer selected for each token, for indexer replay in the trainer."""

from __future__ import annotations

import math
import os

import numpy as np

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.routed_experts import RoutedExperts
from megatron_rollout.model.architecture import Architecture


class SelectedKeys(RoutedExperts):
    """The same table as for experts. It holds positions, and -1 where a token sees fewer keys than the top-k.

    Raises:
        ValueError: The table is larger than the host's memory.
    """

    _saved_as = "selections"

    def __init__(self, blocks: int, architecture: Architecture, config: EngineConfig) -> None:
        assert architecture.indexer is not None
        shape = blocks, config.block_size_tokens, architecture.num_layers, architecture.indexer.top_k
        dtype = np.min_scalar_type(-config.max_sequence_length)
        needed = math.prod(shape) * dtype.itemsize
        if needed > (memory := os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")):
            raise ValueError(
                f"indexer replay needs {needed / 1e9:.0f} GB of host memory for the {shape[0] * shape[1]:,} tokens of "
                f"the KV cache, and the host has {memory / 1e9:.0f} GB; lower --rollout-kv-cache-gb"
            )
        self._table = np.zeros(shape, dtype)
        self._lent = {}
