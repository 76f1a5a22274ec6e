"""Gated DeltaNet in a generation step: the short convolution, the recurrence and the gated RMSNorm.

The kernels read the step's requests from device memory, so CUDA graphs can capture steps that mix prefill and decode. A
state is read once per step, and a snapshot for the prefix cache can be saved at any token. The state is written once per
step too, unless its request decodes with a ring of LENGTH updates (see `state_ring.py`). LENGTH is 0 without rings.

Long prefills, which run outside the graphs, can go through the chunked kernels of flash-linear-attention instead.

`RecurrentAttention` describes the rows of REQUESTS.
"""

from __future__ import annotations

import importlib.metadata
from collections.abc import Sequence

import torch
import triton
import triton.language as tl
from packaging.version import Version
from torch import Tensor

from megatron_rollout.kernels.convolution import convolve
from megatron_rollout.kernels.state_ring import append, catch_up, ring_arguments, ring_row

#: For the recurrence: the values per program, its warps, and the most requests that run side by side.
_RECURRENCE = 4, 1, 64
#: The same with rings. More values per program share the work of loading each replayed key.
_WITH_RINGS = 8, 1, 64


@triton.jit
def _token_scalars(
    X, CONV, A_LOG, DT_BIAS, OUT, MIXED: tl.constexpr, PER_HEAD: tl.constexpr, HEADS: tl.constexpr, GROUP: tl.constexpr,
    K: tl.constexpr, K_PAD: tl.constexpr, PAD: tl.constexpr,
):  # fmt: skip
    """Compute, per token and value head, what does not depend on the state: the scales of q and k, decay and beta."""
    token, head, dims = tl.program_id(0).to(tl.int64), tl.arange(0, PAD), tl.arange(0, K_PAD)[None]
    real, key_head = head < HEADS * GROUP, token * HEADS + head // GROUP
    q = tl.load(CONV + key_head[:, None] * MIXED + dims, mask=real[:, None] & (dims < K), other=0.0).to(tl.float32)
    k = tl.load(CONV + key_head[:, None] * MIXED + K + dims, mask=real[:, None] & (dims < K), other=0.0).to(tl.float32)
    gates = X + (key_head + 1) * PER_HEAD - 2 * GROUP + head % GROUP
    step = tl.load(gates + GROUP, mask=real, other=0.0).to(tl.float32)
    step += tl.load(DT_BIAS + head, mask=real, other=0.0).to(tl.float32)
    small = tl.exp(-tl.abs(step))
    softplus = tl.maximum(step, 0.0) + tl.where(small < 1e-3, small - small * small / 2, tl.log(1 + small))
    out = OUT + (token * HEADS * GROUP + head) * 4
    tl.store(out, tl.rsqrt((tl.sum(q * q, 1) + 1e-6) * K), mask=real)
    tl.store(out + 1, tl.rsqrt(tl.sum(k * k, 1) + 1e-6), mask=real)
    tl.store(out + 2, tl.exp(-tl.exp(tl.load(A_LOG + head, mask=real, other=0.0).to(tl.float32)) * softplus), mask=real)
    tl.store(out + 3, tl.sigmoid(tl.load(gates, mask=real, other=0.0).to(tl.float32)), mask=real)


@triton.jit
def _token_inputs(CONV, SCALARS, dims, values, real_values, K: tl.constexpr):
    q, k = tl.load(CONV + dims, mask=dims < K, other=0.0), tl.load(CONV + K + dims, mask=dims < K, other=0.0)
    v = tl.load(CONV + values, mask=real_values, other=0.0)
    return q, k, v, tl.load(SCALARS), tl.load(SCALARS + 1), tl.load(SCALARS + 2), tl.load(SCALARS + 3)


