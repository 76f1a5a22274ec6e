"""Triton kernels of n-gram speculative decoding: they add a step's tokens to the suffix table, and propose draft tokens.

Their results equal those of the torch code in `engine.speculation.suffix_table`.

A context is a vector of a request's prompt group, its latest tokens (the suffix), and a 1 that selects the hash's offset.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

from megatron_rollout.kernels.sampling import token_noise

#: A program of `_class_maxima` reads so many tokens of each class.
_PER_CLASS = 64


class Table(NamedTuple):
    """The tensors of a `SuffixTable`.

    Attributes:
        entries: int64 [buckets, ways].
        tokens, logits: int32 and float16 [records + 1, candidates].
        requests: int64 [slots + 1, 1 + suffix], each slot's group and suffix.
        hashing: int64 [keys, 2 + suffix], each key's factors and its offset.
        weights: int64 [keys], the weight of a key's votes.
        serial: int64 [], the serial number of the newest record.
        check_bits: The low bits of an entry, which come from its key's hash.
    """

    entries: Tensor
    tokens: Tensor
    logits: Tensor
    requests: Tensor
    hashing: Tensor
    weights: Tensor
    serial: Tensor
    check_bits: int

    @property
    def sizes(self) -> dict[str, int]:
        buckets, ways = self.entries.shape
        keys, columns = self.hashing.shape
        return dict(
            BUCKET_BITS=buckets.bit_length() - 1, CHECK_BITS=self.check_bits, WAYS=ways, RECORDS=len(self.tokens) - 1,
            CANDIDATES=self.tokens.shape[1], KEYS=keys, KEYS_PAD=triton.next_power_of_2(keys), SUFFIX=columns - 2,
            CONTEXT=triton.next_power_of_2(columns),
        )  # fmt: skip


@triton.jit
def _load_factors(HASHING, key, KEYS: tl.constexpr, SUFFIX: tl.constexpr, CONTEXT: tl.constexpr):
    column = tl.arange(0, CONTEXT)[None]
    inside = (key[:, None] < KEYS) & (column < SUFFIX + 2)
    return tl.load(HASHING + key[:, None] * (SUFFIX + 2) + column, mask=inside, other=0)


@triton.jit
def _hash(context, factors, BUCKET_BITS: tl.constexpr, CHECK_BITS: tl.constexpr):
    """Hash an n-gram `context` with each row of `factors`, and return the suffix table's buckets and check bits."""
    hashes = tl.sum(context[None] * factors, 1)
    return (hashes >> (64 - BUCKET_BITS)) & ((1 << BUCKET_BITS) - 1), (hashes >> 24) & ((1 << CHECK_BITS) - 1)


@triton.jit
def _extend(context, token, SUFFIX: tl.constexpr, CONTEXT: tl.constexpr):
    """Return the n-gram `context` (a prompt group and the last SUFFIX tokens) with `token` added and the oldest dropped."""
    column = tl.arange(0, CONTEXT)
    following = tl.sum(tl.where(column[None] == column[:, None] + 1, context[None], 0), 1)
    return tl.where(
        column == SUFFIX, token.to(tl.int64), tl.where((column > 0) & (column < SUFFIX), following, context)
    )


@triton.jit
def _without_nan(x):
    """Replace NaN by minus infinity. NaN has no order, so threads could disagree about a maximum."""
    return tl.where(x == x, x, -float("inf"))


