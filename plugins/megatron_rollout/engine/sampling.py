"""A random generator per request, which megatron-core's dynamic engine lacks, as its sampling backend.

The noise of a token is a hash of (the request's seed, how many tokens the request has drawn): it does not depend on the
cell, the batch or the order in which requests are scheduled, and it goes on where an aborted or evicted request left
off. A token is drawn by inverting the cumulative distribution with that one uniform number: in two kernels on CUDA
(`triton_rows.py`), with torch elsewhere and for rows with top-k or top-p.

Logprobs follow one convention: log_softmax(logits / temperature), before top-k and top-p cut the distribution; greedy
requests (temperature 0) report log_softmax(logits). It is what training recomputes. With raw logprobs every request
reports log_softmax(logits).
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from megatron.core.inference.sampling.base import Sampling

from megatron_rollout.engine.penalties import Penalties
from megatron_rollout.types import SamplingParams

_MIX = (-7046029254386353131, -4658895280553007687, -7723592293110705685)  # splitmix64's constants as signed int64
_MASK = (1 << 64) - 1
_BELOW_ONE = (1 << 24) - 1.0  # the largest number plus a half would round up to 2^24


def _shift(x: torch.Tensor, bits: int) -> torch.Tensor:
    """Logical right shift of int64."""
    return (x >> bits) & ((1 << (64 - bits)) - 1)


def uniform(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """The `draw`-th number of each seed's sequence, in (0, 1), float32 [n]. Counter-based (splitmix64), no state."""
    x = seed + draw * _MIX[0]
    x = (x ^ _shift(x, 30)) * _MIX[1]
    x = (x ^ _shift(x, 27)) * _MIX[2]
    x = x ^ _shift(x, 31)
    return (_shift(x, 40).float() + 0.5).clamp(max=_BELOW_ONE) / (1 << 24)


def signed_seed(seed: int) -> int:
    """Any integer as the int64 with the same low 64 bits."""
    seed &= _MASK
    return seed - (1 << 64) if seed >> 63 else seed


class _Parameters(NamedTuple):
    """Of one request; `draw` is how many tokens it has drawn."""

    top_k: int
    greedy: bool
    seed: int
    draw: int
    temperature: float
    top_p: float


