"""Checks at an engine's start that the kernels of its recurrent layers decode what they prefill.

Decoding has its own kernel, which rebuilds each state from a ring. A fault there would be silent, because the server would
report the logprobs with which it has sampled.
"""

from __future__ import annotations

import os
from types import SimpleNamespace

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.device import device, on_gpu
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.engine.forward import Forward
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, RecurrentConfig

CHECK_VARIABLE = "MEGATRON_ROLLOUT_RECURRENT_CHECK"
#: Without --true-on-policy, the largest relative error of a token's output or of a state. Rounding stays below 0.01.
_TOLERANCE = 0.1
#: The requests and the decode steps. On a GPU, the kernels' programs then loop, and every ring wraps around.
_ON_GPU, _INTERPRETED = (8, 24), (1, 6)
_PROMPT = 5


class _Layer:
    """A recurrent layer between its projections, with a TP rank's heads, random weights and a cache of its own.

    Its sizes are those of the engine's layers, so that it runs the same compiled kernels. Request i has the state slot i
    and the snapshot slot `requests` + i.
    """

    def __init__(self, sizes: RecurrentConfig, config: EngineConfig, tp: int, requests: int) -> None:
        self._sizes, self._requests, self._precise = sizes, requests, config.true_on_policy
        self._dtype, self._generator = getattr(torch, config.dtype), torch.Generator().manual_seed(0)
        (heads, value, key), channels = sizes.state_shape(tp), sizes.channels // tp
        per_head = self._dtype if isinstance(sizes, GatedDeltaNetConfig) else torch.float32
        self._weights = SimpleNamespace(
            delta=sizes,
            mamba=sizes,
            config=SimpleNamespace(layernorm_epsilon=1e-6),
            conv=self.random(channels, 1, sizes.window) / 2,
            conv_bias=self.random(channels) if getattr(sizes, "conv_bias", False) else None,
            A_log=self.random(heads).to(per_head) / 2 - 3,  # The states fade slowly, so a lost update shows for long.
            dt_bias=self.random(heads).to(per_head),
            D=self.random(heads).to(per_head) / 8,
            norm=torch.ones(heads * value, dtype=self._dtype, device=device()),
        )
        shapes = StateRing.shapes(sizes, RingSize.for_drafts(sizes, requests, config.draft_tokens), tp, self._dtype)
        self._ring = StateRing(*(torch.zeros(shape, dtype=dtype, device=device()) for shape, dtype in shapes))
        self._history = torch.zeros(2 * requests, sizes.window - 1, channels, dtype=self._dtype, device=device())
        self.states = torch.zeros(2 * requests, heads, value, key, device=device())

    def random(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._generator, device="cpu").to(device(), self._dtype)

    def prefill(self, x: Tensor, snapshot_after: np.ndarray) -> Tensor:
        """Run `x` [requests, tokens, width] from empty states, and save each request's snapshot after so many tokens."""
        zeros = np.zeros(self._requests, int)
        return self._step(x, zeros - 1, snapshot_after, (zeros,) * 4, decodes=False)

    def decode(self, x: Tensor, stored: np.ndarray, positions: np.ndarray) -> Tensor:
        """Run `x` [requests, tokens, width] at `positions`. `stored` is the result of `StateWrites.plan`."""
        zeros = np.zeros(self._requests, int)
        return self._step(x, np.arange(self._requests), zeros, (*stored.T, zeros, positions), decodes=True)

    def _step(
        self, x: Tensor, sources: np.ndarray, after: np.ndarray, ring_rows: tuple[np.ndarray, ...], *, decodes: bool
    ) -> Tensor:
        from megatron_rollout.kernels.gated_delta import gated_delta
        from megatron_rollout.kernels.mamba2 import mamba2

        requests, tokens, _ = x.shape
        rows, counts = np.arange(requests), np.full(requests, tokens)
        arrays = {
            "state_requests": np.column_stack((rows * tokens, counts, sources, rows, rows + requests, after)),
            "ring_rows": np.column_stack((rows, *ring_rows)),
            "request_count": np.array([requests]),
            "decode_count": np.array([requests * decodes]),
            "token_rows": rows.repeat(tokens),
        }
        plan = {name: torch.from_numpy(array).to(device(), torch.int32).flatten() for name, array in arrays.items()}
        arguments = self._weights, x.flatten(0, 1).contiguous(), self._history, self.states, plan, requests
        if isinstance(self._sizes, GatedDeltaNetConfig):
            out = gated_delta(*arguments, prefills=not decodes, ring=self._ring, precise=self._precise)
        else:
            out = mamba2(*arguments, prefills=not decodes, ring=self._ring)
        return out.unflatten(0, (requests, tokens))


