"""Triton kernels before and after the forward pass that verifies draft tokens. They are safe in CUDA graphs.

Each does the work of the `SpeculativeRunner` method of the same name. A request has `width` consecutive rows. Only the
first `decoding` (a scalar on the device) of the `requests` are real, and the others are padding.
"""

from __future__ import annotations

from collections.abc import Mapping

import triton
import triton.language as tl
from torch import Tensor


@triton.jit(do_not_specialize=["width"])
def _locate(
    SLOTS, LENGTHS, TABLE, TOKENS, LOADED, LOCATIONS, COUNTS, NEWEST, DECODING, LAGGING,
    width, table_width, loaded_stride, locations_stride,
    BLOCK: tl.constexpr, COLUMNS: tl.constexpr, COLUMNS_PAD: tl.constexpr, SETS_LENGTHS: tl.constexpr,
):  # fmt: skip
    request = tl.program_id(0)
    if request >= tl.load(DECODING):
        return
    slot, first = tl.load(SLOTS + request), request * width
    column = tl.arange(0, COLUMNS_PAD)
    inside = column <= width
    shift = ((tl.load(COUNTS + slot) - 1) * tl.load(LAGGING)).to(tl.int32)
    length = tl.load(LENGTHS + request) + shift
    index = length - width - 1 + column
    position = tl.load(LOADED + first) + shift - 1 + column
    place = tl.load(TABLE + request * table_width + index // BLOCK, mask=inside, other=0) * BLOCK + index % BLOCK
    tl.debug_barrier()  # The stores overwrite what has been loaded.
    out = LOCATIONS + request * COLUMNS + column
    tl.store(out, position, mask=inside)
    tl.store(out + locations_stride, place, mask=inside)
    tl.store(out + 2 * locations_stride, index + 1, mask=inside)
    out, in_step = LOADED + first - 1 + column, inside & (column > 0)
    tl.store(out, position, mask=in_step)
    tl.store(out + loaded_stride, place, mask=in_step)
    tl.store(out + 2 * loaded_stride, index + 1, mask=in_step)
    tl.store(TOKENS + first, tl.load(NEWEST + slot))
    if SETS_LENGTHS:
        tl.store(LENGTHS + request, length)


def locate(
    inputs: Mapping[str, Tensor],
    loaded: Tensor,
    locations: Tensor,
    *,
    counts: Tensor,
    newest: Tensor,
    decoding: Tensor,
    lagging: Tensor,
    width: int,
    requests: int,
    table_width: int,
    block_size: int,
    sets_lengths: bool,
) -> None:
    """Correct a step's inputs on the device, where alone it is known how many draft tokens the previous step accepted.

    Each request gets its newest token, and its positions and KV cache slots move on by its accepted draft tokens.

    Args:
        inputs: The step's `slots`, `lengths`, `table` and `tokens`.
        loaded: [3, tokens], the step's positions, KV cache slots and numbers of visible keys.
        locations: [3, most requests, most drafts + 2], receives the same from each request's last cached token on.
        counts, newest: [slots], how many tokens each got from the step before, and the last of them.
        decoding: See the module.
        lagging: [], 1 if the inputs lack those drafts, or else 0.
        width, requests: See the module.
        table_width, block_size: The blocks in a row of the table, and the tokens in a block.
        sets_lengths: Also correct `lengths`.
    """
    columns = locations.shape[2]
    _locate[(requests,)](
        *(inputs[name] for name in ("slots", "lengths", "table", "tokens")), loaded, locations, counts, newest,
        decoding, lagging, width, table_width, loaded.stride(0), locations.stride(0),
        BLOCK=block_size, COLUMNS=columns, COLUMNS_PAD=triton.next_power_of_2(columns), SETS_LENGTHS=sets_lengths,
        num_warps=1,
    )  # fmt: skip


@triton.jit
def _accept(
    MATCHES, SAMPLED, SLOTS, DECODING, ACCEPTED, GAINED, LAST, COUNTS, NEWEST, DRAW,
    DRAFTS: tl.constexpr, DRAFTS_PAD: tl.constexpr,
):  # fmt: skip
    request = tl.program_id(0)
    if request >= tl.load(DECODING):
        return
    slot, draft = tl.load(SLOTS + request), tl.arange(0, DRAFTS_PAD)
    right = tl.load(MATCHES + request * DRAFTS + draft, mask=draft < DRAFTS, other=0) != 0
    accepted = tl.min(tl.where(right, DRAFTS, draft), 0).to(tl.int64)
    last = request * (DRAFTS + 1) + accepted
    drawn = tl.load(DRAW + slot)
    tl.debug_barrier()  # Every thread has to read the counter first.
    tl.store(DRAW + slot, drawn + accepted + 1)
    tl.store(ACCEPTED + request, accepted)
    tl.store(GAINED + request, accepted + 1)
    tl.store(LAST + request, last)
    tl.store(COUNTS + slot, accepted + 1)
    tl.store(NEWEST + slot, tl.load(SAMPLED + last))


def accept(
    matches: Tensor,
    sampled: Tensor,
    slots: Tensor,
    decoding: Tensor,
    by_request: tuple[Tensor, Tensor, Tensor],
    by_slot: tuple[Tensor, Tensor, Tensor],
) -> None:
    """Verify draft tokens: each request keeps its sampled tokens up to and including the first that differs from its draft.

    Args:
        matches: bool [requests, width - 1], which drafts are right.
        sampled: [requests, width], the sampled tokens.
        slots: [requests].
        decoding: See the module.
        by_request: These receive its accepted drafts, its new tokens, and the row of the last of those.
        by_slot: The number of new tokens, the newest one, and the counter of random numbers, which moves on.
    """
    requests, drafts = matches.shape
    _accept[(requests,)](
        matches.contiguous(), sampled, slots, decoding, *by_request, *by_slot,
        DRAFTS=drafts, DRAFTS_PAD=triton.next_power_of_2(drafts), num_warps=1,
    )  # fmt: skip
