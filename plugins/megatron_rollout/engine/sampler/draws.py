"""What the sampler returns beside the tokens, and how the host reads it: top logprobs and nuclei."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.sampler.memory import rows_at_once
from megatron_rollout.runtime.device import to_host
from megatron_rollout.types import unpacked_top


@dataclass
class Draws:
    """The results of sampling one batch. They may be read once the device has finished the step.

    Attributes:
        tokens: [n], on the host.
        logprobs: [n], on the host.
        top: int32 [rows, 2, most requested], on the host: the likeliest tokens, and the bits of their float32 logprobs.
        kept: The rows that return their nucleus, its mask [rows, vocabulary] on the device, and the logprobs of their
            tokens within their nuclei, [n], on the host.
        kept_logprobs: The logprobs within those nuclei, [rows, vocabulary] on the device, if a row asks for them.
        top_rows: The rows that are in `top`. By default, all are.
        used: Whether each row's token follows only accepted draft tokens. By default, all do. No other row is read.
        wide_top: The ids and logprobs of each row that asks for too many to be in `top`.
    """

    tokens: Tensor
    logprobs: Tensor
    top: Tensor | None = None
    kept: tuple[list[int], Tensor, Tensor] | None = None
    kept_logprobs: Tensor | None = None
    top_rows: np.ndarray | None = None
    used: np.ndarray | None = None
    wide_top: dict[int, tuple[Tensor, Tensor]] = field(default_factory=dict)

    @functools.cached_property
    def packed_top(self) -> tuple[int, list[bytes]]:
        """The width of `top`, or -1 without it, and each row of the batch as `packed_top_logprobs` returns it."""
        if self.top is None:
            return -1, []
        table = self.top.numpy()
        packed = table.reshape(len(table), -1).view(f"V{table[0].nbytes}")[:, 0]  # numpy converts these items to bytes.
        if self.used is None and len(table) == len(self.tokens):
            return table.shape[2], packed.tolist()
        rows = np.arange(len(table)) if self.top_rows is None else self.top_rows
        used = slice(None) if self.used is None else self.used[rows]
        by_row = np.empty(len(self.tokens), object)
        by_row[rows[used]] = packed[used].astype(object)
        return table.shape[2], by_row.tolist()

    def top_logprobs(self, row: int, count: int) -> tuple[tuple[int, float], ...]:
        """Return (token id, logprob) for the `count` most likely tokens of a row."""
        return tuple(unpacked_top(self.packed_top_logprobs(row, count)))

    def packed_top_logprobs(self, row: int, count: int) -> bytes:
        """Return a row's `count` most likely tokens as bytes: their int32 ids, followed by their float32 logprobs."""
        if row in self.wide_top:
            ids, logprobs = (part[:count].numpy() for part in self.wide_top[row])
            return ids.astype(np.int32).tobytes() + logprobs.tobytes()
        width, rows = self.packed_top
        return rows[row] if count >= width else rows[row][: 4 * count] + rows[row][4 * width : 4 * (width + count)]

    @property
    def nuclei(self) -> dict[int, tuple[bytes, float]]:
        """For each row that asked, the int32 ids that top-k and top-p kept, and its token's logprob among them."""
        return self._downloaded[0]

    @property
    def nucleus_distributions(self) -> dict[int, bytes]:
        """For each row of `nuclei`, the float32 logprobs of the tokens in its nucleus."""
        return self._downloaded[1]

    @functools.cached_property
    def _downloaded(self) -> tuple[dict[int, tuple[bytes, float]], dict[int, bytes]]:
        assert self.kept is not None
        rows, mask, logprobs = self.kept
        vocab = mask.shape[1]
        size = rows_at_once(vocab, 12)  # A nucleus may be the whole vocabulary.
        ids: list[bytes] = []
        values: list[bytes] = []
        with torch.cuda.stream(_side_stream()):  # The engine's stream is busy with the next step.
            for start in range(0, len(rows), size):
                indices = mask[start : start + size].flatten().nonzero()[:, 0].int()
                host_indices = indices.cpu().numpy()
                bounds = host_indices.searchsorted(np.arange(1, min(size, len(rows) - start)) * vocab)
                ids += _split(host_indices % vocab, bounds)
                if self.kept_logprobs is not None and len(host_indices):
                    within = self.kept_logprobs[start : start + size].flatten().index_select(0, indices).cpu().numpy()
                    values += _split(within, bounds)
                del indices
        nuclei = dict(zip(rows, zip(ids, logprobs[rows].tolist(), strict=True), strict=True))
        return nuclei, dict(zip(rows, values, strict=False))

    def leave_device(self) -> None:
        """Copy the nuclei (the tokens that top-k and top-p have kept) to the host now, and free their device memory."""
        if self.nuclei:
            self.kept = self.kept_logprobs = None


def _split(values: np.ndarray, bounds: np.ndarray) -> list[bytes]:
    """Return the bytes of each part of `np.split(values, bounds)`, in a fraction of its time."""
    data = values.tobytes()
    return [data[start:end] for start, end in pairwise([0, *(bounds * values.itemsize).tolist(), None])]


@functools.cache
def _side_stream() -> torch.cuda.Stream:
    return torch.cuda.Stream()


class Nuclei:
    """Collects on the device the nuclei (the tokens that top-k and top-p keep) of a batch's `rows`, in that order."""

    def __init__(self, rows: list[int], logits: Tensor, *, distributions: bool) -> None:
        self._rows = rows
        self._mask = logits.new_empty(len(rows), logits.shape[1], dtype=torch.bool)
        self._logprobs = torch.empty_like(self._mask, dtype=torch.float) if distributions else None
        self._within = logits.new_zeros(len(logits), dtype=torch.float)
        self._filled = 0

    def add(
        self, rows: Tensor, allowed: Tensor, tokens: Tensor, within: Tensor, temperature: Tensor, greedy: Tensor
    ) -> None:
        """Record the nuclei of the next `rows`, whose `tokens` were drawn from the truncated logits `allowed`.

        `within` has the logprob of each token within its nucleus.
        """
        filling = slice(self._filled, self._filled + len(rows))
        self._filled = filling.stop
        self._within[rows] = within = within.masked_fill(greedy, 0)
        mask = torch.gt(allowed, -torch.inf, out=self._mask[filling])
        mask.masked_fill_(greedy[:, None], False).scatter_(1, tokens[:, None], True)
        if self._logprobs is not None:  # The token's logprob gives the normalizer.
            out = self._logprobs[filling].copy_(allowed)
            out.sub_(out.gather(1, tokens[:, None])).div_(temperature[:, None]).add_(within[:, None])
            out.masked_fill_(~mask, -torch.inf)

    def hand_to(self, draws: Draws) -> None:
        """Put the complete nuclei into the step's results."""
        draws.kept = self._rows, self._mask, to_host(self._within)
        draws.kept_logprobs = self._logprobs
