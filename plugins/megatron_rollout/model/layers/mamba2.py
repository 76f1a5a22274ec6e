"""Mamba-2 (Dao and Gu 2024, arXiv:2405.21060), the recurrent layer of Nemotron-H and Nemotron 3.

Each head has a state S_t = e^(A dt_t) S_{t-1} + dt_t B_t ⊗ x_t, and the output C_t · S_t + D x_t. The time step dt is a
softplus and is not clamped, as in SGLang. megatron-core's layer needs mamba_ssm and a GPU, whereas this one needs only
torch. Parameters and activations are arranged by group, so tensor parallelism shards whole groups.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear
from torch import Tensor

from megatron_rollout.model.layers.recurrent import Carried, RecurrentLayer, StateUpdate, sharded_parameter
from megatron_rollout.model.recurrent_config import Mamba2Config

#: The tokens that `scan` computes at once.
_CHUNK = 64


class Mamba2(RecurrentLayer):
    """A Mamba-2 layer."""

    def __init__(self, *, mamba: Mamba2Config, config: Any, pg_collection: Any, **_: Any) -> None:
        super().__init__(config=config)
        self.mamba = mamba
        tp, dtype = pg_collection.tp, config.params_dtype
        heads, channels = mamba.heads // tp.size(), mamba.channels // tp.size()
        linear = dict(config=config, init_method=config.init_method, bias=False, tp_group=tp)
        self.in_proj = ColumnParallelLinear(config.hidden_size, mamba.width, **linear)
        self.conv = sharded_parameter(channels, 1, mamba.window, dtype=dtype)
        self.conv_bias = sharded_parameter(channels, dtype=dtype) if mamba.conv_bias else None
        # Checkpoints may hold these in float32, and a rounding error in the decay would grow with every token.
        self.A_log, self.D, self.dt_bias = (sharded_parameter(heads, dtype=torch.float32) for _ in range(3))
        self.norm = sharded_parameter(heads * mamba.head_dim, dtype=dtype)
        self.out_proj = RowParallelLinear(
            mamba.heads * mamba.head_dim, config.hidden_size, input_is_parallel=True, skip_bias_add=True, **linear
        )

    def step(self, tokens: Tensor, carried: Carried) -> tuple[Tensor, Carried, StateUpdate]:
        gate, mixed, step = self._split(tokens)
        history, state = carried
        recent = torch.cat([history, mixed[:, None]], 1)
        x, b, c, dt = self._heads((recent.float() * self.conv[:, 0].t()).sum(1), step)
        b_by_group = b[:, :: self.mamba.rows[4]].to(tokens.dtype)  # `_heads` has rounded B to this type.
        update = StateUpdate(b_by_group, x * dt[..., None], (-self.A_log.exp() * dt).exp())
        state = state * update.decay[..., None, None] + b[..., None] * update.value[..., None, :]
        return self._output((state * c[..., None]).sum(-2), x, gate), (recent[:, 1:], state), update

    def extend(self, tokens: Tensor, carried: Carried | None) -> tuple[Tensor, Carried]:
        gate, mixed, step = self._split(tokens)
        history, state = carried or (mixed.new_zeros(self.mamba.window - 1, mixed.shape[1]), None)
        inputs = torch.cat([history, mixed])
        convolved = sum(inputs[i : i + len(mixed)] * tap for i, tap in enumerate(self.conv[:, 0].t().float()))
        x, b, c, dt = self._heads(convolved, step)
        out, state = scan(x * dt[..., None], b, c, -self.A_log.exp() * dt, state)
        return self._output(out, x, gate), (inputs[len(mixed) :], state)

    def _split(self, tokens: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Split the projection into the gate [T, groups, ...], the convolution's input [T, channels] and [T, heads]."""
        rows = self.mamba.rows
        gate, mixed, step = tokens.unflatten(-1, (-1, sum(rows))).split([rows[0], sum(rows[1:4]), rows[4]], -1)
        return gate, mixed.flatten(1), step.flatten(1)

    def _heads(self, convolved: Tensor, step: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return x, B and C [T, heads, dim] and the time step [T, heads], in float32."""
        rows = self.mamba.rows
        if self.conv_bias is not None:
            convolved = convolved + self.conv_bias
        mixed = F.silu(convolved).to(step.dtype).float()
        x, b, c = mixed.unflatten(-1, (-1, sum(rows[1:4]))).split(rows[1:4], -1)
        x = x.reshape(len(x), -1, self.mamba.head_dim)
        return x, b.repeat_interleave(rows[4], 1), c.repeat_interleave(rows[4], 1), F.softplus(step + self.dt_bias)

    def _output(self, out: Tensor, x: Tensor, gate: Tensor) -> Tensor:
        """Add the skip connection to [T, heads, dim], gate it, and normalize each group."""
        gated = (out + x * self.D[:, None]).reshape(gate.shape) * F.silu(gate.float())
        normed = F.rms_norm(gated, gated.shape[-1:], None, self.config.layernorm_epsilon)
        return (normed.flatten(1) * self.norm).to(gate.dtype)


def scan(x: Tensor, b: Tensor, c: Tensor, decay: Tensor, state: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Compute S_t = e^decay_t S_{t-1} + b_t ⊗ x_t and c_t · S_t for one sequence, chunk by chunk.

    Args:
        x, b, c: [T, heads, dim].
        decay: [T, heads], a logarithm.
        state: The initial state [heads, dim of b, dim of x]. The default is zero.

    Returns:
        The outputs, in the shape of `x`, and the final state.
    """
    if state is None:
        state = x.new_zeros(*b.shape[1:], x.shape[2])
    outputs = []
    for values, keys, queries, logs in zip(
        *(t.transpose(0, 1).split(_CHUNK, 1) for t in (x, b, c, decay)), strict=True
    ):
        # Each span is summed by itself, because the difference of two large cumulative sums would lose its digits.
        between = logs[..., None].expand(*logs.shape, logs.shape[1]).tril(-1).cumsum(-2).exp().tril()
        faded = logs.cumsum(-1).exp()[..., None]
        outputs.append((queries @ keys.mT * between) @ values + queries @ state * faded)
        state = state * faded[:, -1:] + (keys.mT * between[:, -1:]) @ values
    return torch.cat(outputs, 1).transpose(0, 1), state
