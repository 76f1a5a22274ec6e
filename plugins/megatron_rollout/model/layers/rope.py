"""Rotary position embedding (RoPE) for packed sequences and for the interleaved layout."""

from __future__ import annotations

import functools
from typing import Any

import torch
from megatron.core.models.common.embeddings import rope_utils

from megatron_rollout.patches import patch
from megatron_rollout.runtime.device import on_gpu


def deinterleave(x: torch.Tensor) -> torch.Tensor:
    """Convert the interleaved RoPE layout (x0, y0, x1, y1, ...) to the half-split layout (x0, x1, ..., y0, y1, ...)."""
    return x.unflatten(-1, (-1, 2)).transpose(-1, -2).flatten(-2)


def rotate_packs_at_once() -> None:
    """Replace megatron-core's RoPE for packed sequences with a fused, bitwise equal version in this process."""
    patch(
        rope_utils,
        "_apply_rotary_pos_emb_thd",
        _rotate_pack,
        reason="Rotate packed sequences with one kernel instead of about 35.",
        params=("t", "cu_seqlens", "freqs", "cp_group"),
    )


def _rotate_pack(
    t: torch.Tensor, cu_seqlens: torch.Tensor, freqs: torch.Tensor, *, cp_group: Any, **_: Any
) -> torch.Tensor:
    """Apply RoPE to this context-parallel rank's part of a pack.

    Args:
        t: [T / CP, heads, d].
        cu_seqlens: The cumulative lengths of the whole pack.
        freqs: [longest, 1, 1, r]. Only the first r dimensions of a head are rotated.
    """
    positions = _positions(cu_seqlens, t.shape[0], cp_group.size(), cp_group.rank())
    size = freqs.shape[-1]
    if size == t.shape[-1]:
        return _Rotation.apply(t, freqs, positions)
    return torch.cat((_Rotation.apply(t[..., :size], freqs, positions), t[..., size:]), -1)


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, t: torch.Tensor, freqs: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        ctx.freqs, ctx.positions = freqs, positions
        return _rotated(t, freqs, positions, 1)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return _rotated(grads[0], ctx.freqs, ctx.positions, -1), None, None


def _rotated(t: torch.Tensor, freqs: torch.Tensor, positions: torch.Tensor, sign: int) -> torch.Tensor:
    if on_gpu():
        out = t.clone(memory_format=torch.contiguous_format)
        _table(freqs, t.dtype, sign).rotate_(out, positions)
        return out
    cos, sin = _cos_sin(freqs, positions, t.dtype)
    first, second = t.chunk(2, -1)
    if sign > 0:
        return torch.cat((first * cos - second * sin, second * cos + first * sin), -1)
    return torch.cat((first * cos + second * sin, second * cos - first * sin), -1)


# These results are the same in every layer. The caches compare tensors by identity.


@functools.lru_cache(maxsize=8)
def _table(freqs: torch.Tensor, dtype: torch.dtype, sign: int) -> Any:
    from megatron_rollout.kernels.rope import RotaryTable

    return RotaryTable(sign * freqs, dtype)


@functools.lru_cache(maxsize=8)
def _cos_sin(freqs: torch.Tensor, positions: torch.Tensor, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the RoPE cosines and sines at `positions`, each [T / CP, 1, d / 2]."""
    angles = freqs[positions, 0, :, : freqs.shape[-1] // 2]
    return angles.cos().to(dtype), angles.sin().to(dtype)


@functools.lru_cache(maxsize=8)
def _positions(cu_seqlens: torch.Tensor, tokens: int, cp: int, rank: int) -> torch.Tensor:
    """Return the position in its sequence of each token that a CP rank holds under the zigzag split."""
    lengths = cu_seqlens.diff() // cp
    starts = cu_seqlens[:-1] // cp
    position = torch.arange(tokens, device=cu_seqlens.device) - starts.repeat_interleave(lengths, output_size=tokens)
    if cp == 1:
        return position
    chunk = (lengths // 2).repeat_interleave(lengths, output_size=tokens)
    return position + chunk * torch.where(position < chunk, rank, 2 * cp - 2 - rank)