class RequestSampler(Sampling):
    """Samples each row with the parameters and the generator of its own request.

    Requests are known by their slot, which is the integer id that the engine gives them. Tables grow on demand.
    vocab_size: true size; logits beyond it (padding) are never drawn. raw_logprobs: see the module. invariant: logprobs by
    the kernel that training uses, too.
    """

    def __init__(
        self, vocab_size: int, device: torch.device, *, raw_logprobs: bool = False, invariant: bool = False
    ) -> None:
        self.vocab_size = vocab_size
        self.raw_logprobs = raw_logprobs
        self.invariant = invariant
        self.device = device
        self.fused = device.type == "cuda"
        types = (torch.long, torch.bool, torch.long, torch.long, torch.float, torch.float)
        #: {parameter: of every slot}
        self._tables = {
            name: torch.zeros(0, dtype=dtype, device=device)
            for name, dtype in zip(_Parameters._fields, types, strict=True)
        }
        self.penalties = Penalties(vocab_size, device)
        self._penalised = False  # whether any of the batch is
        self._parameters: dict[int, _Parameters] = {}  # as they were registered
        self._new: list[int] = []  # slots that the tables do not have yet
        self._rows: torch.Tensor | None = None  # slots of the batch that the cached tensors below belong to
        self._slots = torch.empty(0, dtype=torch.long, device=device)
        self._cuts = False
        self._greedy_only = False
        self._logprobs: torch.Tensor | None = None  # of the tokens drawn last, where the kernel gave them

    def register(self, slot: int, params: SamplingParams, seed: int, drawn: int) -> None:
        """Set the parameters of a slot; `drawn` tokens of the sample exist already."""
        self._parameters[slot] = _Parameters(
            temperature=1.0 if params.greedy else params.temperature,
            top_p=params.top_p,
            top_k=0 if params.top_k <= 0 or params.top_k >= self.vocab_size else params.top_k,
            greedy=params.greedy or params.top_k == 1 or params.top_p == 0,
            seed=signed_seed(seed),
            draw=drawn,
        )
        self._new.append(slot)
        self._rows = None

    def _write_tables(self) -> None:
        """Bring what was registered to the device, all of it in two copies."""
        slots, self._new = list(dict.fromkeys(self._new)), []
        *whole, temperature, top_p = zip(*(self._parameters[slot] for slot in slots), strict=True)
        index, *columns = torch.tensor([slots, *whole]).to(self.device)
        columns.extend(torch.tensor([temperature, top_p]).to(self.device))
        for (name, table), column in zip(self._tables.items(), columns, strict=True):
            if (missing := max(slots) + 1 - table.numel()) > 0:
                table = self._tables[name] = torch.cat([table, table.new_zeros(max(missing, table.numel(), 64))])
            table[index] = column.to(table.dtype)

    def _batch(self, context: Any, n: int) -> None:
        """Slots of the active rows; nothing is copied to the device while the batch stays the same."""
        rows = context.request_ids[context.paused_request_count : context.paused_request_count + n]
        if self._rows is not None and torch.equal(rows, self._rows):
            return
        if self._new:
            self._write_tables()
        self._rows = rows.clone()
        self._slots = rows.long().to(self.device)
        slots = rows.tolist()
        self._penalised = self.penalties.enter(slots)
        batch = [self._parameters[slot] for slot in slots]
        self._cuts = any((p.top_k > 0 or p.top_p < 1) and not p.greedy for p in batch)
        self._greedy_only = all(p.greedy for p in batch)

    def sample_kernel(
        self,
        logits: torch.Tensor,
        n: int,
        context: Any,
        *,
        gather_indices: torch.Tensor | None = None,
        token_to_request_index: torch.Tensor | None = None,
        output: torch.Tensor | None = None,
        **_: Any,
    ) -> torch.Tensor:
        """See `Sampling.sample_kernel`; row i belongs to active request i."""
        if token_to_request_index is not None:
            raise NotImplementedError("speculative decoding draws several tokens a request; the sampler draws one")
        self._batch(context, n)
        rows = logits[gather_indices[:n]] if gather_indices is not None else logits[:n]
        if output is None:
            output = torch.empty(n, dtype=torch.long, device=self.device)
        if self.fused and not (self._cuts or self._penalised):
            self._logprobs = self._draw_fused(rows, output)
            return output
        rows = rows[:, : self.vocab_size]
        if self._penalised:
            rows = self.penalties.apply(rows, self._tables["draw"][self._slots])
        output.copy_(rows.argmax(-1) if self._greedy_only else self._draw_tokens(rows))
        if self._penalised:
            self.penalties.count(output)
        self._tables["draw"][self._slots] += 1
        self._logprobs = None
        return output

    def _draw_fused(self, logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels import (
            sampling as sampling_kernels,
        )  # Triton is only needed, and only there, on CUDA

        t = self._tables
        return sampling_kernels.sample(
            logits, self._slots, t["temperature"], t["greedy"], t["seed"], t["draw"], tokens, self.vocab_size
        )

    def take_logprobs(self) -> torch.Tensor | None:
        """Logprobs [n] of the tokens drawn last, once; None where only the logits tell."""
        logprobs, self._logprobs = self._logprobs, None
        return None if self.raw_logprobs or self.invariant else logprobs

    def _draw_tokens(self, logits: torch.Tensor) -> torch.Tensor:
        table = {name: t[self._slots] for name, t in self._tables.items()}
        scaled = logits.float() / table["temperature"][:, None]
        if self._cuts:
            scaled = cut(scaled, table["top_k"], table["top_p"])
        cumulative = scaled.softmax(-1).cumsum_(-1)
        u = uniform(table["seed"], table["draw"])
        target = u * cumulative[:, -1]
        # the first token whose cumulative probability passes the target; tokens of probability 0 never do
        tokens = torch.searchsorted(cumulative, target[:, None], right=True)[:, 0].clamp_(max=logits.shape[1] - 1)
        return torch.where(table["greedy"], logits.argmax(-1), tokens)

    def invariant_logprobs(self, logits: torch.Tensor, tokens: torch.Tensor, context: Any) -> torch.Tensor:
        """Logprobs [n] of `tokens`, one for each active request."""
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        self._batch(context, tokens.numel())
        temperature = self._tables["temperature"][self._slots]
        return logprobs_kernels.logprobs(logits, tokens, temperature, self.vocab_size)

    def log_probs_kernel(
        self, logits: torch.Tensor, context: Any, *, token_to_request_index: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Log-probabilities [rows, vocab] at each request's temperature (raw ones: at 1)."""
        return self._scaled(logits, context, token_to_request_index).log_softmax(-1)

    def _scaled(self, logits: torch.Tensor, context: Any, row_to_request: torch.Tensor | None = None) -> torch.Tensor:
        self._batch(context, context.total_request_count - context.paused_request_count)
        slots = self._slots if row_to_request is None else self._slots[row_to_request.to(self.device)]
        scaled = logits[: slots.numel(), : self.vocab_size].float()
        return scaled if self.raw_logprobs else scaled / self._tables["temperature"][slots][:, None]


def cut(logits: torch.Tensor, top_k: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Logits [n, V] with −inf outside each row's top-k (0 is off) and, within it, its top-p nucleus."""
    ordered, order = logits.sort(dim=-1, descending=True, stable=True)
    rank = torch.arange(logits.shape[-1], device=logits.device)
    outside = (top_k[:, None] > 0) & (rank >= top_k[:, None])
    before = ordered.masked_fill(outside, -torch.inf).softmax(-1)
    before = before.cumsum(-1) - before
    outside |= before >= top_p[:, None]
    outside[:, 0] = False
    return torch.full_like(logits, -torch.inf).scatter_(-1, order, ordered.masked_fill(outside, -torch.inf))