@triton.jit
def _recur(
    CONV, SCALARS, STATES, OUT, REQUESTS, COUNT, KEYS, VALUES, DECAYS, RING_ROWS, DECODING,
    MIXED: tl.constexpr, HEADS: tl.constexpr, GROUP: tl.constexpr, K: tl.constexpr, K_PAD: tl.constexpr, V: tl.constexpr,
    COLUMNS: tl.constexpr, LENGTH: tl.constexpr,
):  # fmt: skip
    head, column, dims = tl.program_id(1), tl.program_id(0) * COLUMNS + tl.arange(0, COLUMNS), tl.arange(0, K_PAD)
    real = (column < V)[:, None] & (dims < K)[None]
    states = STATES + (head * V + column)[:, None] * K + dims[None]
    VALUE_HEADS: tl.constexpr = HEADS * GROUP
    SLOT: tl.constexpr = VALUE_HEADS * V * K
    values = 2 * K + head % GROUP * V + column
    requests = tl.load(COUNT)
    for index in range(tl.program_id(2), requests, tl.num_programs(2)):
        row = requests - 1 - index  # Start with the prefills, which come last in the batch and take longest.
        request = REQUESTS + row * 6
        first, count, source = tl.load(request).to(tl.int64), tl.load(request + 1), tl.load(request + 2).to(tl.int64)
        target, snapshot, after = (
            tl.load(request + 3).to(tl.int64),
            tl.load(request + 4).to(tl.int64),
            tl.load(request + 5),
        )
        state = tl.load(states + source * SLOT, mask=real & (source >= 0), other=0.0)
        conv, scalars = CONV + (first * HEADS + head // GROUP) * MIXED, SCALARS + (first * VALUE_HEADS + head) * 4
        upcoming = _token_inputs(conv, scalars, dims, values, column < V, K)
        deferred = row < tl.load(DECODING) if LENGTH else False
        if LENGTH:
            ring, stored, written, position = ring_row(RING_ROWS, row)
            ring_keys = KEYS + (ring * LENGTH * HEADS + head // GROUP) * K + dims
            ring_values = VALUES + (ring * LENGTH * VALUE_HEADS + head) * V + column
            ring_decays = DECAYS + ring * LENGTH * VALUE_HEADS + head
            if deferred:
                state = catch_up(
                    state, states + target * SLOT, ring_keys, ring_values, ring_decays, dims < K, column < V,
                    stored, written, position, LENGTH, HEADS * K, VALUE_HEADS * V, VALUE_HEADS,
                )  # fmt: skip
        for i in range(count):
            q, k, v, q_scale, k_scale, decay, beta = upcoming
            ahead = tl.minimum(i + 1, count - 1).to(tl.int64)  # Prefetch the next token while this one is computed.
            upcoming = _token_inputs(
                conv + ahead * (HEADS * MIXED), scalars + ahead * (VALUE_HEADS * 4), dims, values, column < V, K
            )
            key = k.to(tl.float32)[None]  # The ring holds it in the activations' type, so `update` takes its scale.
            state *= decay
            update = (v.to(tl.float32) - tl.sum(state * key, 1) * k_scale) * (beta * k_scale)
            state = tl.fma(update[:, None], key, state)
            out = tl.sum(state * q.to(tl.float32)[None], 1) * q_scale
            tl.store(OUT + ((first + i) * VALUE_HEADS + head) * V + column, out, mask=column < V)
            if LENGTH and deferred:
                leads = tl.program_id(0) == 0
                append(
                    k, update, decay, ring_keys, ring_values, ring_decays,
                    leads & (head % GROUP == 0) & (dims < K), column < V, leads,
                    position + i, LENGTH, HEADS * K, VALUE_HEADS * V, VALUE_HEADS,
                )  # fmt: skip
            if i + 1 == after:
                tl.store(states + snapshot * SLOT, state, mask=real & (target >= 0))
        if not deferred:
            tl.store(states + target * SLOT, state, mask=real & (target >= 0))


@triton.jit
def _gated_norm(
    READ, X, WEIGHT, OUT, TOKEN_ROWS, eps, MIXED: tl.constexpr, PER_HEAD: tl.constexpr, HEADS: tl.constexpr,
    GROUP: tl.constexpr, V: tl.constexpr, V_PAD: tl.constexpr, PAD: tl.constexpr,
):  # fmt: skip
    token, head, dims = tl.program_id(0).to(tl.int64), tl.arange(0, PAD)[:, None], tl.arange(0, V_PAD)[None]
    real, at = (head < HEADS * GROUP) & (dims < V), (token * HEADS * GROUP + head) * V + dims
    x = tl.load(READ + at, mask=real & (tl.load(TOKEN_ROWS + token) >= 0), other=0.0)
    gate = tl.load(
        X + (token * HEADS + head // GROUP) * PER_HEAD + MIXED + head % GROUP * V + dims, mask=real, other=0.0
    )
    gate, weight = gate.to(tl.float32), tl.load(WEIGHT + dims, mask=dims < V, other=0.0).to(tl.float32)
    out = x * tl.rsqrt(tl.sum(x * x, 1) / V + eps)[:, None] * weight * gate * tl.sigmoid(gate)
    tl.store(OUT + at, out.to(OUT.dtype.element_ty), mask=real)


def has_chunked_kernels() -> bool:
    """Return whether a supported flash-linear-attention is installed. Release 0.4 silently ignores `state_v_first`."""
    try:
        return Version("0.6.2") <= Version(importlib.metadata.version("fla-core")) < Version("0.7")
    except importlib.metadata.PackageNotFoundError:
        return False


def _chunked(conv: Tensor, scalars: Tensor, state: Tensor, heads: int) -> tuple[Tensor, Tensor]:
    """Run the recurrence over one sequence in parallel chunks. Return the outputs and the final state."""
    from fla.ops.gated_delta_rule import chunk_gated_delta_rule

    value_heads, value, key = state.shape
    q, k, v = conv.view(1, len(conv), heads, -1).tensor_split([key, 2 * key], -1)
    scales = scalars[:, :: value_heads // heads, :2].split(1, -1)
    # The library's own normalization would compile again for other lengths, while requests wait.
    q, k = (torch.mul(x, scale, out=x.new_empty(x.shape)) for x, scale in zip((q, k), scales, strict=True))
    v = v.reshape(1, -1, value_heads, value)
    decay = scalars[None, ..., 2].log().clamp_(min=-80)
    beta = scalars[None, ..., 3]
    out, final = chunk_gated_delta_rule(
        q, k, v, decay, beta, scale=1.0, initial_state=state[None], output_final_state=True, state_v_first=True
    )
    return out[0].flatten(1), final[0]


def gated_delta(
    layer: torch.nn.Module,
    x: Tensor,
    history: Tensor,
    states: Tensor,
    plan: dict[str, Tensor],
    rows: int,
    chunked: Sequence[Sequence[int]] = (),
    *,
    ring: Sequence[Tensor] | None = None,
) -> Tensor:
    """Run a `GatedDelta` layer between its two projections, and update its states in place.

    Args:
        layer: The layer, for its sizes and weights.
        x: The contiguous output of its input projection, [tokens, width].
        history: The last inputs of the convolution, [slots, window - 1, channels].
        states: The recurrent states in float32, [slots, value heads, value, key].
        plan: The step's `state_requests`, `request_count` and `token_rows`, and with a ring its `decode_count` and
            `ring_rows`.
        rows: For how many requests programs are started. They loop over any others.
        chunked: The beginnings of long prefills, as rows of REQUESTS. The plan's `after_chunks` removes them.
        ring: The layer's `StateRing`, if state writes are deferred.

    Returns:
        The input of the output projection, [tokens, value heads * value]. Padding tokens get zeros.
    """
    (_, _, channels), (_, value_heads, value, key) = history.shape, states.shape
    tokens, group, pad = len(x), layer.delta.group, triton.next_power_of_2
    heads, requests, count = value_heads // group, plan["state_requests"], plan["request_count"]
    sizes = dict(MIXED=channels // heads, PER_HEAD=x.shape[1] // heads, HEADS=heads)
    conv = convolve(x, history, layer.conv, plan, rows, groups=heads, ring=ring)
    out = x.new_empty(tokens, value_heads * value)
    scalars, read = states.new_empty(tokens, value_heads, 4), states.new_empty(out.shape)
    _token_scalars[(tokens,)](
        x, conv, layer.A_log, layer.dt_bias, scalars, **sizes, GROUP=group, K=key, K_PAD=pad(key), PAD=pad(value_heads)
    )
    if chunked:  # Only the device knows the final rows of the decoding requests, so the host supplies differences.
        requests = requests + plan["after_chunks"]
    for first, length, source, target, snapshot, after in chunked:
        span, state = slice(first, first + length), states[source] if source >= 0 else torch.zeros_like(states[0])
        read[span], states[target] = _chunked(conv[span], scalars[span], state, heads)
        if after == length:
            states[snapshot] = states[target]
    columns, warps, side_by_side = _WITH_RINGS if ring else _RECURRENCE
    _recur[(triton.cdiv(value, columns), value_heads, min(rows, side_by_side))](
        conv, scalars, states, read, requests, count,
        **ring_arguments(ring, plan), DECODING=plan["decode_count"] if ring else None,
        MIXED=channels // heads, HEADS=heads, GROUP=group, K=key, K_PAD=pad(key), V=value, COLUMNS=columns, num_warps=warps,
    )  # fmt: skip
    _gated_norm[(tokens,)](
        read, x, layer.norm, out, plan["token_rows"], layer.config.layernorm_epsilon,
        **sizes, GROUP=group, V=value, V_PAD=pad(value), PAD=pad(value_heads), num_warps=8,
    )  # fmt: skip
    return out