@triton.jit(do_not_specialize=["COUNTS", "decoding", "width"])
def _class_maxima(
    LOGITS, COUNTS, LARGEST, PLACE, row_stride, decoding, width,
    VOCAB: tl.constexpr, CLASSES: tl.constexpr, CLASSES_PAD: tl.constexpr, PER_CLASS: tl.constexpr, PARTS: tl.constexpr,
):  # fmt: skip
    """Find the likeliest token of each class (token id modulo CLASSES) in one part of a row of logits.

    A row that follows a rejected draft token is skipped.
    """
    row, part = tl.program_id(0), tl.program_id(1)
    if row % width >= tl.load(COUNTS + row // width, mask=row < decoding * width, other=width):
        return
    classes = tl.arange(0, CLASSES_PAD)
    place = part * PER_CLASS + tl.arange(0, PER_CLASS)[:, None]
    inside = (place < VOCAB // CLASSES) & (classes[None] < CLASSES)
    x = tl.load(
        LOGITS + row.to(tl.int64) * row_stride + place * CLASSES + classes[None], mask=inside, other=-float("inf")
    )
    largest, index = tl.max(_without_nan(x.to(tl.float32)), 0, return_indices=True)
    out = (row * PARTS + part) * CLASSES_PAD + classes
    tl.store(LARGEST + out, largest)
    tl.store(PLACE + out, part * PER_CLASS + index)


@triton.jit
def _store_candidates(
    TOKENS, LOGITS, LARGEST, PLACE, sampled_logit,
    CANDIDATES: tl.constexpr, CLASSES: tl.constexpr, CLASSES_PAD: tl.constexpr, PARTS: tl.constexpr,
    PARTS_PAD: tl.constexpr,
):  # fmt: skip
    """Fill a suffix table record with the likeliest tokens of the best classes, and their logits minus the largest."""
    classes = tl.arange(0, CLASSES_PAD)
    part = tl.arange(0, PARTS_PAD)[:, None]
    of_parts = tl.load(LARGEST + part * CLASSES_PAD + classes[None], mask=part < PARTS, other=-float("inf"))
    largest, best_part = tl.max(of_parts, 0, return_indices=True)
    token = tl.load(PLACE + best_part * CLASSES_PAD + classes) * CLASSES + classes
    tied = (largest[None] == largest[:, None]) & (classes[None] < classes[:, None])
    column = 1 + tl.sum(((largest[None] > largest[:, None]) | tied).to(tl.int32), 1)
    kept = (column < CANDIDATES) & (classes < CLASSES)
    top = tl.max(largest, 0)
    tl.store(TOKENS + column, token, mask=kept)
    tl.store(LOGITS + column, (largest - top).to(tl.float16), mask=kept)
    tl.store(LOGITS, (sampled_logit - top).to(tl.float16))


@triton.jit(do_not_specialize=["COUNTS", "row_stride", "decoding", "width"])
def _learn(
    ENTRIES, RECORD_TOKENS, RECORD_LOGITS, REQUESTS, HASHING, SERIAL, NEXT_SERIAL,
    SLOTS, COUNTS, TOKENS, LOGITS, LARGEST, PLACE, row_stride, decoding, width,
    BUCKET_BITS: tl.constexpr, CHECK_BITS: tl.constexpr, WAYS: tl.constexpr, RECORDS: tl.constexpr,
    CANDIDATES: tl.constexpr, KEYS: tl.constexpr, KEYS_PAD: tl.constexpr, SUFFIX: tl.constexpr, CONTEXT: tl.constexpr,
    SLOTS_PAD: tl.constexpr, CLASSES: tl.constexpr, CLASSES_PAD: tl.constexpr, PARTS: tl.constexpr,
    PARTS_PAD: tl.constexpr,
):  # fmt: skip
    request = tl.program_id(0)
    earlier = tl.arange(0, SLOTS_PAD)
    serial = tl.load(SERIAL) + tl.sum(tl.load(COUNTS + earlier, mask=earlier < request, other=0), 0)
    count = tl.load(COUNTS + request).to(tl.int32)
    if request == tl.num_programs(0) - 1:
        tl.store(NEXT_SERIAL, serial + count)

    key, column = tl.arange(0, KEYS_PAD), tl.arange(0, CONTEXT)
    factors = _load_factors(HASHING, key, KEYS, SUFFIX, CONTEXT)
    own = REQUESTS + tl.load(SLOTS + request) * (SUFFIX + 1) + column
    context = tl.load(own, mask=column <= SUFFIX, other=1)
    first = request + tl.minimum(request, decoding) * (width - 1)
    for row in range(first, first + count):
        serial += 1
        token = tl.load(TOKENS + row)
        record = serial % RECORDS * CANDIDATES
        tl.store(RECORD_TOKENS + record, token.to(tl.int32))
        if LOGITS is not None:
            parts = row * (PARTS * CLASSES_PAD)
            _store_candidates(
                RECORD_TOKENS + record, RECORD_LOGITS + record, LARGEST + parts, PLACE + parts,
                tl.load(LOGITS + row * row_stride.to(tl.int64) + token).to(tl.float32),
                CANDIDATES, CLASSES, CLASSES_PAD, PARTS, PARTS_PAD,
            )  # fmt: skip
        bucket, check = _hash(context, factors, BUCKET_BITS, CHECK_BITS)
        way = ((serial * tl.full([], 0x9E3779B1, tl.int64)) >> 20) & (WAYS - 1)
        # The newest entry is the largest, so the order of the programs does not matter.
        tl.atomic_max(ENTRIES + bucket * WAYS + way, (serial << CHECK_BITS) + check, mask=key < KEYS, sem="relaxed")
        context = _extend(context, token, SUFFIX, CONTEXT)
    tl.debug_barrier()  # Every warp has to read the old suffix first.
    tl.store(own, context, mask=(column <= SUFFIX) & (count > 0))


@triton.jit(do_not_specialize=["chain_stride", "width"])
def _draft(
    ENTRIES, RECORD_TOKENS, RECORD_LOGITS, REQUESTS, HASHING, WEIGHTS, SERIAL,
    SLOTS, CHAIN, TEMPERATURE, GREEDY, SEED, DRAW, chain_stride, width,
    BUCKET_BITS: tl.constexpr, CHECK_BITS: tl.constexpr, WAYS: tl.constexpr, RECORDS: tl.constexpr,
    CANDIDATES: tl.constexpr, KEYS: tl.constexpr, KEYS_PAD: tl.constexpr, SUFFIX: tl.constexpr, CONTEXT: tl.constexpr,
):  # fmt: skip
    request = tl.program_id(0)
    slot = tl.load(SLOTS + request)
    column, candidate = tl.arange(0, CONTEXT), tl.arange(0, CANDIDATES)[None]
    context = tl.load(REQUESTS + slot * (SUFFIX + 1) + column, mask=column <= SUFFIX, other=1)
    voter = tl.arange(0, KEYS_PAD * WAYS)
    key = voter // WAYS
    real = key < KEYS
    factors = _load_factors(HASHING, key, KEYS, SUFFIX, CONTEXT)
    weight = tl.load(WEIGHTS + key, mask=real, other=0).to(tl.int32)
    overwritten = tl.load(SERIAL) - RECORDS
    for index in range(1, width):
        bucket, check = _hash(context, factors, BUCKET_BITS, CHECK_BITS)
        entry = tl.load(ENTRIES + bucket * WAYS + voter % WAYS, mask=real, other=0)
        serial = entry >> CHECK_BITS
        found = ((entry & ((1 << CHECK_BITS) - 1)) == check) & (serial > overwritten)
        record = (serial % RECORDS * CANDIDATES)[:, None] + candidate
        tokens = tl.load(RECORD_TOKENS + record)
        if SEED is not None:
            scale = tl.where(tl.load(GREEDY + slot) != 0, 0.0, tl.load(TEMPERATURE + slot))
            noise = token_noise(tl.load(SEED + slot), tl.load(DRAW + slot) + index - 1, tokens)
            noisy = _without_nan(tl.load(RECORD_LOGITS + record).to(tl.float32) + noise * scale)
            vote = tl.max(tl.where(candidate == tl.argmax(noisy, 1)[:, None], tokens, 0), 1)
        else:
            vote = tl.max(tl.where(candidate == 0, tokens, 0), 1)
        total = tl.sum(tl.where(vote[:, None] == vote[None], tl.where(found, weight, 0)[None], 0), 1)
        token = tl.max(tl.where(voter == tl.argmax(tl.where(real, total, -1), 0), vote, 0), 0)
        tl.store(CHAIN + request * chain_stride + index, token)
        context = _extend(context, token, SUFFIX, CONTEXT)


class Likeliest(NamedTuple):
    """The logits from which a suffix table record gets its candidate tokens, besides the sampled one.

    `logits` is [rows, at least `vocab_size`]. Only the likeliest token of each class (token id modulo `classes`) can be a
    candidate.
    """

    logits: Tensor
    vocab_size: int
    classes: int


def learn(
    table: Table,
    next_serial: Tensor,
    slots: Tensor,
    counts: Tensor,
    tokens: Tensor,
    *,
    decoding: int,
    width: int,
    likeliest: Likeliest | None,
) -> None:
    """Add a record to the suffix table for each token that a step has generated, and advance the requests' suffixes.

    Args:
        table: The table, whose `serial` stays as it is.
        next_serial: Receives the new serial number.
        slots: [requests].
        counts: int64 [at least requests], how many of its rows each request keeps.
        tokens: [rows]. Each of the first `decoding` requests has `width` rows, and each of the others has one.
        decoding, width: See `tokens`.
        likeliest: The logits of those rows. Without them, a record holds only the sampled token.
    """
    logits = largest = place = None
    row_stride, classes, parts = 0, 1, 1
    if likeliest:
        logits, vocab_size, classes = likeliest
        row_stride, parts = logits.stride(0), triton.cdiv(vocab_size // classes, _PER_CLASS)
    sizes = dict(CLASSES=classes, CLASSES_PAD=triton.next_power_of_2(classes), PARTS=parts)
    if likeliest:
        largest = tokens.new_empty(len(tokens), parts, sizes["CLASSES_PAD"], dtype=torch.float32)
        place = torch.empty_like(largest, dtype=torch.int32)
        _class_maxima[(len(tokens), parts)](
            logits, counts, largest, place, row_stride, decoding, width, **sizes, VOCAB=vocab_size, PER_CLASS=_PER_CLASS
        )
    _learn[(len(slots),)](
        table.entries, table.tokens, table.logits, table.requests, table.hashing, table.serial, next_serial,
        slots, counts, tokens, logits, largest, place, row_stride, decoding, width,
        **table.sizes, **sizes, PARTS_PAD=triton.next_power_of_2(parts),
        SLOTS_PAD=triton.next_power_of_2(len(table.requests) - 1), num_warps=8,
    )  # fmt: skip


def draft(table: Table, slots: Tensor, chain: Tensor, generators: tuple[Tensor, ...] | None) -> None:
    """Write n-gram draft tokens for `slots` [requests] into all but the first column of `chain` [requests, width].

    `generators` are the sampler's tables of temperatures, greedy flags, seeds and counters, if it uses Gumbel noise.
    """
    _draft[(len(slots),)](
        table.entries, table.tokens, table.logits, table.requests, table.hashing, table.weights, table.serial,
        slots, chain, *(generators or (None,) * 4), chain.stride(0), chain.shape[1], **table.sizes, num_warps=8,
    )  # fmt: skip
