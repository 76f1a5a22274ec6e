"""Sampling with a random generator per request.

A token's random number is a hash of the request's seed and the token's position in the sequence. It does not depend on the
cell, the batch, the chunking of the prefill or a preemption. The token is found by inverting the cumulative distribution
or, as an option, by the Gumbel-max trick. Both have Triton kernels for a GPU and torch code for a CPU.

Logprobs are log_softmax(logits / temperature) of the model's own logits, which is what training recomputes. Greedy
requests, and all requests of an engine with raw logprobs, report log_softmax(logits). A logprob that is not finite marks
a failed row: NaN if the logits are not finite, and -inf if its mask allows no token.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from megatron.core.inference.sampling.base import Sampling

from megatron_rollout.compat._adapters import old_members
from megatron_rollout.device import to_device, to_host
from megatron_rollout.engine.sampler.filters import Filters
from megatron_rollout.engine.sampler.penalties import Penalties
from megatron_rollout.types import SamplingParams

# These are the constants of splitmix64 as signed int64.
_MIX = (-7046029254386353131, -4658895280553007687, -7723592293110705685)
_MASK = (1 << 64) - 1
_BELOW_ONE = (1 << 24) - 1.0  # The largest draw plus 0.5 would otherwise round up to 2^24.
#: Without the kernel, noise is made for so many logits at a time, which stay in the processor's cache.
_NOISE_PIECE = 1 << 16
_DRAW_TABLES = "temperature", "greedy", "seed", "draw"


def _shift(x: torch.Tensor, bits: int) -> torch.Tensor:
    """Shift int64 right, filling with zeros."""
    return (x >> bits) & ((1 << (64 - bits)) - 1)


def _random_bits(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """Return number `draw` of each seed's sequence as int64. The generator is splitmix64 and has no state."""
    x = seed + draw * _MIX[0]
    x = (x ^ _shift(x, 30)) * _MIX[1]
    x = (x ^ _shift(x, 27)) * _MIX[2]
    return x ^ _shift(x, 31)


