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


def plan_decode(
    lengths: np.ndarray, table: np.ndarray, shared: np.ndarray, *, block_size: int, workers: int, queries: int
) -> dict[str, np.ndarray]:
    """Divide the keys of a decode step evenly among the workers.

    A segment is a prefix that several requests share, or the rest of one request. The segments are laid end to end and
    cut into equal shares, so a long request is spread over many workers and short ones share a worker.

    Args:
        lengths: [requests], the keys that each request attends to.
        table: [requests or more, blocks], the block table.
        shared: [requests], the number of leading blocks that other requests may have too.
        block_size: The tokens in a block.
        workers: The number of shares.
        queries: The most requests that can read a prefix together.

    Returns:
        `decode_items` [items, 6]: table offset, first key, end of the keys, first entry in `members`, number of members,
        and the index of the first member's partial result. `work` [workers + 1]: each worker's first item. `members`:
        request numbers. `merges` [requests, 5]: the first index and the number of a request's own partial results, then
        the first index, the number and the stride of those of its shared prefix.
    """
    count = len(lengths)
    grouped, group_starts, group_sizes = _prefix_groups(table, shared, queries)
    leaders, rows = grouped[group_starts], np.arange(count)
    segments = np.zeros((count + len(leaders), 6), np.int64)
    segments[:, 0] = np.concatenate((rows, leaders)) * table.shape[1]
    segments[grouped, 1] = shared[grouped] * block_size
    segments[:, 2] = np.concatenate((lengths, shared[leaders] * block_size))
    segments[:, 3] = np.concatenate((rows, count + group_starts))
    segments[:count, 4], segments[count:, 4] = 1, group_sizes

    blocks = -((segments[:, 1] - segments[:, 2]) // block_size)
    ends = (blocks + _STARTUP).cumsum()
    starts = ends - blocks
    cuts = np.arange(workers + 1) * (ends[-1] if count else 0) // workers
    begins = np.union1d(starts, cuts[:-1]) if count else starts
    segment = ends.searchsorted(begins, side="right")
    inside = begins >= starts[segment]  # a cut may fall into a segment's startup cost
    begins, segment = begins[inside], segment[inside]

    items = segments[segment]
    items[:, 1] += (begins - starts[segment]) * block_size
    items[:-1, 2] = np.where(segment[1:] == segment[:-1], items[1:, 1], items[:-1, 2])
    items[:, 5] = items[:, 4].cumsum() - items[:, 4]

    pieces = np.bincount(segment, minlength=len(segments))
    first_parts = items[pieces.cumsum() - pieces, 5]
    merges = np.zeros((count, 5), np.int64)
    merges[:, 0], merges[:, 1] = first_parts[:count], pieces[:count]
    merges[grouped, 2] = (first_parts[count:] - group_starts).repeat(group_sizes) + np.arange(len(grouped))
    merges[grouped, 3] = pieces[count:].repeat(group_sizes)
    merges[grouped, 4] = group_sizes.repeat(group_sizes)
    members = np.concatenate((rows, grouped))
    return {"decode_items": items, "work": begins.searchsorted(cuts), "members": members, "merges": merges}


def _prefix_groups(table: np.ndarray, shared: np.ndarray, most: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the requests that have a shared prefix, group after group, and each group's start and size.

    A cached block stands for all tokens up to its end, so requests with the same last shared block have the same prefix.
    """
    rows = np.flatnonzero(shared >= _MIN_SHARED)
    last = table[rows, shared[rows] - 1]
    order = last.argsort(kind="stable")
    last = last[order]
    starts = np.flatnonzero((np.arange(len(rows)) - last.searchsorted(last)) % most == 0)
    return rows[order], starts, np.diff(starts, append=len(rows))


def plan_prefill(
    cached: np.ndarray, counts: np.ndarray, *, first: int, width: int, queries: int
) -> dict[str, np.ndarray]:
    """Cut the prefills of a step into work items of at most `queries` tokens, the most expensive first.

    Args:
        cached: [prefills], the tokens that each has in the KV cache already.
        counts: [prefills], the tokens that each has in this step.
        first: The number of decoding requests before them.
        width: The width of the block table.
        queries: The most tokens in an item.

    Returns:
        `prefill_items` [items, 4]: table offset, first token, its position, number of tokens. `prefill_count` [1].
    """
    pieces = -(-counts // queries)
    row = np.arange(len(counts)).repeat(pieces)
    offset = (np.arange(len(row)) - (pieces.cumsum() - pieces)[row]) * queries
    token, position = first + (counts.cumsum() - counts)[row] + offset, cached[row] + offset
    items = np.stack(((first + row) * width, token, position, np.minimum(queries, counts[row] - offset)), 1)
    return {"prefill_items": items[(-position).argsort(kind="stable")], "prefill_count": np.array([len(items)])}
