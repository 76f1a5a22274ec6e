"""Sequence packing: assign sequences to micro-batches, pad them, and split them for context parallelism (CP).

A *pack* is a micro-batch of shape [1, T] that concatenates sequences, each padded to a multiple of
`sequence_length_factor`. L is the length of a sequence, and R is the length of the response at its end.

Data for response token t is stored at its *predictor position* t-1, whose logits predict it. Losses are computed at
those positions, so no data has to be shifted between CP ranks. Nothing in this module needs a process group.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.sharding.split import seqlen_balanced_partitions

logger = logging.getLogger(__name__)


def sequence_length_factor(tp: int, cp: int, sequence_parallel: bool) -> int:
    """Return the number that must divide each padded length: (2 * CP if CP > 1) * (TP if sequence parallel).

    Zigzag CP splits a sequence into 2 * CP equal chunks, and sequence parallelism scatters the tokens of a CP rank
    across the TP ranks.
    """
    return (2 * cp if cp > 1 else 1) * (tp if sequence_parallel else 1)


def pad_length(length: int, multiple_of: int) -> int:
    """Round `length` up to a multiple of `multiple_of`."""
    return -(-length // multiple_of) * multiple_of


def packing_problems(args: Any, prefix: str = "") -> list[str]:
    """Return one message per conflict between a trainer cell's parallel layout and its micro-batch options.

    The names of the layout options in `args` begin with `prefix`, such as "critic_".
    """
    layout = (
        "tensor_model_parallel_size",
        "pipeline_model_parallel_size",
        "context_parallel_size",
        "sequence_parallel",
    )
    tp, pp, cp, sequence_parallel = (getattr(args, prefix + name) for name in layout)
    world_size, cap, packing = args.trainer_cell_size, args.max_tokens_per_gpu, args.qkv_format == "thd"
    if min(world_size, tp, pp, cp) < 1:
        return []  # The range checks of the options report this.
    factor = sequence_length_factor(tp, cp, sequence_parallel)
    multiple_of = args.make_sequence_length_divisible_by or factor
    problems = []
    if world_size % (tp * pp * cp):
        problems.append(
            f"world size {world_size} of a cell is not divisible by TP*PP*CP = {tp}*{pp}*{cp} = {tp * pp * cp}"
        )
    if multiple_of % factor:
        problems.append(
            f"--make-sequence-length-divisible-by {multiple_of} is not a multiple of the factor {factor} = (2*CP if CP > 1)"
            f"*(TP if sequence parallel) for TP {tp}, CP {cp}, SP {sequence_parallel}"
        )
    if cp > 1 and not packing:
        problems.append(f"--context-parallel-size {cp} needs packing (--qkv-format thd)")
    if args.use_dynamic_batch_size and cap is None:
        problems.append("--use-dynamic-batch-size needs --max-tokens-per-gpu")
    if packing and cap is not None and cap * cp < multiple_of:
        problems.append(
            f"--max-tokens-per-gpu {cap} times CP {cp} is below the shortest padded sequence of {multiple_of} tokens"
        )
    return problems


# -- assigning sequences to micro-batches ------------------------------------------------------------------------------


def first_fit_decreasing(lengths: Sequence[int], budget: int) -> list[list[int]]:
    """Pack sequences into bins by deterministic first-fit decreasing.

    A bin has at most `budget` tokens across all CP ranks. A longer sequence gets its own bin and a warning.

    Returns:
        The bins, each a sorted list of indices into `lengths`.

    Raises:
        ValueError: A sequence is empty, or `budget` is below 1.
    """
    problems = [f"token budget must be >= 1, got {budget}"] if budget < 1 else []
    problems += [f"sequence {i} has no token" for i, length in enumerate(lengths) if length < 1]
    if problems:
        raise ValueError("; ".join(problems))
    order = sorted(range(len(lengths)), key=lambda i: (-lengths[i], i))
    oversize = [[i] for i in order if lengths[i] > budget]
    if oversize:
        listed = ", ".join(f"sample {i} with {lengths[i]}" for (i,) in oversize[:8])
        logger.warning("samples above the cap of %d tokens each get their own micro-batch: %s", budget, listed)
    bins: list[list[int]] = [[] for _ in lengths]  # At most one bin per sequence is needed.
    room = np.full(len(lengths), budget)
    for i in order[len(oversize) :]:
        first = int(np.argmax(room >= lengths[i]))
        bins[first].append(i)
        room[first] -= lengths[i]
    return oversize + [sorted(members) for members in bins if members]


def length_sorted_bins(lengths: Sequence[int], budget: int) -> list[list[int]]:
    """Group sequences of similar length into padded [B, S] micro-batches with B * S <= `budget`.

    Returns:
        The bins, each a sorted list of indices into `lengths`. A sequence over the budget gets its own bin.
    """
    bins: list[list[int]] = []
    for i in sorted(range(len(lengths)), key=lambda i: (-lengths[i], i)):
        if not bins or (len(bins[-1]) + 1) * max(1, lengths[bins[-1][0]]) > budget:  # A bin's first sequence sets S.
            bins.append([])
        bins[-1].append(i)
    return [sorted(members) for members in bins]


def schedule_micro_batches(
    packed: Sequence[list[int]], costs: Sequence[float], *, ranks: int = 1
) -> list[list[list[int]]]:
    """Distribute a cell's micro-batches across its data-parallel `ranks`.

    The ranks share collectives, so each must run the same number of micro-batches, and at least one. The largest
    micro-batches are halved to reach that number. If that is not enough, empty ones are appended, which run as padding
    with zero loss weight.

    Args:
        packed: The sample indices of each micro-batch.

    Returns:
        Sample indices, nested as [rank][micro-batch][sample].
    """

    def cost(rows: list[int]) -> float:
        return sum(costs[i] for i in rows)

    packed = sorted(packed)
    for _ in range(-len(packed) % ranks):
        divisible = [rows for rows in packed if len(rows) > 1]
        if not divisible:
            break
        largest = max(divisible, key=cost)
        packed.remove(largest)
        packed += [[largest[at] for at in half] for half in seqlen_balanced_partitions([costs[i] for i in largest], 2)]
    parts = seqlen_balanced_partitions([cost(rows) for rows in packed], ranks, sizes="equal")
    count = max(1, len(parts[0]))
    return [[packed[at] for at in part] + [[] for _ in range(count - len(part))] for part in parts]


def zigzag_indices(padded_lengths: Sequence[int], cp_size: int, cp_rank: int) -> Tensor:
    """Return the positions in the full pack that `cp_rank` holds, as int64 [T / CP].

    Each sequence is split into 2 * CP equal chunks. Rank r holds chunks r and 2 * CP - 1 - r, which balances the work
    of causal attention.

    Raises:
        ValueError: A padded length is not a multiple of 2 * CP.
    """
    pieces, start = [], 0
    for i, length in enumerate(padded_lengths):
        if length % (2 * cp_size):
            raise ValueError(
                f"padded length {length} of sequence {i} is not divisible by 2*CP = {2 * cp_size} chunks (CP {cp_size})"
            )
        chunks = torch.arange(start, start + length).view(2 * cp_size, -1)
        pieces += [chunks[cp_rank], chunks[2 * cp_size - 1 - cp_rank]]
        start += length
    return torch.cat(pieces)


# -- packs --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PackedBatch:
    """One micro-batch of packed sequences, before it is split for context parallelism.

    Attributes:
        input_ids: int64 [1, T], with 0 as padding.
        position_ids: int64 [1, T], restarting at each sequence, with 0 as padding.
        rows: The row of each sequence in the source batch.
        lengths: The length of each sequence. An empty pack has one sequence of length 0.
        padded_lengths: The length of each sequence with padding.
    """

    input_ids: Tensor
    position_ids: Tensor
    rows: tuple[int, ...]
    lengths: tuple[int, ...]
    padded_lengths: tuple[int, ...]

    @property
    def total_length(self) -> int:
        """The number of tokens T, including padding."""
        return sum(self.padded_lengths)

    def attention_kwargs(self, device: torch.device | str = "cpu") -> dict[str, object]:
        """Return the keyword arguments for megatron-core's `PackedSeqParams`."""
        real, padded = (
            torch.tensor([0, *lengths]).cumsum(0).to(device, torch.int32)
            for lengths in (self.lengths, self.padded_lengths)
        )
        both = {"cu_seqlens": real, "max_seqlen": max(self.padded_lengths)}
        sides = {f"{name}_{side}": value for side in ("q", "kv") for name, value in both.items()}
        return {"qkv_format": "thd", **sides, "cu_seqlens_q_padded": padded, "cu_seqlens_kv_padded": padded}

    def as_rows(self, packed: Tensor) -> Tensor:
        """Reshape [1, T, ...] to [B, S, ...]. Raise ValueError if the padded lengths differ."""
        if len(set(self.padded_lengths)) > 1:
            raise ValueError(
                f"a pack with segments of {sorted(set(self.padded_lengths))} tokens cannot be reshaped to rows"
            )
        return packed.reshape(len(self.padded_lengths), self.padded_lengths[0], *packed.shape[2:])

    def local(self, packed: Tensor, cp_size: int, cp_rank: int) -> Tensor:
        """Return the slice [1, T / CP, ...] of `packed` [1, T, ...] that belongs to `cp_rank`."""
        if cp_size == 1:
            return packed
        return packed.index_select(1, zigzag_indices(self.padded_lengths, cp_size, cp_rank).to(packed.device))

    def spans(self) -> list[tuple[int, int, int]]:
        """Return (row, start position, length) for each sequence."""
        starts = np.cumsum([0, *self.padded_lengths]).tolist()
        return list(zip(self.rows, starts, self.lengths, strict=False))

    def pack_response(self, columns: Sequence[Tensor], fill: float = 0) -> Tensor:
        """Lay out per-token response data like the pack, as [1, T, ...], each value at the position predicting its token.

        Args:
            columns: One tensor [R, ...] per row of the source batch. All other positions get `fill`.

        Raises:
            ValueError: A sequence has no prompt token to predict its first response token.
        """
        like = columns[0] if len(columns) else torch.zeros(0)
        out = torch.full((1, self.total_length, *like.shape[1:]), fill, dtype=like.dtype, device=like.device)
        for row, start, n in self._predictors([len(column) for column in columns]):
            out[0, start : start + n] = columns[row]
        return out

    def unpack_response(self, packed: Tensor, response_lengths: Sequence[int]) -> list[Tensor]:
        """Invert `pack_response`: return one view [R, ...] per sequence of this pack.

        `packed` is [1, T, ...], and `response_lengths` has one length per row of the source batch.
        """
        return [packed[0, start : start + n] for _, start, n in self._predictors(response_lengths)]

    def _predictors(self, response_lengths: Sequence[int]) -> Iterator[tuple[int, int, int]]:
        """Yield (row, position whose logits predict the first response token, response length) for each sequence."""
        for row, start, length in self.spans():
            n = int(response_lengths[row])
            if n > 0 and n >= length:
                raise ValueError(
                    f"row {row}: a response of {n} tokens in a sequence of {length} leaves no prompt token that "
                    "predicts its first token"
                )
            yield row, start + max(length - n - 1, 0), n


