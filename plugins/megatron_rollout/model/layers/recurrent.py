"""The interface of a recurrent layer's module. Gated DeltaNet and Mamba-2 implement it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

import torch
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear, set_tensor_model_parallel_attributes
from megatron.core.transformer.module import MegatronModule
from torch import Tensor

from megatron_rollout.model.layers.attention import padded_lengths
from megatron_rollout.runtime.device import device

#: What a sequence carries along: the convolution's last inputs [window - 1, channels], and the float32 states [heads,
#: key dimensions, outputs per head].
Carried = tuple[Tensor, Tensor]


class StateUpdate(NamedTuple):
    """What one token per request does to the states: S becomes decay S + key ⊗ value.

    Attributes:
        key: [requests, keys, key dimensions], in the activations' type. Consecutive heads share a key.
        value: [requests, heads, outputs per head], in float32.
        decay: [requests, heads], in float32.
    """

    key: Tensor
    value: Tensor
    decay: Tensor


class RecurrentLayer(MegatronModule, ABC):
    """A recurrence between two projections, in plain torch. `RecurrentConfig` has its sizes.

    `step`, `decode` and `extend` take the output of `in_proj`, [tokens, width], and return the input of `out_proj`.
    """

    in_proj: ColumnParallelLinear
    out_proj: RowParallelLinear

    def forward(
        self, hidden_states: Tensor, *, packed_seq_params: Any = None, **_: Any
    ) -> tuple[Tensor, Tensor | None]:
        """Map [S, B, H] to ([S, B, H], None), as megatron-core's attention does."""
        projected = self.in_proj(hidden_states)[0]
        s, b = projected.shape[:2]
        tokens = projected.transpose(0, 1).flatten(0, 1)  # Concatenate the sequences.
        packed = packed_seq_params is not None and packed_seq_params.qkv_format == "thd"
        out = self._sequences(tokens, padded_lengths(packed_seq_params) if packed else [s] * b)
        return self.out_proj(out.view(b, s, -1).transpose(0, 1).contiguous())

    def _sequences(self, tokens: Tensor, lens: list[int]) -> Tensor:
        """Run packed sequences, each from an empty state. A subclass may run all of them at once."""
        return torch.cat([self.extend(sequence, None)[0] for sequence in tokens.split(lens)])

    @abstractmethod
    def step(self, tokens: Tensor, carried: Carried) -> tuple[Tensor, Carried, StateUpdate]:
        """Decode one token per request. Return the output, the convolution inputs and states after it, and its update.

        Both tensors of `carried` have a row per request, and stay unchanged.
        """

    def decode(self, tokens: Tensor, slots: Tensor, inputs: Tensor, states: Tensor) -> Tensor:
        """Decode one token per request, updating `inputs` and `states` at `slots` in place. Slot -1 marks padding."""
        # Padding rows repeat the first request, so their writes are harmless duplicates.
        rows = torch.arange(len(slots), device=slots.device).where(slots >= 0, 0)
        slots = slots[rows]
        out, (inputs[slots], state), _ = self.step(tokens[rows], (inputs[slots], states[slots]))
        states.mT[slots] = state.mT  # The cache holds the transpose, and a contiguous target is never copied whole.
        return out

    @abstractmethod
    def extend(self, tokens: Tensor, carried: Carried | None) -> tuple[Tensor, Carried]:
        """Prefill the next tokens of one sequence, and return the output and the convolution inputs and states after them.

        `carried` is None at the start of the sequence.
        """


def sharded_parameter(*shape: int, dtype: torch.dtype) -> torch.nn.Parameter:
    """Return this TP rank's uninitialized part of a parameter that is sharded along its first dimension."""
    parameter = torch.nn.Parameter(torch.empty(shape, dtype=dtype, device=device()))
    set_tensor_model_parallel_attributes(parameter, is_parallel=True, dim=0, stride=1)
    return parameter
