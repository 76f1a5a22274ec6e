"""The sizes of recurrent layers, which keep a state of fixed size in place of a KV cache. This module needs no torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import prod
from typing import ClassVar


class RecurrentConfig(ABC):
    """The sizes of a model's recurrent layers, as far as the cache, the scheduler and speculative decoding need them.

    Such a layer projects its input, passes a part of that through a short causal convolution, and updates one state
    matrix per head. A request carries the convolution's last inputs and those matrices from step to step.

    Attributes:
        name: What messages call these layers.
        implementation: Their key in the engine's table of attention classes.
        write_interval: Without draft tokens, a decoding request's state is written once per this many tokens.
        layers: The indices of the layers that have this instead of attention.
        window: The kernel size of the convolution.
    """

    name: ClassVar[str]
    implementation: ClassVar[str]
    write_interval: ClassVar[int]
    layers: frozenset[int]
    window: int

    @property
    @abstractmethod
    def sharded(self) -> dict[str, int]:
        """The sizes that TP must divide, by their keys in the Hugging Face config."""

    @property
    @abstractmethod
    def width(self) -> int:
        """The number of outputs of the input projection, on all TP ranks together."""

    @property
    @abstractmethod
    def channels(self) -> int:
        """The number of the input projection's outputs that pass through the convolution."""

    @property
    @abstractmethod
    def num_keys(self) -> int:
        """The key vectors of one token, on all TP ranks together. Consecutive heads share a key."""

    @abstractmethod
    def state_shape(self, tp: int) -> tuple[int, int, int]:
        """Return the shape of a request's state in one layer of one TP rank: heads, outputs per head, key dimensions."""

    def state_gb(self, stage: range, tp: int) -> float:
        """Return one request's float32 recurrent state, in GB, on one TP rank of a pipeline stage."""
        return 4 * prod(self.state_shape(tp)) * len(self.layers.intersection(stage)) / 2**30


@dataclass(frozen=True)
class GatedDeltaNetConfig(RecurrentConfig):
    """The Gated DeltaNet layers of a hybrid model. `key` and `value` are the dimensions of a key and a value head."""

    name: ClassVar[str] = "Gated DeltaNet"
    implementation: ClassVar[str] = "gated_delta"
    write_interval: ClassVar[int] = 4

    layers: frozenset[int]
    key_heads: int
    value_heads: int
    key: int
    value: int
    window: int

    @property
    def group(self) -> int:
        """The number of value heads per key head."""
        return self.value_heads // self.key_heads

    @property
    def rows(self) -> tuple[int, int, int, int, int, int]:
        """The rows of the input projection per key head: query, key, values, output gate, beta and time step."""
        values = self.group * self.value
        return self.key, self.key, values, values, self.group, self.group

    @property
    def sharded(self) -> dict[str, int]:
        return {"linear_num_key_heads": self.key_heads}

    @property
    def width(self) -> int:
        return self.key_heads * sum(self.rows)

    @property
    def channels(self) -> int:
        return self.key_heads * sum(self.rows[:3])

    @property
    def num_keys(self) -> int:
        return self.key_heads

    def state_shape(self, tp: int) -> tuple[int, int, int]:
        return self.value_heads // tp, self.value, self.key


@dataclass(frozen=True)
class Mamba2Config(RecurrentConfig):
    """The Mamba-2 layers of a hybrid model.

    Attributes:
        groups: The heads of a group share their B and C, and are normalized together.
        state_size: The dimension of B and C.
    """

    name: ClassVar[str] = "Mamba-2"
    implementation: ClassVar[str] = "mamba2"
    write_interval: ClassVar[int] = 8

    layers: frozenset[int]
    heads: int
    head_dim: int
    groups: int
    state_size: int
    window: int
    conv_bias: bool

    @property
    def rows(self) -> tuple[int, int, int, int, int]:
        """The rows of the input projection per group: output gate, x, B, C and time step."""
        heads = self.heads // self.groups
        return heads * self.head_dim, heads * self.head_dim, self.state_size, self.state_size, heads

    @property
    def sharded(self) -> dict[str, int]:
        return {"n_groups": self.groups}

    @property
    def width(self) -> int:
        return self.groups * sum(self.rows)

    @property
    def channels(self) -> int:
        return self.groups * sum(self.rows[1:4])

    @property
    def num_keys(self) -> int:
        return self.groups

    def state_shape(self, tp: int) -> tuple[int, int, int]:
        return self.heads // tp, self.head_dim, self.state_size