def pack_sequences(
    tokens: Sequence[Tensor | Sequence[int]],
    bins: Sequence[Sequence[int]],
    *,
    multiple_of: int = 1,
    pad_sequences_alike: bool = False,
) -> list[PackedBatch]:
    """Build one `PackedBatch` per bin.

    Args:
        bins: Lists of indices into `tokens`. An empty bin yields a minimal pack of padding, so that a rank without
            samples can still run forward and backward.
        multiple_of: Pad each sequence to a multiple of this length.
        pad_sequences_alike: Pad all sequences in a pack to the same length, as `PackedBatch.as_rows` requires.

    Raises:
        ValueError: A sequence is empty.
    """
    packs = []
    for rows in bins:
        lengths = [len(tokens[row]) for row in rows]
        if 0 in lengths:
            raise ValueError(f"row {rows[lengths.index(0)]} has no token")
        padded = [pad_length(max(lengths) if pad_sequences_alike else n, multiple_of) for n in lengths]
        input_ids = torch.zeros(1, sum(padded) or multiple_of, dtype=torch.int64)
        position_ids = torch.zeros_like(input_ids)
        pack = PackedBatch(
            input_ids, position_ids, tuple(rows), tuple(lengths) or (0,), tuple(padded) or (multiple_of,)
        )
        for row, start, length in pack.spans():
            input_ids[0, start : start + length] = torch.as_tensor(tokens[row], dtype=torch.int64)
            position_ids[0, start : start + length] = torch.arange(length)
        packs.append(pack)
    return packs
