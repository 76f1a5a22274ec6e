"""Gated DeltaNet (Yang et al. 2024, arXiv:2412.06464), the linear attention of Qwen3-Next and Qwen3.5.

Each head keeps a recurrent state matrix instead of a KV cache. megatron-core's layer needs flash-linear-attention and a
GPU, whereas this one needs only torch. Parameters and activations are grouped by key head, so tensor parallelism shards
whole heads.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear, copy_to_tensor_model_parallel_region
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from megatron_rollout.model.layers.recurrent import Carried, RecurrentLayer, StateUpdate, sharded_parameter
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig
from megatron_rollout.runtime.device import device

#: The chunk length of the chunkwise-parallel delta rule.
_CHUNK = 64


class GatedDelta(RecurrentLayer):
    """A Gated DeltaNet layer."""

    def __init__(self, *, delta: GatedDeltaNetConfig, config: Any, pg_collection: Any, **_: Any) -> None:
        super().__init__(config=config)
        self.delta, self.tp = delta, pg_collection.tp
        heads, values = delta.key_heads // self.tp.size(), delta.value_heads // self.tp.size()
        linear = dict(config=config, init_method=config.init_method, bias=False, tp_group=self.tp)
        self.in_proj = ColumnParallelLinear(config.hidden_size, delta.width, **linear)
        self.conv = sharded_parameter(heads * sum(delta.rows[:3]), 1, delta.window, dtype=config.params_dtype)
        self.A_log = sharded_parameter(values, dtype=config.params_dtype)
        self.dt_bias = sharded_parameter(values, dtype=config.params_dtype)
        self.norm = torch.nn.Parameter(torch.empty(delta.value, dtype=config.params_dtype, device=device()))
        self.out_proj = RowParallelLinear(
            delta.value_heads * delta.value, config.hidden_size, input_is_parallel=True, skip_bias_add=True, **linear
        )

    # -- generation ---------------------------------------------------------------------------------------------

    def step(self, tokens: Tensor, carried: Carried) -> tuple[Tensor, Carried, StateUpdate]:
        mixed, rest = self._split(tokens)
        history, state = carried
        recent = torch.cat([history, mixed[:, None]], 1)
        mixed = F.silu((recent * self.conv[:, 0].t()).sum(1))
        query, key, value, log_decay, beta = self._heads(mixed, rest)
        decay = log_decay.exp()
        state = state * decay[..., None, None]
        change = (value - (state * key[..., None]).sum(-2)) * beta[..., None]
        state = state + key[..., None] * change[..., None, :]
        # The key is exact in the activations' type only before its normalization, so the value takes that factor.
        _, raw_key, _ = self._split_convolved(mixed)
        update = StateUpdate(raw_key, change * _inverse_norm(raw_key).repeat_interleave(self.delta.group, 1), decay)
        return self._output((state * query[..., None]).sum(-2), rest), (recent[:, 1:], state), update

    def extend(self, tokens: Tensor, carried: Carried | None) -> tuple[Tensor, Carried]:
        mixed, rest = self._split(tokens)
        history, state = carried or (mixed.new_zeros(self.delta.window - 1, mixed.shape[1]), None)
        inputs = torch.cat([history, mixed])
        convolved = sum(inputs[i : i + len(mixed)] * tap for i, tap in enumerate(self.conv[:, 0].t()))
        out, states = delta_rule(*self._heads(F.silu(convolved), rest), [len(tokens)], state)
        return self._output(out, rest), (inputs[len(mixed) :], states[0])

    # -- whole sequences ----------------------------------------------------------------------------------------

    def _sequences(self, tokens: Tensor, lens: list[int]) -> Tensor:
        mixed, rest = self._split(tokens)
        back = self.delta.window - 1
        position = _places(tuple(lens), tokens.device)
        before = F.pad(mixed, (0, 0, back, 0))
        weight = self.conv[:, 0].t()
        convolved = mixed * weight[back]
        for distance in range(1, back + 1):
            shifted = before[back - distance : back - distance + len(mixed)]
            convolved = convolved + shifted * (position >= distance)[:, None] * weight[back - distance]
        # The chunks take several GB per layer, so backward recomputes them. Saving the unused RNG state would sync the
        # GPU.
        heads = self._heads(F.silu(convolved), rest)
        out, _ = checkpoint(delta_rule, *heads, lens, use_reentrant=False, preserve_rng_state=False)
        return self._output(out, rest)

    def _split(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Split the projection into the convolution input [T, channels] and the gates [T, key heads, ...]."""
        rows = self.delta.rows
        mixed, rest = tokens.unflatten(-1, (-1, sum(rows))).split([sum(rows[:3]), sum(rows[3:])], -1)
        return mixed.flatten(1), rest

    def _split_convolved(self, mixed: Tensor) -> tuple[Tensor, ...]:
        """Split the convolution's output [T, channels] into queries, keys and values, each [T, key heads, ...]."""
        rows = self.delta.rows[:3]
        return mixed.unflatten(-1, (-1, sum(rows))).split(rows, -1)

    def _heads(self, mixed: Tensor, rest: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
        """Return float32 query, key and value [T, value heads, dim], and log decay and beta [T, value heads]."""
        delta, rows = self.delta, self.delta.rows
        query, key, value = self._split_convolved(mixed)
        query, key = ((x.float() * _inverse_norm(x)).repeat_interleave(delta.group, 1) for x in (query, key))
        _, beta, step = rest.split(rows[3:], -1)
        decay = -self.A_log.float().exp() * F.softplus(step.flatten(1).float() + self.dt_bias.float())
        value = value.unflatten(-1, (-1, delta.value)).flatten(1, 2).float()
        return query * delta.key**-0.5, key, value, decay, beta.flatten(1).float().sigmoid()

    def _output(self, out: Tensor, rest: Tensor) -> Tensor:
        """Normalize and gate [T, value heads, value], and flatten the heads."""
        gate = rest[..., : self.delta.rows[3]].unflatten(-1, (-1, self.delta.value)).flatten(1, 2)
        # Each TP rank computes the gradient of only its own heads.
        weight = copy_to_tensor_model_parallel_region(self.norm, group=self.tp)
        normed = F.rms_norm(out, (self.delta.value,), weight.float(), self.config.layernorm_epsilon)
        return (normed * F.silu(gate.float())).to(rest.dtype).flatten(1)


def _inverse_norm(x: Tensor) -> Tensor:
    """Return the float32 factor that gives the last dimension of `x` a length of 1."""
    return (x.float().square().sum(-1, keepdim=True) + 1e-6).rsqrt()


def delta_rule(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    decay: Tensor,
    beta: Tensor,
    lens: list[int],
    initial: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Apply the gated delta rule, S_t = e^decay_t S_{t-1} + k_t ⊗ beta_t (v_t - k_t · e^decay_t S_{t-1}).

    The updates within a chunk are solved as one triangular system, and only the chunks run sequentially.

    Args:
        query, key, value: [T, heads, dim], for packed sequences.
        decay, beta: [T, heads]. `decay` is a logarithm.
        lens: The lengths of the n sequences.
        initial: The initial state. The default is zero.

    Returns:
        The output [T, heads, value] and the final states [n, heads, key, value].
    """
    rows, index, widths, order = _chunks(tuple(lens), query.device)

    def chunked(x: Tensor) -> Tensor:
        """Reshape [T, heads, …] to [chunks, heads, tokens, …]. Zero padding leaves the state unchanged."""
        return F.pad(x, (0, 0) * (x.ndim - 1) + (0, 1))[rows].transpose(1, 2)

    query, key, value, decay, beta = map(chunked, (query, key, value, decay, beta))
    # Each span is summed by itself, because the difference of two large cumulative sums would lose its digits.
    between = decay[..., None].expand(*decay.shape, _CHUNK).tril(-1).cumsum(-2).exp().tril()
    beta, faded = beta[..., None], decay.cumsum(-1).exp()[..., None]
    written = torch.linalg.solve_triangular(
        key * beta @ key.mT * between,
        torch.cat([value * beta, key * beta * faded], -1),
        upper=False,
        unitriangular=True,
    )
    solved, known = written.split([value.shape[-1], key.shape[-1]], -1)
    read = query * faded
    within = query @ key.mT * between
    keys = key.mT * between[..., -1:, :]
    kept = faded[..., -1:, :]
    steps = zip(*(x.split(widths) for x in (solved, known, read, within, keys, kept)), strict=True)
    state = query.new_zeros(widths[0], *key.shape[1:2], key.shape[-1], value.shape[-1])
    if initial is not None:
        state = state + initial
    outputs, ended = [], []
    for solved, known, read, within, keys, kept in steps:
        ended.append(state[len(solved) :])
        state = state[: len(solved)]
        change = solved - known @ state
        outputs.append(read @ state + within @ change)
        state = state * kept + keys @ change
    ended.append(state)
    return torch.cat(outputs).transpose(1, 2).flatten(0, 1)[index], torch.cat(ended[::-1])[order]


# These indices are the same in every layer, so they are cached.


@functools.lru_cache(maxsize=8)
@torch.inference_mode(False)
def _places(lens: tuple[int, ...], where: torch.device) -> Tensor:
    """Return each token's position in its sequence, [T]."""
    return torch.cat([torch.arange(n) for n in lens]).to(where)


@functools.lru_cache(maxsize=8)
@torch.inference_mode(False)
def _chunks(lens: tuple[int, ...], where: torch.device) -> tuple[Tensor, Tensor, list[int], Tensor]:
    """Order chunks by their number within the sequence, and then by decreasing sequence length.

    Returns:
        rows: [chunks, 64], the token indices, padded with T.
        index: [T], each token's index in the flattened `rows`.
        widths: The number of sequences that have a first chunk, a second chunk, and so on.
        order: [n], each sequence's index in the sorted order.
    """
    total = sum(lens)
    chunks = [F.pad(x, (0, -len(x) % _CHUNK), value=total).view(-1, _CHUNK) for x in torch.arange(total).split(lens)]
    longest_first = sorted(range(len(lens)), key=lambda i: -len(chunks[i]))
    widths = [sum(n > number * _CHUNK for n in lens) for number in range(max(map(len, chunks)))]
    rows = torch.stack([chunks[i][number] for number, width in enumerate(widths) for i in longest_first[:width]])
    index = rows.flatten().argsort(stable=True)[:total]
    order = torch.tensor(longest_first).argsort()
    return rows.to(where), index.to(where), widths, order.to(where)
