"""The integer inputs that describe a step to the recurrent kernels. This module needs no Triton."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from numpy.typing import ArrayLike

#: The columns of `state_requests` and of `ring_rows`. The kernels hard-code the same numbers.
REQUEST_ROW_WIDTH, RING_ROW_WIDTH = 6, 5


def recurrent_plan(
    counts: ArrayLike,
    *,
    decoding: int = 0,
    sources: ArrayLike = -1,
    targets: ArrayLike = -1,
    snapshots: ArrayLike = -1,
    snapshot_after: ArrayLike = 0,
    rings: ArrayLike = 0,
    stored: ArrayLike = 0,
    written: ArrayLike = 0,
    snapshot_at: ArrayLike = 0,
    positions: ArrayLike = 0,
    padded_tokens: int | None = None,
) -> dict[str, np.ndarray]:
    """Return the plan of a step. By default, its requests are prefills of whole sequences that store nothing.

    Each argument from `sources` to `positions` has a value per request, or one for all.

    Args:
        counts: [requests], the tokens of each request. They are consecutive in the step.
        decoding: The number of decoding requests, which come first.
        sources: The slot of the state from which a request starts, or -1 for an empty state.
        targets: The request's own slot. A prefill of Gated DeltaNet stores no state with -1.
        snapshots: The slot in which it saves a snapshot for the prefix cache.
        snapshot_after: The count of a prefill's tokens after which that snapshot is taken, or 0 for none.
        rings: The index of its ring.
        stored, written: The tokens that its stored state includes before the step, and after it.
        snapshot_at: The tokens in the snapshot that a decoding request saves, or 0 for none.
        positions: The position of its first token.
        padded_tokens: The tokens of the step, if padding follows those of the requests.

    Returns:
        `state_requests`, whose rows have a request's first token, its count, and `sources` to `snapshot_after`.
        `ring_rows`, whose rows have `rings` to `positions`. `token_rows`, with each token's row, or -1 for padding.
        `request_count` and `decode_count`, with one element each.
    """
    counts = np.asarray(counts)
    rows, ends = np.arange(len(counts)).repeat(counts), counts.cumsum()
    token_rows = np.full(len(rows) if padded_tokens is None else padded_tokens, -1, np.int32)
    token_rows[: len(rows)] = rows
    return {
        "state_requests": _table(len(counts), ends - counts, counts, sources, targets, snapshots, snapshot_after),
        "ring_rows": _table(len(counts), rings, stored, written, snapshot_at, positions),
        "request_count": np.array([len(counts)]),
        "decode_count": np.array([decoding]),
        "token_rows": token_rows,
    }


def _table(rows: int, *columns: ArrayLike) -> np.ndarray:
    table = np.empty((rows, len(columns)), np.int32)
    for index, column in enumerate(columns):
        table[:, index] = column
    return table


def upload_plan(plan: Mapping[str, np.ndarray], device: torch.device | str) -> dict[str, torch.Tensor]:
    """Return the arrays of a plan as flat int32 tensors on `device`, as the kernels take them."""
    return {name: torch.from_numpy(array.astype(np.int32).ravel()).to(device) for name, array in plan.items()}