def uniform(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """Return number `draw` of each seed's sequence as float32 in (0, 1)."""
    return (_shift(_random_bits(seed, draw), 40).float() + 0.5).clamp(max=_BELOW_ONE) / (1 << 24)


def gumbel_noise(seed: torch.Tensor, draw: torch.Tensor, vocab_size: int) -> torch.Tensor:
    """Return Gumbel noise [n, vocabulary] that depends only on the seed, the token's index `draw` and the token id."""
    return _token_noise(_random_bits(seed, draw)[:, None], torch.arange(vocab_size, device=seed.device))


def _token_noise(position_bits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    """Return the Gumbel noise of `tokens`, given the random bits of their position."""
    bits = _random_bits(position_bits, tokens)
    # Large noise comes from numbers near zero, where float32 is precise, so rare tokens keep their probability.
    near_zero = ((_shift(bits, 24).float() + 0.5) / (1 << 40)).clamp(max=_BELOW_ONE / (1 << 24))
    return -(-(-near_zero).log1p()).log()


def signed_seed(seed: int) -> int:
    """Return the int64 with the same low 64 bits."""
    seed &= _MASK
    return seed - (1 << 64) if seed >> 63 else seed


class _Parameters(NamedTuple):
    """One request's entries in the device tables. `draw` counts the tokens that it has."""

    top_k: int
    greedy: bool
    seed: int
    draw: int
    temperature: float
    top_p: float


class Chains(NamedTuple):
    """The rows of a step with drafts, on the device. A request has one row for its newest token and one per draft.

    Attributes:
        inputs: [n or more], the input token of each decode row.
        ahead: [n], the number of drafts that each row assumes to be right.
        siblings: [n, width], all rows of each row's request. A prefill's single row is repeated.
    """

    inputs: torch.Tensor
    ahead: torch.Tensor
    siblings: torch.Tensor


@dataclass
class Draws:
    """The results of sampling one batch. They may be read once the device has finished the step.

    Attributes:
        tokens: [n], on the host.
        logprobs: [n], on the host.
        top: The ids and the logprobs of the likeliest tokens, [n, most requested], on the host.
        kept: The rows that return their nucleus, its mask [rows, vocabulary] on the device, and the logprobs of all
            tokens within their nuclei, [n], on the host.
        kept_logprobs: The logprobs within those nuclei, [rows, vocabulary] on the device, if a row asks for them.
    """

    tokens: torch.Tensor
    logprobs: torch.Tensor
    top: tuple[torch.Tensor, torch.Tensor] | None = None
    kept: tuple[list[int], torch.Tensor, torch.Tensor] | None = None
    kept_logprobs: torch.Tensor | None = None

    def top_logprobs(self, row: int, count: int) -> tuple[tuple[int, float], ...]:
        """Return (token id, logprob) for the `count` most likely tokens of a row."""
        assert self.top is not None
        ids, logprobs = (part.numpy()[row, :count].tolist() for part in self.top)
        return tuple(zip(ids, logprobs, strict=True))

    def packed_top_logprobs(self, row: int, count: int) -> bytes:
        """Return the same as int32 ids, followed by float32 logprobs."""
        assert self.top is not None
        ids, logprobs = (part.numpy()[row, :count] for part in self.top)
        return ids.astype(np.int32).tobytes() + logprobs.tobytes()

    @functools.cached_property
    def nuclei(self) -> dict[int, tuple[bytes, float]]:
        """For each row that asked, the int32 ids that top-k and top-p kept, and its token's logprob among them."""
        assert self.kept is not None
        rows, mask, logprobs = self.kept
        with torch.cuda.stream(_side_stream()):  # The engine's stream is busy with the next step.
            index, ids = mask.nonzero().int().cpu().numpy().T
        parts = np.split(ids, index.searchsorted(np.arange(1, len(rows))))
        return {row: (part.tobytes(), p) for row, part, p in zip(rows, parts, logprobs[rows].tolist(), strict=True)}

    @functools.cached_property
    def nucleus_distributions(self) -> dict[int, bytes]:
        """For each row of `nuclei`, the float32 logprobs of the tokens in its nucleus."""
        assert self.kept is not None and self.kept_logprobs is not None
        with torch.cuda.stream(_side_stream()):
            data = self.kept_logprobs[self.kept[1]].cpu().numpy().tobytes()
        bounds = pairwise(accumulate((len(ids) for ids, _ in self.nuclei.values()), initial=0))
        return {row: data[start:end] for row, (start, end) in zip(self.nuclei, bounds, strict=True)}


@functools.cache
def _side_stream() -> torch.cuda.Stream:
    return torch.cuda.Stream()


@Sampling.register
@old_members("sampling:_SamplerMembers", "sample_kernel", "log_probs_kernel", "take_logprobs", "invariant_logprobs")
class RequestSampler:
    """Samples each row with the parameters and the generator of its request, which is known by its slot.

    Args:
        vocab_size: The true size. Logits beyond it are padding and are never drawn.
        device: Where the logits are.
        raw_logprobs: Report logprobs at temperature 1.
        invariant: Compute logprobs with the batch-invariant kernel that training uses too.
        gumbel: Take the largest logit after adding Gumbel noise, instead of inverting the CDF.
    """

    def __init__(
        self,
        vocab_size: int,
        device: torch.device,
        *,
        raw_logprobs: bool = False,
        invariant: bool = False,
        gumbel: bool = False,
    ) -> None:
        self.gumbel = gumbel
        self.vocab_size = vocab_size
        self.raw_logprobs = raw_logprobs
        self.invariant = invariant
        self.device = device
        self.fused = device.type == "cuda"
        types = (torch.long, torch.bool, torch.long, torch.long, torch.float, torch.float)
        self._tables = {
            name: torch.zeros(0, dtype=dtype, device=device)
            for name, dtype in zip(_Parameters._fields, types, strict=True)
        }
        self.penalties = Penalties(vocab_size, device)
        self._requests: dict[int, SamplingParams] = {}
        self._parameters: dict[int, _Parameters] = {}
        self._new: list[int] = []  # These slots have not been uploaded to the device tables yet.
        # The current batch, and what any of its rows needs.
        self._rows: list[int] | None = None
        self._slots = torch.empty(0, dtype=torch.long, device=device)
        self._penalized = self._cuts = False
        self._top = 0
        self._filters: Filters | None = None
        self._nucleus_rows: list[int] = []
        self._distributions = False
        self._filtered: set[int] = set()  # These slots have a logit bias, a min-p or a mask.
        self.last_logprobs: torch.Tensor | None = None

    def register(self, slot: int, params: SamplingParams, seed: int, drawn: int) -> None:
        """Set the sampling parameters of `slot` for a sample that has already generated `drawn` tokens."""
        self._parameters[slot] = _Parameters(
            temperature=1.0 if params.greedy else params.temperature,
            top_p=params.top_p,
            top_k=0 if params.top_k <= 0 or params.top_k >= self.vocab_size else params.top_k,
            greedy=params.greedy or params.top_k == 1 or params.top_p == 0,
            seed=signed_seed(seed),
            draw=drawn,
        )
        self._requests[slot] = params
        self._filtered.discard(slot)
        if params.logit_bias or params.min_p or params.constrained:
            self._filtered.add(slot)
        self._new.append(slot)
        self._rows = None

    def _write_tables(self) -> None:
        """Upload the newly registered slots."""
        slots, self._new = list(dict.fromkeys(self._new)), []
        *whole, temperature, top_p = zip(*(self._parameters[slot] for slot in slots), strict=True)
        index, *columns = to_device(torch.tensor([slots, *whole]), self.device)
        columns.extend(to_device(torch.tensor([temperature, top_p], dtype=torch.float), self.device))
        for (name, table), column in zip(self._tables.items(), columns, strict=True):
            if (missing := max(slots) + 1 - table.numel()) > 0:
                table = self._tables[name] = torch.cat([table, table.new_zeros(max(missing, table.numel(), 64))])
            table[index] = column.to(table.dtype)

    def _enter(self, slots: list[int]) -> None:
        """Make `slots` the batch. Nothing is uploaded while it stays the same."""
        if slots == self._rows:
            return
        if self._new:
            self._write_tables()
        self._rows, self._slots = slots, to_device(torch.tensor(slots), self.device)
        self._penalized = self.penalties.enter(slots)
        self._cuts = any(
            (p.top_k > 0 or p.top_p < 1) and not p.greedy for p in map(self._parameters.__getitem__, slots)
        )
        self._top = max(self._requests[slot].top_logprobs for slot in slots)
        self._nucleus_rows = [row for row, slot in enumerate(slots) if self._requests[slot].return_nucleus]
        self._distributions = any(self._requests[slots[row]].return_nucleus_distribution for row in self._nucleus_rows)
        self._filters = None
        if not self._filtered.isdisjoint(slots):
            filtered = {row: self._requests[slot] for row, slot in enumerate(slots) if slot in self._filtered}
            self._filters = Filters(filtered, self.device)

    def _column(self, name: str) -> torch.Tensor:
        return self._tables[name][self._slots]

    def sample(
        self, logits: torch.Tensor, slots: list[int], chains: Chains | None = None, masks: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, Draws]:
        """Draw a token for each row of `logits` without waiting for the device.

        Args:
            logits: [n, at least the vocabulary].
            slots: Each row's request.
            chains: The drafts, if a request has several rows. No token counts as generated until `commit` is called.
            masks: The allowed tokens of the rows of constrained requests, as `Filters.select` takes them.

        Returns:
            The tokens on the device, and everything that the host needs.
        """
        self._enter(slots)
        allowed = logits = logits[:, : self.vocab_size]
        if self._penalized:
            allowed = self._penalize(logits, chains)
        filters = self._filters
        own = filters.select(allowed, masks) if filters else allowed
        normalizers = None
        if self._cuts:
            allowed, normalizers = self._truncate(allowed, self._slots)
        tokens, within = self.draw(allowed, self._slots, None if chains is None else chains.ahead)
        if filters:
            own, tokens[filters.rows], own_within = self._draw_again(filters, own, chains)
        if self._penalized and chains is None:
            self.penalties.count(tokens)

        if self.invariant:
            self.last_logprobs = self._invariant_logprobs(logits, tokens)
        elif allowed is logits and not self.raw_logprobs:
            self.last_logprobs = within
            if filters:
                rows = filters.rows
                within[rows] = _pick(self._log_softmax(logits[rows], rows), tokens[rows])
        elif normalizers is not None and not self.raw_logprobs:
            scaled = (_pick(logits, tokens) - normalizers[:, 0]) / self._column("temperature")
            self.last_logprobs = scaled - normalizers[:, 1]
        else:
            self.last_logprobs = _pick(self._log_softmax(logits), tokens)
        if filters:
            found = self.last_logprobs[filters.rows]
            self.last_logprobs[filters.rows] = found.masked_fill(~own_within.isfinite() & ~found.isnan(), -torch.inf)
        draws = Draws(to_host(tokens), to_host(self.last_logprobs))
        if self._top:
            top = self._log_softmax(logits).topk(self._top)
            draws.top = to_host(top.indices), to_host(top.values)
        if self._nucleus_rows:
            if filters:
                allowed = allowed.to(own.dtype).index_copy(0, filters.rows, own)
                within = within.index_copy(0, filters.rows, own_within)
            if self.invariant and not (self._penalized or filters):
                within = self._invariant_logprobs(allowed, tokens)
            self._keep_nuclei(draws, allowed, tokens, within)
        return tokens, draws

    def _draw_again(
        self, filters: Filters, own: torch.Tensor, chains: Chains | None
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Draw from the filtered rows with the same random numbers. Return their final logits, tokens and logprobs."""
        slots = self._slots[filters.rows]
        if self._cuts:
            own, _ = self._truncate(own, slots)
        own = filters.apply_min_p(own, self._tables["temperature"][slots])
        ahead = torch.full_like(slots, -1) if chains is None else chains.ahead[filters.rows]
        return own, *self.draw(own, slots, ahead)

    def _keep_nuclei(self, draws: Draws, allowed: torch.Tensor, tokens: torch.Tensor, within: torch.Tensor) -> None:
        greedy = self._column("greedy")
        rows = to_device(torch.tensor(self._nucleus_rows), self.device)
        mask = ((allowed > -torch.inf) & ~greedy[:, None]).scatter_(1, tokens[:, None], True)[rows]
        draws.kept = self._nucleus_rows, mask, to_host(within.masked_fill(greedy, 0))
        if self._distributions:
            scaled = allowed[rows].float() / self._column("temperature")[rows, None]
            draws.kept_logprobs = scaled.masked_fill_(~mask, -torch.inf).log_softmax(-1)

    def _penalize(self, logits: torch.Tensor, chains: Chains | None) -> torch.Tensor:
        if chains is None:
            return self.penalties.apply(logits, self._column("draw"))
        drafts = chains.inputs[chains.siblings[:, 1:]]
        earlier = (torch.arange(drafts.shape[1], device=self.device) < chains.ahead[:, None]).int()
        self.penalties.count(drafts, earlier)
        allowed = self.penalties.apply(logits, self._column("draw") + chains.ahead)
        self.penalties.count(drafts, -earlier)
        return allowed

    def commit(self, tokens: torch.Tensor, chains: Chains, counts: torch.Tensor) -> None:
        """Count as generated the first `counts[slot]` of each request's `tokens`, which `sample` has just returned."""
        self.advance(self._slots, counts[self._slots])
        self.penalize_kept(tokens, chains, counts)

    def advance(self, slots: torch.Tensor, counts: torch.Tensor) -> None:
        """Do the part of `commit` that fits into a CUDA graph: move the generators of `slots` on by `counts`."""
        self._tables["draw"][slots] += counts  # A slot that is named several times moves once.

    def penalize_kept(self, tokens: torch.Tensor, chains: Chains, counts: torch.Tensor) -> None:
        """Do the rest of `commit`: count the tokens for the penalties."""
        if self._penalized:
            kept = torch.arange(chains.siblings.shape[1], device=self.device) < counts[self._slots, None]
            self.penalties.count(tokens[chains.siblings], kept)

    def _truncate(self, logits: torch.Tensor, slots: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Apply top-k and top-p. The kernel also returns the normalizers of the whole distribution."""
        tables = [self._tables[name] for name in ("temperature", "top_k", "top_p")]
        if self.fused and logits.dtype == torch.bfloat16:  # Penalized and biased logits are float32.
            from megatron_rollout.kernels.top_k_top_p import truncate

            return truncate(logits, slots, *tables)
        temperature, top_k, top_p = (table[slots] for table in tables)
        scaled = logits.float() / temperature[:, None]
        slices = (x.split(64) for x in (scaled, top_k, top_p))  # Chunking bounds the sort's memory.
        outside = torch.cat([apply_top_k_top_p(*rows).isneginf() for rows in zip(*slices, strict=True)])
        return logits.masked_fill(outside, -torch.inf), None

    def draw(
        self, logits: torch.Tensor, slots: torch.Tensor, ahead: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return tokens and logprobs [n] at each request's temperature, without truncation or penalties.

        Args:
            logits: [n, at least the vocabulary].
            slots: int64 [n], on the device. These requests must have been in a call of `sample`.
            ahead: int64 [n], how many random numbers to skip. If it is given, the generators do not advance.
        """
        tables = [self._tables[name] for name in _DRAW_TABLES]
        if self.fused:
            from megatron_rollout.kernels.sampling import sample

            tokens = torch.empty(len(slots), dtype=torch.long, device=self.device)
            temperature, greedy, seed, draw = tables
            return tokens, sample(
                logits, slots, temperature, greedy, seed, draw, tokens, self.vocab_size, ahead, self.gumbel
            )
        temperature, greedy, seed, draw = (table[slots] for table in tables)
        if ahead is None:
            self._tables["draw"][slots] += 1
        else:
            draw += ahead
        logits = logits[:, : self.vocab_size]
        scaled = logits.float() / temperature[:, None]
        if self.gumbel:
            vocab = scaled.shape[1]
            pieces = zip(*(x.split(max(1, _NOISE_PIECE // vocab)) for x in (scaled, seed, draw)), strict=True)
            tokens = torch.cat([(rows + gumbel_noise(s, d, vocab)).argmax(-1) for rows, s, d in pieces])
        else:
            cumulative = scaled.softmax(-1).cumsum_(-1)
            target = uniform(seed, draw) * cumulative[:, -1]
            # Take the first token whose cumulative probability passes the target. A token of probability 0 never does.
            tokens = torch.searchsorted(cumulative, target[:, None], right=True)[:, 0].clamp_(max=logits.shape[1] - 1)
        tokens = torch.where(greedy, logits.argmax(-1), tokens)
        return tokens, _pick(scaled.log_softmax(-1), tokens)

    def coming_noise(self, slots: torch.Tensor, count: int) -> Callable[[int, torch.Tensor], torch.Tensor]:
        """Foresee the Gumbel noise of the next `count` tokens of these requests, which must have been in a call of `sample`.

        Returns:
            A function of i < `count` and tokens [requests, a, b]. It gives their noise, in units of the unscaled logits.
        """
        temperature, greedy, seed, draw = (self._tables[name][slots, None, None] for name in _DRAW_TABLES)
        bits = _random_bits(seed, draw + torch.arange(count, device=self.device).view(-1, 1, 1, 1))
        scale = temperature * ~greedy
        return lambda index, tokens: _token_noise(bits[index], tokens) * scale

    def _invariant_logprobs(self, logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels.logprobs import logprobs

        return logprobs(logits, tokens, self._column("temperature"), self.vocab_size)

    def _log_softmax(self, logits: torch.Tensor, requests: torch.Tensor | slice = slice(None)) -> torch.Tensor:
        temperature = self._column("temperature")[requests, None]
        logits = logits[: len(temperature), : self.vocab_size].float()
        return (logits if self.raw_logprobs else logits / temperature).log_softmax(-1)


def _pick(rows: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    return rows.gather(1, tokens[:, None])[:, 0]


def apply_top_k_top_p(logits: torch.Tensor, top_k: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Return logits [n, vocabulary] with -inf outside each row's top-k (0 is off) and, within it, its top-p nucleus."""
    ordered, order = logits.sort(dim=-1, descending=True, stable=True)
    rank = torch.arange(logits.shape[-1], device=logits.device)
    outside = (top_k[:, None] > 0) & (rank >= top_k[:, None])
    before = ordered.masked_fill(outside, -torch.inf).softmax(-1)
    before = before.cumsum(-1) - before
    outside |= (before >= top_p[:, None]) & (top_p[:, None] < 1)
    outside[:, 0] = False
    return torch.full_like(logits, -torch.inf).scatter_(-1, order, ordered.masked_fill(outside, -torch.inf))
