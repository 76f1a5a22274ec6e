"""The interface between the decoder loop and the attention of a layer. `choose` has the table of implementations."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.block_table import WindowTable
from megatron_rollout.engine.cache.kv_cache import KVCache
from megatron_rollout.engine.step_inputs import StepInputs
from megatron_rollout.model.architecture import ATTENTION_VARIANTS, Architecture

#: Cosines and sines, each [positions, frequencies].
Rope = tuple[Tensor, Tensor]


@dataclass
class Context:
    """The state that all layers of a forward pass share. `Forward.load` stores each step's batch and inputs here.

    Attributes:
        table: The block table, [requests, blocks].
        reads_in_place: Whether decode attention in plain torch may read the cache without gathering it.
        batch: The step on the host.
        inputs: The step on the device, with the arrays that the layers have asked for.
        windows: The block table and places of the layers with a sliding window, if they have their own pages.
        image_rope: In a step with images, the tables that replace each layer's own. They have a row per token.
        selections: Where sparse attention records its keys' positions, [tokens, layers, k], if they are recorded.
        derived: What layers compute from the step and reuse. It is emptied whenever the step changes. Code that a CUDA
            graph holds must write an entry in every pass, because a capture would skip what it finds here.
    """

    architecture: Architecture
    config: EngineConfig
    cache: KVCache
    table: Tensor
    reads_in_place: bool
    batch: Batch = field(init=False)
    inputs: StepInputs = field(init=False)
    windows: WindowTable | None = None
    image_rope: Rope | None = None
    selections: Tensor | None = None
    derived: dict[Hashable, Any] = field(default_factory=dict)
    _shared: dict[Hashable, Any] = field(default_factory=dict)

    def shared[T](self, key: Hashable, make: Callable[[], T]) -> T:
        """Return the object that all layers share under `key`, such as a kernel's workspace. The first call makes it."""
        if key not in self._shared:
            self._shared[key] = make()
        return self._shared[key]


class Attention(ABC):
    """The attention of one layer, or its recurrent mixer. It is built once, and owns the layer's part of the cache.

    `capacities` and `arrays` are called on only one of the layers that have the same class and `kind`. With a backend
    other than "torch", `__call__` runs inside CUDA graphs, so it must read the step from `context.inputs`.

    Args:
        layer: The megatron-core decoder layer.
        rope: That layer's tables.
    """

    #: The further fields of `AttentionConfig` that this class implements. A layer that sets another one is refused.
    variants: tuple[str, ...] = ATTENTION_VARIANTS

    def __init__(self, context: Context, layer: Any, rope: Rope) -> None:
        self.context = context
        self.module = layer.self_attention
        self.number: int = layer.layer_number - 1
        self.kind = context.architecture.attention(self.number)
        if variant := self.kind.unimplemented(self.variants):
            raise NotImplementedError(f"{type(self).__name__} does not implement attention with {variant}")
        self._rope = rope

    @property
    def rope(self) -> Rope:
        """The RoPE cosine and sine tables that the step's `positions` index."""
        return self.context.image_rope or self._rope

    def capacities(self, tokens: int) -> dict[str, int]:
        """Return the sizes of the int32 arrays that the layer needs on the device, for steps of up to `tokens` tokens."""
        return {}

    def arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        """Return the int32 arrays that the layer needs on the device (see `capacities`), for a batch padded to `size`."""
        return {}

    @abstractmethod
    def __call__(self, x: Tensor) -> Tensor:
        """Cache the step's tokens, and return the layer's output for its normalized input. Both are [tokens, 1, hidden]."""

    def cache_keys(self, x: Tensor) -> None:
        """Write the step's keys and values into the KV cache without attending. The layer of an MTP head needs this."""
        raise NotImplementedError(f"{type(self).__name__} cannot be the layer of an MTP head")
