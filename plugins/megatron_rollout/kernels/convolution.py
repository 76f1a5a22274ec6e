"""The short causal convolution of a recurrent layer in a generation step.

A token's projection consists of HEADS groups of PER_HEAD values, of which MIXED pass through the convolution.
`RecurrentAttention` describes the step's REQUESTS, COUNT and TOKEN_ROWS.
"""

from __future__ import annotations

import triton
import triton.language as tl
from torch import Tensor

#: Channels of the convolution per program.
_CHANNELS = 1024


@triton.jit
def _conv_input(
    X, HISTORY, first, source, index, channel, real,
    MIXED: tl.constexpr, PER_HEAD: tl.constexpr, HEADS: tl.constexpr, BACK: tl.constexpr,
):  # fmt: skip
    """Load a request's input number `index` of this step. Negative numbers are inputs of earlier steps."""
    column = channel // MIXED * PER_HEAD + channel % MIXED
    new = tl.load(X + (first + index) * (HEADS * PER_HEAD) + column, mask=real & (index >= 0), other=0.0)
    earlier = real & (index < 0) & (source >= 0)
    old = tl.load(HISTORY + (source * BACK + BACK + index) * (HEADS * MIXED) + channel, mask=earlier, other=0.0)
    return new.to(tl.float32) + old.to(tl.float32)


@triton.jit
def _convolve(
    X, HISTORY, WEIGHT, BIAS, OUT, REQUESTS, TOKEN_ROWS,
    MIXED: tl.constexpr, PER_HEAD: tl.constexpr, HEADS: tl.constexpr, BACK: tl.constexpr, CHANNELS: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    row = tl.load(TOKEN_ROWS + token)
    if row >= 0:
        channel = tl.program_id(1) * CHANNELS + tl.arange(0, CHANNELS)
        real = channel < HEADS * MIXED
        first, source = tl.load(REQUESTS + row * 6).to(tl.int64), tl.load(REQUESTS + row * 6 + 2).to(tl.int64)
        acc = tl.zeros([CHANNELS], tl.float32)
        for i in tl.static_range(BACK + 1):
            x = _conv_input(
                X, HISTORY, first, source, token - first - BACK + i, channel, real, MIXED, PER_HEAD, HEADS, BACK
            )
            acc += x * tl.load(WEIGHT + i * (HEADS * MIXED) + channel, mask=real, other=0.0).to(tl.float32)
        if BIAS is not None:
            acc += tl.load(BIAS + channel, mask=real, other=0.0).to(tl.float32)
        tl.store(OUT + token * (HEADS * MIXED) + channel, (acc * tl.sigmoid(acc)).to(OUT.dtype.element_ty), mask=real)


@triton.jit
def _save_history(
    X, HISTORY, REQUESTS, COUNT,
    MIXED: tl.constexpr, PER_HEAD: tl.constexpr, HEADS: tl.constexpr, BACK: tl.constexpr, CHANNELS: tl.constexpr,
    BACK_PAD: tl.constexpr,
):  # fmt: skip
    if tl.program_id(0) < tl.load(COUNT):
        request = REQUESTS + tl.program_id(0) * 6
        first, count, source = tl.load(request).to(tl.int64), tl.load(request + 1), tl.load(request + 2).to(tl.int64)
        target, snapshot, after = (
            tl.load(request + 3).to(tl.int64),
            tl.load(request + 4).to(tl.int64),
            tl.load(request + 5),
        )
        channel, i = tl.program_id(1) * CHANNELS + tl.arange(0, CHANNELS)[None], tl.arange(0, BACK_PAD)[:, None]
        real = (channel < HEADS * MIXED) & (i < BACK) & (target >= 0)
        wanted = real & (after > 0) & (after <= count)
        last = _conv_input(X, HISTORY, first, source, count - BACK + i, channel, real, MIXED, PER_HEAD, HEADS, BACK)
        saved = _conv_input(X, HISTORY, first, source, after - BACK + i, channel, wanted, MIXED, PER_HEAD, HEADS, BACK)
        tl.debug_barrier()  # The target slot is usually also the source slot.
        tl.store(HISTORY + (target * BACK + i) * (HEADS * MIXED) + channel, last.to(X.dtype.element_ty), mask=real)
        tl.store(HISTORY + (snapshot * BACK + i) * (HEADS * MIXED) + channel, saved.to(X.dtype.element_ty), mask=wanted)


def convolve(
    x: Tensor,
    history: Tensor,
    weight: Tensor,
    plan: dict[str, Tensor],
    rows: int,
    *,
    groups: int,
    skipped: int = 0,
    bias: Tensor | None = None,
) -> Tensor:
    """Return SiLU of the convolution, [tokens, channels], and update `history`. Padding tokens stay undefined.

    Args:
        x: The contiguous output of the layer's input projection, [tokens, width].
        history: The last inputs of the convolution, [slots, window - 1, channels].
        weight, bias: [channels, 1, window] and [channels].
        plan: The step's `state_requests`, `request_count` and `token_rows`.
        rows: An upper bound on the number of requests.
        groups: The number of groups in a row of `x`.
        skipped: How many values of a group precede those that are convolved.
    """
    (tokens, width), (_, back, channels) = x.shape, history.shape
    sizes = dict(MIXED=channels // groups, PER_HEAD=width // groups, HEADS=groups, BACK=back, CHANNELS=_CHANNELS)
    out, inputs = x.new_empty(tokens, channels), x[:, skipped:]
    slices, taps = triton.cdiv(channels, _CHANNELS), weight[:, 0].t().contiguous()
    _convolve[(tokens, slices)](inputs, history, taps, bias, out, plan["state_requests"], plan["token_rows"], **sizes)
    _save_history[(rows, slices)](
        inputs, history, plan["state_requests"], plan["request_count"], **sizes, BACK_PAD=triton.next_power_of_2(back)
    )
    return out
