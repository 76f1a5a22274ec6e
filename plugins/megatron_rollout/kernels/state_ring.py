"""The parts of the recurrent kernels that use a request's ring of state updates.

`engine/cache/state_ring.py` has the layout of KEYS, VALUES and DECAYS, and `RecurrentAttention` that of RING_ROWS. Here
those three point to a program's part of the first token in its request's ring. A ring has LENGTH tokens, and a token has
KEY_SIZE key entries, VALUE_SIZE value entries and HEADS decays.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import triton
import triton.language as tl
from torch import Tensor

#: The updates whose loads overlap. A masked update changes no bit of the state.
_UNROLL = tl.constexpr(2)


def ring_arguments(ring: Sequence[Tensor] | None, plan: Mapping[str, Tensor]) -> dict[str, object]:
    """Return a kernel's arguments for a layer's `StateRing` and a step's inputs. LENGTH is 0 if there is no ring."""
    if ring is None:
        return dict(KEYS=None, VALUES=None, DECAYS=None, RING_ROWS=None, LENGTH=0)
    _, keys, values, decays = ring
    return dict(KEYS=keys, VALUES=values, DECAYS=decays, RING_ROWS=plan["ring_rows"], LENGTH=keys.shape[1])


@triton.jit
def ring_row(RING_ROWS, index):
    """Load a request's row of RING_ROWS.

    Return the index of its ring, the token counts of its stored state before and after the step, and the position of its
    first token in the step.
    """
    row = RING_ROWS + index * 4
    return tl.load(row).to(tl.int64), tl.load(row + 1), tl.load(row + 2), tl.load(row + 3)


@triton.jit
def _replay(
    state, KEYS, VALUES, DECAYS, real_keys, real_values, begin, end,
    LENGTH: tl.constexpr, KEY_SIZE: tl.constexpr, VALUE_SIZE: tl.constexpr, HEADS: tl.constexpr,
):  # fmt: skip
    """Return the recurrent `state` after applying the ring's updates at the positions from `begin` to `end`.

    It uses the same operations as the steps that made the updates, so the bits do not depend on when a state was stored.
    """
    for first in range(begin, end, _UNROLL):
        for i in tl.static_range(_UNROLL):
            at, wanted = (first + i) % LENGTH, first + i < end
            key = tl.load(KEYS + at * KEY_SIZE, mask=real_keys & wanted, other=0.0).to(tl.float32)
            value = tl.load(VALUES + at * VALUE_SIZE, mask=real_values & wanted, other=0.0)
            state = tl.fma(value[:, None], key[None], state * tl.load(DECAYS + at * HEADS, mask=wanted, other=1.0))
    return state


@triton.jit
def catch_up(
    state, TARGET, KEYS, VALUES, DECAYS, real_keys, real_values, stored, written, position,
    LENGTH: tl.constexpr, KEY_SIZE: tl.constexpr, VALUE_SIZE: tl.constexpr, HEADS: tl.constexpr,
):  # fmt: skip
    """Replay the ring's updates to advance a recurrent `state` from `stored` tokens to `position` tokens, and return it.

    If `written` exceeds `stored`, also store the state after `written` tokens in TARGET.
    """
    if written > stored:
        state = _replay(
            state, KEYS, VALUES, DECAYS, real_keys, real_values, stored, written, LENGTH, KEY_SIZE, VALUE_SIZE, HEADS
        )
        tl.store(TARGET, state, mask=real_values[:, None] & real_keys[None])
    return _replay(
        state, KEYS, VALUES, DECAYS, real_keys, real_values, written, position, LENGTH, KEY_SIZE, VALUE_SIZE, HEADS
    )


@triton.jit
def append(
    key, value, decay, KEYS, VALUES, DECAYS, writes_keys, writes_values, writes_decay, position,
    LENGTH: tl.constexpr, KEY_SIZE: tl.constexpr, VALUE_SIZE: tl.constexpr, HEADS: tl.constexpr,
):  # fmt: skip
    """Store a token's update. Several programs share a key and a decay, so the masks choose one to write each."""
    at = position % LENGTH
    tl.store(KEYS + at * KEY_SIZE, key.to(KEYS.dtype.element_ty), mask=writes_keys)
    tl.store(VALUES + at * VALUE_SIZE, value, mask=writes_values)
    tl.store(DECAYS + at * HEADS, decay, mask=writes_decay)