@torch.inference_mode()
def decoding_error(sizes: RecurrentConfig, config: EngineConfig, tp: int) -> float:
    """Return the largest relative difference of a token's output or of a state between decoding and one prefill.

    With the speculative decoding of `config`, the requests accept different numbers of their draft tokens.
    """
    requests, steps = _ON_GPU if on_gpu() else _INTERPRETED
    layer, rows, width = _Layer(sizes, config, tp, requests), np.arange(requests), config.draft_tokens + 1
    text = layer.random(requests, _PROMPT + steps * width, sizes.width // tp)
    writes, positions = StateWrites(requests, sizes.write_interval), np.full(requests, _PROMPT)
    writes.plan(rows, 0 * positions, positions, decoding=0)
    layer.prefill(text[:, :_PROMPT], 0 * positions)
    decoded: list[list[Tensor]] = [[] for _ in rows]
    for step in range(steps):
        accepted = 1 + (rows + step) % width
        x = text[:, step : step + width].neg()  # These stay where draft tokens are rejected.
        for row, (position, count) in enumerate(zip(positions, accepted, strict=True)):
            x[row, :count] = text[row, position : position + count]
        stored = writes.plan(rows, positions, np.full(requests, width), decoding=requests)
        for outputs, out, count in zip(decoded, layer.decode(x, stored, positions), accepted, strict=True):
            outputs.append(out[:count])
        positions = positions + accepted
    states = layer.states[:requests].flatten(1).clone()
    prefilled = layer.prefill(text[:, : positions.max()], snapshot_after=stored[:, 1])
    pairs = [(torch.cat(decoded[row]), prefilled[row, _PROMPT : positions[row]]) for row in range(requests)]
    pairs.append((states, layer.states[requests:].flatten(1)))
    errors = [(ours.float() - wanted.float()).norm(dim=1) / wanted.float().norm(dim=1) for ours, wanted in pairs]
    return float(torch.cat(errors).max())


def require_sound_recurrence(forward: Forward, tp: int) -> None:
    """Raise RuntimeError if `forward` runs recurrent layers with kernels whose decoding differs from their prefill.

    With --true-on-policy the bits must be equal, and the check cannot be turned off.
    """
    a, exact = forward.architecture, forward.config.true_on_policy
    if a.recurrent is None or not any(map(a.is_recurrent, forward.attention_layers)):
        return
    if not exact and (not on_gpu() or forward.name == "torch" or os.environ.get(CHECK_VARIABLE) == "0"):
        return
    if (error := decoding_error(a.recurrent, forward.config, tp)) <= (0 if exact else _TOLERANCE):
        return
    problem = (
        f"decoding differs from a prefill in the {a.recurrent.name} kernels on this GPU, by {error:.1e} of the result"
    )
    if exact:
        raise RuntimeError(f"--true-on-policy: {problem}; remove the option, and please report this")
    raise RuntimeError(
        f"{problem}, so samples would be wrong; use --rollout-attention-backend torch, and please report this. "
        f"{CHECK_VARIABLE}=0 in the environment of every rank skips this check"
    )
