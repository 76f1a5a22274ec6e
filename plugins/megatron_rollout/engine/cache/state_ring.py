"""The rings that hold a recurrent layer's most recent tokens. `state_writes.py` explains their purpose."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from megatron_rollout.engine.cache.state_writes import RingSize
from megatron_rollout.model.layers.recurrent import StateUpdate
from megatron_rollout.model.recurrent_config import RecurrentConfig


def _entries(field: Tensor, slots: Tensor, positions: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the index of [*positions, heads, ...] in a field of the updates.

    It lists the heads, because with deterministic algorithms a write through an index with a gap copies the whole field.
    """
    _, heads, tokens, *_ = field.shape
    return slots[..., None], torch.arange(heads, device=field.device), positions[..., None] % tokens


class StateRing(NamedTuple):
    """One layer's rings, one per request slot. The token at position p has the index p modulo a tensor's `tokens`.

    Attributes:
        inputs: [rings, tokens, channels], the convolution's inputs.
        keys, values, decays: [rings, heads, tokens, ...], the fields of each token's `StateUpdate`. A kernel's program
            works on one head, so a head's tokens are adjacent.
    """

    inputs: Tensor
    keys: Tensor
    values: Tensor
    decays: Tensor

    @staticmethod
    def shapes(
        recurrent: RecurrentConfig, size: RingSize, tp: int, dtype: torch.dtype
    ) -> list[tuple[tuple[int, ...], torch.dtype]]:
        """Return the shape and type of each field on one TP rank."""
        heads, value, key = recurrent.state_shape(tp)
        return [
            ((size.rings, size.inputs, recurrent.channels // tp), dtype),
            ((size.rings, recurrent.num_keys // tp, size.updates, key), dtype),
            ((size.rings, heads, size.updates, value), torch.float32),
            ((size.rings, heads, size.updates), torch.float32),
        ]

    def read_inputs(self, slots: Tensor, ends: Tensor, count: int) -> Tensor:
        """Return [requests, count, channels], each request's convolution inputs before the position in `ends`."""
        return self.inputs[self._before(slots, ends, count)]

    def write_inputs(self, slots: Tensor, ends: Tensor, inputs: Tensor) -> None:
        """Store `inputs` [requests, count, channels] as those before the positions in `ends`."""
        self.inputs[self._before(slots, ends, inputs.shape[1])] = inputs

    def _before(self, slots: Tensor, ends: Tensor, count: int) -> tuple[Tensor, Tensor]:
        positions = ends[:, None] + torch.arange(-count, 0, device=ends.device)
        return slots[:, None], positions % self.inputs.shape[1]

    def append(self, slots: Tensor, positions: Tensor, update: StateUpdate) -> None:
        """Store the update of one token per request."""
        for field, entries in zip((self.keys, self.values, self.decays), update, strict=True):
            field[_entries(field, slots, positions)] = entries

    def replay(self, states: Tensor, slots: Tensor, begins: Tensor, ends: Tensor) -> Tensor:
        """Return `states` [requests, heads, key, value] after the updates at the positions from `begins` to `ends`."""
        newest_first = ends[:, None] - 1 - torch.arange(int((ends - begins).max()), device=ends.device)
        keys, values, decays = (
            field[_entries(field, slots[:, None], newest_first)] for field in (self.keys, self.values, self.decays)
        )
        wanted = newest_first >= begins[:, None]
        decays = decays.where(wanted[..., None], 1)
        # An update has faded by the decays of all later tokens, and the state by those of all tokens.
        faded = torch.cat((decays.new_ones(len(slots), 1, decays.shape[2]), decays), 1).cumprod(1)[..., None]
        values = (values * faded[:, :-1]).where(wanted[..., None, None], 0)
        keys = keys.float().repeat_interleave(values.shape[2] // self.keys.shape[1], 2)
        return states * faded[:, -1, ..., None] + keys.permute(0, 2, 3, 1) @ values.transpose(1, 2)
