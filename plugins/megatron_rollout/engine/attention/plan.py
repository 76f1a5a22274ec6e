"""Work lists for the attention kernels: split-KV by actual length, and cascade attention over shared prefixes.

A plan is computed once per step on the host and serves all layers. A table offset is the index of a request's first
entry in the flattened block table.
"""

from __future__ import annotations

import numpy as np

#: The cost of starting a work item, in KV blocks read.
_STARTUP = 1
#: A shorter shared prefix, in blocks, is not worth a work item of its own.
_MIN_SHARED = 2
#: For a shorter Gated DeltaNet prefill, launching the chunked kernels takes longer than the recurrence.
MIN_CHUNKED = 2048
#: The keys by which a request may grow before its decode plan is made again. More would balance the workers worse.
PLAN_SLACK = 32


def plan_decode(
    lengths: np.ndarray,
    table: np.ndarray,
    shared: np.ndarray,
    *,
    block_size: int,
    workers: int,
    queries: int,
    width: int = 1,
    first_keys: np.ndarray | None = None,
) -> dict[str, np.ndarray]:
    """Divide the keys of a decode step evenly among the workers.

    A segment is a prefix that several requests share, or the rest of one request. The segments are laid end to end and
    cut into equal parts, so a long request is spread over many workers and short ones share a worker.

    Args:
        lengths: [requests], an upper bound on the keys that each request attends to.
        table: [requests or more, blocks], the block table.
        shared: [requests], the number of leading blocks that other requests may have too.
        queries: The most tokens that can read a segment together.
        width: The consecutive tokens of each request, which is more than one when draft tokens are verified.
        first_keys: [requests], with a sliding window, a lower bound on the first key that each request sees. Requests
            then share no prefix.

    Returns:
        `decode_items` [items, 6]: table offset, first key, end of the keys, first entry in `members`, number of members,
        and the index of the first member's partial result. `work` [workers + 1]: each worker's first item. `members`:
        token numbers. `merges` [tokens, 6]: the first index, the number and the stride of a token's partial results over
        its request's own keys, and then the same for its shared prefix.
    """
    count = len(lengths) * width
    tokens = np.arange(count)
    if first_keys is not None:
        shared = np.zeros_like(shared)
    grouped, group_starts = _prefix_groups(table, shared, tokens // width, queries)
    members = np.concatenate((tokens, grouped))
    bounds = np.concatenate((np.flatnonzero(tokens % width % queries == 0), count + group_starts, [len(members)]))
    firsts, sizes = bounds[:-1], bounds[1:] - bounds[:-1]
    rows, is_private = members[firsts] // width, firsts < count
    prefix = (shared * (shared >= _MIN_SHARED))[rows] * block_size
    segments = np.zeros((len(rows), 6), np.int64)
    segments.T[:5] = (
        rows * table.shape[1],
        prefix * is_private,
        np.where(is_private, lengths[rows], prefix),
        firsts,
        sizes,
    )
    if first_keys is not None:
        segments[:, 1] = first_keys[rows].clip(min=0) // block_size * block_size

    blocks = -((segments[:, 1] - segments[:, 2]) // block_size)
    ends = (blocks + _STARTUP).cumsum()
    starts = ends - blocks
    cuts = np.arange(workers + 1) * (ends[-1] if count else 0) // workers
    begins = _merged(starts, cuts[:-1]) if count else starts
    segment = ends.searchsorted(begins, side="right")
    inside = begins >= starts[segment]  # A worker's boundary may fall within a segment's startup cost.
    begins, segment = begins[inside], segment[inside]

    items = segments[segment]
    items[:, 1] += (begins - starts[segment]) * block_size
    items[:-1, 2] = np.where(segment[1:] == segment[:-1], items[1:, 1], items[:-1, 2])
    items[:, 5] = items[:, 4].cumsum() - items[:, 4]

    pieces = np.bincount(segment, minlength=len(segments))
    first_parts = items[pieces.cumsum() - pieces, 5]
    parts = np.array((first_parts - firsts, pieces, sizes)).T.repeat(sizes, 0)
    parts[:, 0] += np.arange(len(members))
    merges = np.zeros((count, 6), np.int64)
    merges[:, :3], merges[grouped, 3:] = parts[:count], parts[count:]
    return {"decode_items": items, "work": begins.searchsorted(cuts), "members": members, "merges": merges}


def _merged(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return the union of two sorted arrays. `np.union1d` hashes them, which is slower."""
    both = np.sort(np.concatenate((first, second)), kind="stable")
    return both[np.append(True, both[1:] != both[:-1])]


class DecodePlanner:
    """Reuses the decode attention plan from step to step, because host time limits speculative decoding.

    Args:
        slack: How many more keys than a request has may be planned. The kernel must then know the true lengths.
        sizes: The `block_size`, `workers` and `queries` of `plan_decode`.
    """

    def __init__(self, slack: int, **sizes: int) -> None:
        self._slack, self._sizes = slack, sizes
        self._layout: tuple[object, ...] = ()
        self._bounds = np.zeros(0, np.int64)
        self._plan: dict[str, np.ndarray] = {}

    def plan(
        self,
        lengths: np.ndarray,
        table: np.ndarray,
        shared: np.ndarray,
        width: int,
        first_keys: np.ndarray | None = None,
    ) -> dict[str, np.ndarray]:
        """Return a plan for these arguments of `plan_decode`. The caller must not change it."""
        if not self._slack or first_keys is not None:  # Exact lengths and windows change in every step.
            return plan_decode(lengths, table, shared, width=width, first_keys=first_keys, **self._sizes)
        prefixes = np.where(shared >= _MIN_SHARED, table[np.arange(len(shared)), shared - 1], -1)
        layout = width, table.shape[1], shared.tobytes(), prefixes.tobytes()
        if layout != self._layout or not np.all((lengths <= self._bounds) & (self._bounds <= lengths + self._slack)):
            self._layout, self._bounds = layout, lengths + self._slack
            self._plan = plan_decode(self._bounds, table, shared, width=width, first_keys=None, **self._sizes)
        return self._plan


def _prefix_groups(table: np.ndarray, shared: np.ndarray, rows: np.ndarray, most: int) -> tuple[np.ndarray, np.ndarray]:
    """Group the decode tokens whose requests share a cached prefix, with at most `most` tokens per group.

    Return the tokens, group after group, and the start of each group. `rows` has each token's request.

    A cached block stands for all tokens up to its end, so requests with the same last shared block have the same prefix.
    """
    tokens = np.flatnonzero(shared[rows] >= _MIN_SHARED)
    last = table[rows[tokens], shared[rows[tokens]] - 1]
    order = last.argsort(kind="stable")
    last = last[order]
    return tokens[order], np.flatnonzero((np.arange(len(tokens)) - last.searchsorted(last)) % most == 0)


def plan_prefill(
    cached: np.ndarray, counts: np.ndarray, *, first: int, first_token: int, width: int, queries: int
) -> dict[str, np.ndarray]:
    """Cut the prefills of a step into work items of at most `queries` tokens, the most expensive first.

    Args:
        cached: [prefills], the tokens that each has in the KV cache already.
        counts: [prefills], the tokens that each has in this step.
        first: The number of decoding requests before them.
        first_token: The number of decode tokens before them.
        width: The width of the block table.

    Returns:
        `prefill_items` [items, 4]: table offset, first token, its position, number of tokens. `prefill_count` [1].
    """
    pieces = -(-counts // queries)
    row = np.arange(len(counts)).repeat(pieces)
    offset = (np.arange(len(row)) - (pieces.cumsum() - pieces)[row]) * queries
    token, position = first_token + (counts.cumsum() - counts)[row] + offset, cached[row] + offset
    items = np.stack(((first + row) * width, token, position, np.minimum(queries, counts[row] - offset)), 1)
    return {"prefill_items": items[(-position).argsort(kind="stable")], "prefill_count": np.array([len(items)])}


def plan_chunked(requests: np.ndarray) -> tuple[list[list[int]], np.ndarray]:
    """Select the Gated DeltaNet prefills that are long enough for the chunked kernels, each up to its state snapshot.

    Args:
        requests: [requests, 6], the `state_requests` of `recurrent_plan`.

    Returns:
        Those parts in the same format, and what to add to `requests` so that they describe only the remaining tokens.
    """
    _, count, source, target, _, after = requests.T
    length = np.where(after > 0, after, count)
    long, zero = length >= MIN_CHUNKED, np.zeros_like(length)
    parts = requests[long]
    parts[:, 1] = length[long]
    skipped = np.minimum(length, count - 1)  # The kernel loads a request's first token even if it has none.
    return parts.tolist(), np.column_stack((skipped, -length, target - source, zero, zero, -after)) * long[:, None]
