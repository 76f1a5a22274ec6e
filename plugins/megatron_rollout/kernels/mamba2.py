"""Mamba-2 in a generation step: the recurrence for decoding, its chunked form for prefills, and the gated RMSNorm.

With a_t = A dt_t, a head's state is S_t = e^a_t S_{t-1} + dt_t x_t ⊗ B_t, and its output is S_t C_t + D x_t. In a chunk that
starts from S, with the cumulative sums l_t of a, this equals

    y_t = e^l_t S C_t + sum over s <= t of e^(l_t - l_s) dt_s (C_t · B_s) x_s + D x_t,

which takes only matrix products (Dao and Gu 2024, arXiv:2405.21060, section 6). The rows of a state are independent. So a
program keeps some rows of one head in registers while it goes through a prefill's chunks, and no state per chunk is stored.

The kernels read the step from device memory, so CUDA graphs can hold them. `recurrent_plan` describes REQUESTS, of
which the first DECODING are not prefills. PROJECTED has, for each token and group, the gate, x, B, C and the time steps.
CONV has x, B and C after the convolution. There are GROUPS groups of HEADS heads, each with a state of P rows by N.
A decoding request has a ring of LENGTH updates (see `state_ring.py`).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.convolution import convolve
from megatron_rollout.kernels.state_ring import append, catch_up, request_row, ring_arguments, ring_row

#: The tokens in a chunk, and the most bytes of its B. A larger chunk would exceed the shared memory of Ada GPUs.
_CHUNK, _CHUNK_BYTES = 64, 16384
#: For decoding: the rows of a state per program, and the most requests that run side by side. A program has one warp,
#: which needs no shared memory to spread each replayed B over its rows.
_DECODE = 8, 64
#: For prefills: the rows of a state per program, and the most requests that run side by side.
_PREFILL_ROWS, _PREFILLS = 32, 16
#: The narrowest operand of a matrix product.
_LEAST_TILE = 16


@triton.jit
def _softplus(x):
    small = tl.exp(-tl.abs(x))  # Adding 1 to a tiny value would lose its digits.
    series = small * (1 - small * (0.5 - small * (1 / 3 - small / 4)))
    return tl.maximum(x, 0.0) + tl.where(small < 0.03, series, tl.log(1 + small))


@triton.jit
def _decode(
    PROJECTED, CONV, A_LOG, D, DT_BIAS, STATES, OUT, REQUESTS, DECODING, KEYS, VALUES, DECAYS, RING_ROWS,
    GROUPS: tl.constexpr, HEADS: tl.constexpr, P: tl.constexpr, N: tl.constexpr, N_PAD: tl.constexpr, ROWS: tl.constexpr,
    LENGTH: tl.constexpr,
):  # fmt: skip
    MIXED: tl.constexpr = HEADS * P + 2 * N
    WIDTH: tl.constexpr = HEADS * P + MIXED + HEADS
    SLOT: tl.constexpr = GROUPS * HEADS * P * N
    head, rows, dims = tl.program_id(1), tl.program_id(0) * ROWS + tl.arange(0, ROWS), tl.arange(0, N_PAD)
    real = (rows < P)[:, None] & (dims < N)[None]
    states = STATES + (head * P + rows)[:, None] * N + dims[None]
    rate, skip, bias = -tl.exp(tl.load(A_LOG + head)), tl.load(D + head), tl.load(DT_BIAS + head)
    for index in range(tl.program_id(2), tl.load(DECODING), tl.num_programs(2)):
        first, count, _, slot, snapshot, _ = request_row(REQUESTS, index)
        ring, stored, written, snapshot_at, position = ring_row(RING_ROWS, index)
        keys = KEYS + (ring * GROUPS + head // HEADS) * (LENGTH * N)
        updates = VALUES + (ring * GROUPS * HEADS + head) * (LENGTH * P)
        decays = DECAYS + (ring * GROUPS * HEADS + head) * LENGTH
        state = tl.load(states + slot * SLOT, mask=real, other=0.0)
        state = catch_up(
            state, states + slot * SLOT, (snapshot - slot) * SLOT, keys, updates, decays, rows, dims,
            stored, written, snapshot_at, position, LENGTH, N, P,
        )  # fmt: skip
        for i in range(count):  # Only a request with draft tokens has several tokens.
            group = (first + i) * GROUPS + head // HEADS
            dt = _softplus(tl.load(PROJECTED + (group + 1) * WIDTH - HEADS + head % HEADS).to(tl.float32) + bias)
            x = tl.load(CONV + group * MIXED + head % HEADS * P + rows, mask=rows < P, other=0.0).to(tl.float32)
            b = tl.load(CONV + group * MIXED + HEADS * P + dims, mask=dims < N, other=0.0).to(tl.float32)
            c = tl.load(CONV + group * MIXED + HEADS * P + N + dims, mask=dims < N, other=0.0).to(tl.float32)
            update, decay = x * dt, tl.exp(rate * dt)
            state = tl.fma(update[:, None], b[None], state * decay)
            out = tl.sum(state * c[None], 1) + skip * x
            tl.store(OUT + ((first + i) * GROUPS * HEADS + head) * P + rows, out, mask=rows < P)
            append(
                b, update, decay, keys, updates, decays, rows, dims, tl.program_id(0) == 0, head % HEADS == 0,
                stored, position + i, LENGTH, N, P,
            )  # fmt: skip


@triton.jit
def _chunk(x, b, c, dt, rate, state):
    """Return the outputs [tokens, rows] of a chunk and the state [rows, N] after it. Padding must have a `dt` of 0."""
    token = tl.arange(0, x.shape[0])
    # The sums have a high and a low part, because their differences would otherwise lose digits after a fast decay.
    sums = tl.cumsum((rate * dt).to(tl.float64), 0)
    high = sums.to(tl.float32)
    low = (sums - high.to(tl.float64)).to(tl.float32)
    total = tl.min(sums, 0)
    spans = (high[:, None] - high[None]) + (low[:, None] - low[None])
    weights = tl.exp(tl.where(token[:, None] >= token[None], spans, -float("inf"))) * dt[None]
    scores = tl.dot(c, b.T, input_precision="ieee") * weights
    rounded = state.T.to(c.dtype)
    out = tl.dot(c, rounded, input_precision="ieee")
    if c.dtype != tl.float32:  # A long memory makes the state much larger than its product with C, so its rest counts.
        out = tl.dot(c, (state.T - rounded.to(tl.float32)).to(c.dtype), out, input_precision="ieee")
    out = tl.dot(scores.to(x.dtype), x, out * tl.exp(high)[:, None], input_precision="ieee")
    remaining = x.to(tl.float32) * (tl.exp((total - sums).to(tl.float32)) * dt)[:, None]
    return out, tl.dot(remaining.to(x.dtype).T, b, state * tl.exp(total.to(tl.float32)), input_precision="ieee")


@triton.jit
def _prefill(
    PROJECTED, CONV, A_LOG, D, DT_BIAS, STATES, OUT, REQUESTS, DECODING, COUNT,
    GROUPS: tl.constexpr, HEADS: tl.constexpr, P: tl.constexpr, N: tl.constexpr, N_PAD: tl.constexpr, ROWS: tl.constexpr,
    CHUNK: tl.constexpr,
):  # fmt: skip
    MIXED: tl.constexpr = HEADS * P + 2 * N
    WIDTH: tl.constexpr = HEADS * P + MIXED + HEADS
    SLOT: tl.constexpr = GROUPS * HEADS * P * N
    head, rows, dims = tl.program_id(1), tl.program_id(0) * ROWS + tl.arange(0, ROWS), tl.arange(0, N_PAD)
    real = (rows < P)[:, None] & (dims < N)[None]
    states = STATES + (head * P + rows)[:, None] * N + dims[None]
    rate, skip, bias = -tl.exp(tl.load(A_LOG + head)), tl.load(D + head), tl.load(DT_BIAS + head)
    for index in range(tl.load(DECODING) + tl.program_id(2), tl.load(COUNT), tl.num_programs(2)):
        first, count, source, target, snapshot, after = request_row(REQUESTS, index)
        state = tl.load(states + source * SLOT, mask=real & (source >= 0), other=0.0)
        for part in range(2):  # The first part ends at the snapshot, and is empty without one.
            end = tl.where(part == 0, after, count)
            for start in range(part * after, end, CHUNK):
                token = start + tl.arange(0, CHUNK)
                inside, group = token < end, (first + token) * GROUPS + head // HEADS
                step = tl.load(PROJECTED + (group + 1) * WIDTH - HEADS + head % HEADS, mask=inside, other=0.0)
                dt = tl.where(inside, _softplus(step.to(tl.float32) + bias), 0.0)
                conv = CONV + group[:, None] * MIXED
                in_rows, in_dims = inside[:, None] & (rows < P)[None], inside[:, None] & (dims < N)[None]
                x = tl.load(conv + head % HEADS * P + rows[None], mask=in_rows, other=0.0)
                b = tl.load(conv + HEADS * P + dims[None], mask=in_dims, other=0.0)
                c = tl.load(conv + HEADS * P + N + dims[None], mask=in_dims, other=0.0)
                out, state = _chunk(x, b, c, dt, rate, state)
                at = ((first + token) * GROUPS * HEADS + head)[:, None] * P + rows[None]
                tl.store(OUT + at, out + skip * x.to(tl.float32), mask=in_rows)
            tl.store(states + tl.where(part == 0, snapshot, target) * SLOT, state, mask=real & (end > 0))


@triton.jit
def _gated_norm(
    READ, PROJECTED, WEIGHT, OUT, TOKEN_ROWS, eps, WIDTH: tl.constexpr, SIZE: tl.constexpr, PAD: tl.constexpr
):  # fmt: skip
    token, dims = tl.program_id(0).to(tl.int64), tl.arange(0, PAD)
    group = token * tl.num_programs(1) + tl.program_id(1)
    real = (dims < SIZE) & (tl.load(TOKEN_ROWS + token) >= 0)
    gate = tl.load(PROJECTED + group * WIDTH + dims, mask=real, other=0.0).to(tl.float32)
    x = tl.load(READ + group * SIZE + dims, mask=real, other=0.0) * gate * tl.sigmoid(gate)
    weight = tl.load(WEIGHT + tl.program_id(1) * SIZE + dims, mask=dims < SIZE, other=0.0).to(tl.float32)
    out = x * tl.rsqrt(tl.sum(x * x, 0) / SIZE + eps) * weight
    tl.store(OUT + group * SIZE + dims, out.to(OUT.dtype.element_ty), mask=dims < SIZE)


def mamba2(
    layer: torch.nn.Module,
    x: Tensor,
    history: Tensor,
    states: Tensor,
    plan: dict[str, Tensor],
    rows: int,
    *,
    prefills: bool,
    ring: Sequence[Tensor],
    eps: float,
) -> Tensor:
    """Run a `Mamba2` layer between its two projections, and update its states in place.

    Args:
        layer: The layer, for its sizes and weights.
        x: The contiguous output of its input projection, [tokens, width].
        history: The last inputs of the convolution, [slots, window - 1, channels].
        states: The recurrent states in float32, [slots, heads, head size, state size].
        plan: The step's `recurrent_plan`, on the device.
        rows: For how many requests programs are started. They loop over any others.
        prefills: Whether the step may have prefills.
        ring: The layer's `StateRing`.
        eps: The epsilon of the gated norm.

    Returns:
        The input of the output projection, [tokens, heads * head size]. Padding tokens get zeros.
    """
    (tokens, width), (_, heads, head_dim, state_size) = x.shape, states.shape
    inner, *_, heads_per_group = layer.mamba.rows
    groups = heads // heads_per_group
    conv = convolve(x, history, layer.conv, plan, rows, groups=groups, skipped=inner, bias=layer.conv_bias, ring=ring)
    read = states.new_empty(tokens, heads * head_dim)
    inputs = x, conv, layer.A_log, layer.D, layer.dt_bias, states, read, plan["state_requests"], plan["decode_count"]
    padded = max(_LEAST_TILE, triton.next_power_of_2(state_size))
    sizes = dict(GROUPS=groups, HEADS=heads_per_group, P=head_dim, N=state_size, N_PAD=padded)
    state_rows, side_by_side = _DECODE
    _decode[(triton.cdiv(head_dim, state_rows), heads, min(rows, side_by_side))](
        *inputs, **ring_arguments(ring, plan), **sizes, ROWS=state_rows, num_warps=1
    )
    if prefills:
        chunk = max(_LEAST_TILE, min(_CHUNK, _CHUNK_BYTES // (padded * x.itemsize)))
        _prefill[(triton.cdiv(head_dim, _PREFILL_ROWS), heads, min(rows, _PREFILLS))](
            *inputs, plan["request_count"], **sizes, ROWS=_PREFILL_ROWS, CHUNK=chunk, num_warps=8, num_stages=2,
        )  # fmt: skip
    out = x.new_empty(read.shape)
    _gated_norm[(tokens, groups)](
        read, x, layer.norm, out, plan["token_rows"], eps,
        WIDTH=width // groups, SIZE=inner, PAD=triton.next_power_of_2(inner),
    )  # fmt: skip
    return out
