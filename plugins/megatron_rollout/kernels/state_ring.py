"""The parts that the recurrent kernels share: reading a step's requests, and using their rings of state updates.

`recurrent_plan` has the layout of REQUESTS and RING_ROWS, and `engine/cache/state_ring.py` that of KEYS, VALUES and
DECAYS. Here those three point to the start of one head's ring. A ring has LENGTH tokens, and a token has a key of K entries,
V values and one decay. A program has the `rows` of a head's state [V, K], and `dims` counts its columns. Both may be padded.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import triton
import triton.language as tl
from torch import Tensor

#: The updates whose loads overlap. A masked update changes no bit of the state.
_UNROLL = tl.constexpr(2)


def ring_arguments(ring: Sequence[Tensor], plan: Mapping[str, Tensor]) -> dict[str, object]:
    """Return a kernel's arguments for a layer's `StateRing` and a step's inputs."""
    _, keys, values, decays = ring
    return dict(KEYS=keys, VALUES=values, DECAYS=decays, RING_ROWS=plan["ring_rows"], LENGTH=keys.shape[2])


@triton.jit
def request_row(REQUESTS, index):
    """Load a request's row of REQUESTS: first token, token count, source, target and snapshot slots, and snapshot count."""
    row = REQUESTS + index * 6
    first, count, source = tl.load(row).to(tl.int64), tl.load(row + 1), tl.load(row + 2).to(tl.int64)
    return first, count, source, tl.load(row + 3).to(tl.int64), tl.load(row + 4).to(tl.int64), tl.load(row + 5)


@triton.jit
def ring_row(RING_ROWS, index):
    """Load a request's row of RING_ROWS.

    Return the index of its ring, the token counts of its stored state before and after the step and of the snapshot that
    is due (0 for none), and the position of its first token in the step.
    """
    row = RING_ROWS + index * 5
    return tl.load(row).to(tl.int64), tl.load(row + 1), tl.load(row + 2), tl.load(row + 3), tl.load(row + 4)


@triton.jit
def is_row(rows, V: tl.constexpr):
    """Return which `rows` are not padding. The second term lets the compiler drop the masks where none can be."""
    return (rows < V) | (V % rows.shape[0] == 0)


@triton.jit
def _ring_index(stored, ahead, LENGTH: tl.constexpr):
    """Return the index of the token that lies `ahead` of the `stored` ones. The division stays outside the loops."""
    index = stored % LENGTH + ahead
    return tl.where(index >= LENGTH, index - LENGTH, index)


@triton.jit
def _replay(
    state, KEYS, VALUES, DECAYS, rows, dims, stored, begin, end, LENGTH: tl.constexpr, K: tl.constexpr, V: tl.constexpr
):  # fmt: skip
    """Return the recurrent `state` after applying the ring's updates at the positions from `begin` to `end`.

    It uses the same operations as the steps that made the updates, so the bits do not depend on when a state was stored.
    """
    keys, values = KEYS + dims, VALUES + rows
    for ahead in range(begin - stored, end - stored, _UNROLL):
        for i in tl.static_range(_UNROLL):
            at, wanted = _ring_index(stored, ahead + i, LENGTH), ahead + i < end - stored
            key = tl.load(keys + at * K, mask=(dims < K) & wanted, other=0.0).to(tl.float32)
            value = tl.load(values + at * V, mask=is_row(rows, V) & wanted, other=0.0)
            state = tl.fma(value[:, None], key[None], state * tl.load(DECAYS + at, mask=wanted, other=1.0))
    return state


@triton.jit
def catch_up(
    state, STATE, to_snapshot, KEYS, VALUES, DECAYS, rows, dims, stored, written, snapshot_at, position,
    LENGTH: tl.constexpr, K: tl.constexpr, V: tl.constexpr,
):  # fmt: skip
    """Replay the ring's updates to advance a recurrent `state` from `stored` tokens to `position` tokens, and return it.

    STATE points to each element of `state` in its slot. If `written` exceeds `stored`, the state after `written` tokens is
    stored there. Before that, the state after `snapshot_at` tokens (0 for none) is stored `to_snapshot` elements further.
    """
    real, done = is_row(rows, V)[:, None] & (dims < K)[None], stored
    if snapshot_at > 0:
        state = _replay(state, KEYS, VALUES, DECAYS, rows, dims, stored, done, snapshot_at, LENGTH, K, V)
        tl.store(STATE + to_snapshot, state, mask=real)
        done = snapshot_at
    if written > stored:
        state = _replay(state, KEYS, VALUES, DECAYS, rows, dims, stored, done, written, LENGTH, K, V)
        tl.store(STATE, state, mask=real)
        done = written
    return _replay(state, KEYS, VALUES, DECAYS, rows, dims, stored, done, position, LENGTH, K, V)


@triton.jit
def append(
    key, value, decay, KEYS, VALUES, DECAYS, rows, dims, writes_decay, writes_key, stored, position,
    LENGTH: tl.constexpr, K: tl.constexpr, V: tl.constexpr,
):  # fmt: skip
    """Store the update of the token at `position`.

    The programs of a head share the decay, so only one `writes_decay`. It also `writes_key` for all heads that share that.
    """
    at = _ring_index(stored, position - stored, LENGTH)
    # The offsets are summed first, because pointers per thread would occupy registers throughout the caller's loop.
    tl.store(VALUES + (at * V + rows), value, mask=is_row(rows, V))
    if writes_decay:
        tl.store(DECAYS + at, decay)
        tl.store(KEYS + (at * K + dims), key.to(KEYS.dtype.element_ty), mask=writes_key & (dims < K))
