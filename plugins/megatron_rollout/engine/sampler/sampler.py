"""Sampling with a random generator per request.

A token's random number is a hash of the request's seed and the token's position in the sequence. It does not depend on the
cell, the batch, the chunking of the prefill or a preemption. The token is found by inverting the cumulative distribution
or, as an option, by the Gumbel-max trick. Both have Triton kernels for a GPU and torch code for a CPU.

Logprobs are log_softmax(logits / temperature) of the model's own logits, which is what training recomputes. Greedy
requests, and all requests of an engine with raw logprobs, report log_softmax(logits). A logprob that is not finite marks
a failed row: NaN if the logits are not finite, and -inf if its mask allows no token.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from itertools import batched
from typing import NamedTuple

import numpy as np
import torch
from megatron.core.inference.sampling.base import Sampling

from megatron_rollout.engine.sampler.draws import Draws, Nuclei
from megatron_rollout.engine.sampler.memory import BYTES_PER_TOP_LOGPROB, rows_at_once
from megatron_rollout.engine.sampler.penalties import Penalties
from megatron_rollout.engine.sampler.pieces import Needs, Piece, divide
from megatron_rollout.runtime.device import to_device, to_host
from megatron_rollout.types import SamplingParams

#: If this environment variable is 0, torch's operators also sample on a GPU.
KERNELS_VARIABLE = "MEGATRON_ROLLOUT_SAMPLING_KERNELS"
# These are the constants of splitmix64 as signed int64.
_MIX = (-7046029254386353131, -4658895280553007687, -7723592293110705685)
_MASK = (1 << 64) - 1
_BELOW_ONE = (1 << 24) - 1.0  # The largest draw plus 0.5 would otherwise round up to 2^24.
#: Without the kernel, noise is made for so many logits at a time, which stay in the processor's cache.
_NOISE_PIECE = 1 << 16
#: The likeliest token has more probability than this, in any vocabulary. A far smaller top-p would be 0 in float32.
_ONE_TOKEN_MASS = 1e-12
#: Rows with up to so many top logprobs share one table, which is as wide as the widest of them.
_SHARED_TOP = 256
_DRAW_TABLES = "temperature", "greedy", "seed", "draw"


def _shift(x: torch.Tensor, bits: int) -> torch.Tensor:
    """Shift int64 right, filling with zeros."""
    return (x >> bits) & ((1 << (64 - bits)) - 1)


def _random_bits(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """Return the random int64 at index `draw` of each seed's random sequence. The generator is the stateless splitmix64."""
    x = seed + draw * _MIX[0]
    x = (x ^ _shift(x, 30)) * _MIX[1]
    x = (x ^ _shift(x, 27)) * _MIX[2]
    return x ^ _shift(x, 31)


def uniform(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """Return the uniform random number at index `draw` of each seed's random sequence, as float32 in (0, 1)."""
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
    """One request's entries in the sampler's device tables. `draw` is its RNG counter, the number of its tokens.

    A negative `top_p` stands for that fraction of the whole distribution, before top-k. The sign saves a column in the
    upload.
    """

    top_k: int
    greedy: bool
    seed: int
    draw: int
    temperature: float
    top_p: float


class Chains(NamedTuple):
    """The rows of a speculative decoding step, on the device. Each request has its newest token and its drafts.

    Attributes:
        inputs: [n or more], the input token of each decode row.
        ahead: [n], the number of drafts that each row assumes to be right.
        siblings: [n, width], all rows of each row's request. A prefill's single row is repeated.
    """

    inputs: torch.Tensor
    ahead: torch.Tensor
    siblings: torch.Tensor


@Sampling.register
class RequestSampler:
    """Samples each row with the parameters and the generator of its request, which is known by its slot.

    Args:
        vocab_size: The true size. Logits beyond it are padding and are never drawn.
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
        self.fused = device.type == "cuda" and os.environ.get(KERNELS_VARIABLE) != "0"
        #: Whether the kernels bound Gumbel noise before they draw it. Only engines with speculative decoding turn this
        #: on.
        self.bound_noise = False
        types = (torch.long, torch.bool, torch.long, torch.long, torch.float, torch.float)
        self._tables = {
            name: torch.zeros(0, dtype=dtype, device=device)
            for name, dtype in zip(_Parameters._fields, types, strict=True)
        }
        self.penalties = Penalties(vocab_size, device)
        self._requests: dict[int, SamplingParams] = {}
        self._needs: dict[int, Needs] = {}
        self._new: dict[int, _Parameters] = {}  # These slots have not been uploaded to the device tables yet.
        # The current batch, and what any of its rows needs.
        self._rows: list[int] | None = None
        self._slots = torch.empty(0, dtype=torch.long, device=device)
        self._pieces: list[Piece] = []
        self._penalized = self._distributions = False
        self._top = 0
        self._top_rows: np.ndarray | None = None
        self._wide_rows: list[tuple[int, int]] = []  # (top logprobs, row), the widest first.
        self._top_index = self._order = self._slots
        self._in_nucleus: torch.Tensor | None = None  # The rows with `logprobs_in_nucleus`, if there are any.
        #: The latest results with nuclei, and the event after which they may be read.
        self._unread: tuple[weakref.ref[Draws], torch.cuda.Event] | None = None
        self.last_logprobs: torch.Tensor | None = None

    @property
    def generators(self) -> tuple[torch.Tensor, ...]:
        """The sampler's device tables by slot: temperature, greedy flag, seed and RNG counter (tokens generated)."""
        return tuple(self._tables[name] for name in _DRAW_TABLES)

    def register(self, slot: int, params: SamplingParams, seed: int, drawn: int) -> None:
        """Set the sampling parameters of `slot` for a sample that has already generated `drawn` tokens."""
        self._new[slot] = parameters = _Parameters(
            temperature=1.0 if params.greedy else params.temperature,
            top_p=-params.top_p if params.top_p_first and params.top_p < 1 else params.top_p,
            top_k=0 if params.top_k <= 0 or params.top_k >= self.vocab_size else params.top_k,
            greedy=params.greedy or params.top_k == 1 or params.top_p < _ONE_TOKEN_MASS,
            seed=signed_seed(seed),
            draw=drawn,
        )
        self._requests[slot] = params
        self._needs[slot] = Needs(
            cuts=(parameters.top_k > 0 or parameters.top_p < 1) and not parameters.greedy,
            nucleus=params.return_nucleus,
            filtered=bool(params.logit_bias or params.min_p or params.constrained),
            masked=params.constrained,
            biased=bool(params.logit_bias),
        )
        self._rows = None

    def warm_up(self, logits: torch.Tensor, slot: int, chains: Chains | None = None) -> None:
        """Compile every kernel by sampling one row of the model's `logits` for an unused `slot`."""
        # The kernels are compiled for the logits themselves, for a copy, and for a copy in float32.
        for min_p, bias in ((0.0, ()), (0.5, ()), (0.0, ((0, 1.0),))):
            for top_p in (1.0, 0.5):
                params = SamplingParams(top_p=top_p, min_p=min_p, logit_bias=bias, return_nucleus=True)
                self.register(slot, params, seed=0, drawn=0)
                self.sample(logits, [slot], chains)

    def _write_tables(self) -> None:
        """Upload the newly registered slots."""
        slots = list(self._new)
        *whole, temperature, top_p = zip(*self._new.values(), strict=True)
        self._new = {}
        index, *columns = to_device(torch.tensor([slots, *whole]), self.device)
        columns.extend(to_device(torch.tensor([temperature, top_p], dtype=torch.float), self.device))
        for (name, table), column in zip(self._tables.items(), columns, strict=True):
            if (missing := max(slots) + 1 - table.numel()) > 0:
                table = self._tables[name] = torch.cat([table, table.new_zeros(max(missing, table.numel(), 64))])
            table[index] = column.to(table.dtype)

    def _enter(self, slots: list[int]) -> None:
        """Prepare the sampler for a batch whose rows have these `slots`. Nothing is uploaded if the batch is unchanged."""
        if slots == self._rows:
            return
        if self._new:
            self._write_tables()
        self._rows, self._slots = slots, to_device(torch.tensor(slots), self.device)
        self._penalized = self.penalties.enter(slots)
        requests = [self._requests[slot] for slot in slots]
        self._distributions = any(params.return_nucleus_distribution for params in requests)
        in_nucleus = [params.logprobs_in_nucleus and not params.greedy for params in requests]
        self._in_nucleus = to_device(torch.tensor(in_nucleus), self.device) if any(in_nucleus) else None
        needs = [self._needs[slot] for slot in slots]
        self._pieces = divide(slots, self._slots, requests, needs, self.penalties, self.vocab_size, self._distributions)
        if len(self._pieces) > 1:
            numbers = torch.tensor([row for piece in self._pieces for row in piece.numbers])
            self._order = to_device(numbers.argsort(), self.device)
        top_rows = [row for row, params in enumerate(requests) if 0 < params.top_logprobs <= _SHARED_TOP]
        wide = ((params.top_logprobs, row) for row, params in enumerate(requests) if params.top_logprobs > _SHARED_TOP)
        self._wide_rows = sorted(wide, reverse=True)
        self._top = max((requests[row].top_logprobs for row in top_rows), default=0)
        if top_rows:
            self._top_rows = np.array(top_rows)
            self._top_index = to_device(torch.tensor(top_rows), self.device)

    def sample(
        self, logits: torch.Tensor, slots: list[int], chains: Chains | None = None, masks: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, Draws]:
        """Draw a token for each row of `logits` without waiting for the device.

        Args:
            logits: [n, at least the vocabulary].
            slots: Each row's request.
            chains: The drafts, if a request has several rows. The caller must then call `advance` and `penalize_kept`.
            masks: uint8 [constrained rows, at least vocabulary / 8], with one bit per allowed token, lowest bit first.

        Returns:
            The tokens on the device, and everything that the host needs.
        """
        self._make_room(slots)
        self._enter(slots)
        logits = logits[:, : self.vocab_size]
        nucleus_rows = [row for piece in self._pieces if piece.needs.nucleus for row in piece.numbers]
        nuclei = Nuclei(nucleus_rows, logits, distributions=self._distributions) if nucleus_rows else None
        parts = [self._sample_piece(piece, logits, chains, masks, nuclei) for piece in self._pieces]
        joined = (torch.cat(column)[self._order] for column in zip(*parts, strict=True))
        tokens, self.last_logprobs = joined if len(parts) > 1 else parts[0]
        if self._penalized and chains is None:
            self._count(tokens)

        draws = Draws(to_host(tokens), to_host(self.last_logprobs))
        if self._top:
            draws.top, draws.top_rows = to_host(self._shared_top(logits)), self._top_rows
        if self._wide_rows:
            draws.wide_top = self._wide_top(logits)
        if nuclei:
            nuclei.hand_to(draws)
            if self.device.type == "cuda":
                self._unread = weakref.ref(draws), torch.cuda.Event()
                self._unread[1].record()
        return tokens, draws

    def _shared_top(self, logits: torch.Tensor) -> torch.Tensor:
        """Return the table `Draws.top` on the device, which is computed one memory slice at a time."""
        slices = self._top_index.split(rows_at_once(self.vocab_size, 16))
        values, ids = zip(*(self._log_softmax(logits[rows], rows).topk(self._top) for rows in slices), strict=True)
        return torch.stack((torch.cat(ids).int(), torch.cat(values).view(torch.int32)), 1)

    def _wide_top(self, logits: torch.Tensor) -> dict[int, tuple[torch.Tensor, torch.Tensor]]:
        """Start copying to the host the top logprobs of the rows that ask for very many, one memory slice at a time."""
        tops: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        for part in batched(self._wide_rows, rows_at_once(self.vocab_size, 16 + BYTES_PER_TOP_LOGPROB)):
            counts, rows = zip(*part, strict=True)
            index = to_device(torch.tensor(rows), self.device)
            values, ids = map(to_host, self._log_softmax(logits[index], index).topk(counts[0]))
            tops |= {row: (ids[number], values[number]) for number, row in enumerate(rows)}
        return tops

    def _make_room(self, slots: list[int]) -> None:
        """Move the previous step's nuclei to the host if that step or this one returns whole nucleus distributions.

        The device has no room for two steps' distributions. The forward pass is queued by now, so the device stays busy
        during the wait.
        """
        if self._unread is None:
            return
        reference, done = self._unread
        coming = (self._requests[slot].return_nucleus_distribution for slot in slots)
        if (draws := reference()) and (draws.kept_logprobs is not None or any(coming)):
            done.synchronize()
            draws.leave_device()
        self._unread = None

    def _sample_piece(
        self,
        piece: Piece,
        logits: torch.Tensor,
        chains: Chains | None,
        masks: torch.Tensor | None,
        nuclei: Nuclei | None,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the tokens of a piece and their logprobs. The other arguments are those of the whole batch."""
        slots = piece.slots
        needs = piece.needs
        allowed = self._altered(piece, logits, chains, masks)
        normalizers = None
        if needs.cuts:
            allowed, normalizers = self._truncate(allowed, slots)
        if piece.filters:
            piece.filters.apply_min_p(allowed, self._tables["temperature"][slots])
        tokens, within = self.draw(allowed, slots, None if chains is None else piece.take(chains.ahead))
        reported = within
        if self.invariant and (needs.nucleus or self._in_nucleus is not None):
            reported = self._invariant_logprobs(allowed, tokens, slots)
        if nuclei and needs.nucleus:
            temperature, greedy = (self._tables[name][slots] for name in ("temperature", "greedy"))
            nuclei.add(piece.rows, allowed, tokens, reported, temperature, greedy)
        del allowed

        drawn_from_the_models = not (needs.altered or self.raw_logprobs)
        if self.invariant:
            logprobs = self._invariant_logprobs(piece.take(logits), tokens, slots)
        elif drawn_from_the_models and not needs.cuts:
            logprobs = within
        elif drawn_from_the_models and normalizers is not None:
            scaled = (logits[piece.rows, tokens] - normalizers[:, 0]) / self._tables["temperature"][slots]
            logprobs = scaled - normalizers[:, 1]
        else:
            slices = zip(*(x.split(rows_at_once(self.vocab_size, 16)) for x in (piece.rows, tokens)), strict=True)
            logprobs = torch.cat([_pick(self._log_softmax(logits[rows], rows), picked) for rows, picked in slices])
        if piece.filters:
            logprobs = logprobs.masked_fill(~within.isfinite() & ~logprobs.isnan(), -torch.inf)
        if self._in_nucleus is not None:  # A failed row keeps its mark, and a nucleus of one token is certain.
            reported = reported.masked_fill(self._tables["greedy"][slots], 0)
            logprobs = reported.where(piece.take(self._in_nucleus) & logprobs.isfinite(), logprobs)
        return tokens, logprobs

    def _altered(
        self, piece: Piece, logits: torch.Tensor, chains: Chains | None, masks: torch.Tensor | None
    ) -> torch.Tensor:
        """Return the logits of a piece with their penalties, biases and masks."""
        altered = piece.take(logits).float() if piece.needs.float32 else piece.take(logits)
        if piece.penalties:
            drawn = self._tables["draw"][piece.slots]
            drafts = None
            if chains is not None:
                ahead = piece.take(chains.ahead)
                drawn += ahead
                proposed = chains.inputs[piece.take(chains.siblings)[:, 1:]]
                drafts = proposed, torch.arange(proposed.shape[1], device=self.device) < ahead[:, None]
            self.penalties.penalize(piece.penalties, altered, drawn, drafts)
        if piece.filters:
            piece.filters.bias_and_mask(altered, masks)
        return altered

    def _count(self, tokens: torch.Tensor, times: torch.Tensor | None = None) -> None:
        self.penalties.count(tokens, times)
        if self.penalties.end_step():
            self._rows = None  # A row now belongs to another piece.

    def advance(self, slots: torch.Tensor, counts: torch.Tensor) -> None:
        """Advance the RNG counters of `slots` by `counts`. A CUDA graph can capture this."""
        self._tables["draw"][slots] += counts  # A slot that is named several times moves once.

    def penalize_kept(self, tokens: torch.Tensor, chains: Chains, counts: torch.Tensor) -> None:
        """Add the tokens that each request keeps after verifying its draft tokens to the penalty counts.

        A request keeps the first `counts[slot]` of its `tokens`, which `sample` has just returned.
        """
        if self._penalized:
            kept = torch.arange(chains.siblings.shape[1], device=self.device) < counts[self._slots, None]
            self._count(tokens[chains.siblings], kept)

    def _truncate(self, logits: torch.Tensor, slots: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return the logits with -inf outside top-k and top-p, and the softmax normalizers of the untruncated distribution.

        Only the Triton kernel computes the normalizers. Without it, they are None.
        """
        tables = [self._tables[name] for name in ("temperature", "top_k", "top_p")]
        if self.fused and logits.dtype == torch.bfloat16:  # Penalized and biased logits are float32.
            from megatron_rollout.kernels.top_k_top_p import truncate

            return truncate(logits, slots, *tables)
        size = rows_at_once(self.vocab_size, 64)  # Most of that is the sort's own buffers.
        slices = zip(logits.split(size), *(table[slots].split(size) for table in tables), strict=True)
        outside = torch.cat([apply_top_k_top_p(x.float() / t[:, None], k, p).isneginf() for x, t, k, p in slices])
        return logits.masked_fill(outside, -torch.inf), None

    def draw(
        self, logits: torch.Tensor, slots: torch.Tensor, ahead: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Sample and return tokens and logprobs [n] at each request's temperature, without truncation or penalties.

        Args:
            logits: [n, at least the vocabulary].
            slots: int64 [n], on the device. These requests must have been in a call of `sample`.
            ahead: int64 [n], how many random numbers to skip. If it is given, the generators do not advance.
        """
        tables = self.generators
        if self.fused:
            from megatron_rollout.kernels.sampling import sample

            tokens = torch.empty(len(slots), dtype=torch.long, device=self.device)
            temperature, greedy, seed, draw = tables
            arguments = logits, slots, temperature, greedy, seed, draw, tokens, self.vocab_size, ahead, self.gumbel
            return tokens, sample(*arguments, bound_noise=self.bound_noise)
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
        """Return a function that gives the Gumbel noise with which these requests' next `count` tokens will be sampled.

        The requests must have been in a call of `sample`.

        Returns:
            A function of i < `count` and tokens [requests, a, b]. It gives their noise, in units of the unscaled logits.
        """
        temperature, greedy, seed, draw = (table[slots, None, None] for table in self.generators)
        bits = _random_bits(seed, draw + torch.arange(count, device=self.device).view(-1, 1, 1, 1))
        scale = temperature * ~greedy
        return lambda index, tokens: _token_noise(bits[index], tokens) * scale

    def _invariant_logprobs(self, logits: torch.Tensor, tokens: torch.Tensor, slots: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels.exact.logprobs import exact_logprobs

        return exact_logprobs(logits, tokens, self._tables["temperature"][slots], self.vocab_size)

    def _log_softmax(self, logits: torch.Tensor, requests: torch.Tensor) -> torch.Tensor:
        temperature = self._tables["temperature"][self._slots[requests], None]
        logits = logits.float()
        return (logits if self.raw_logprobs else logits / temperature).log_softmax(-1)


def _pick(rows: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    return rows.gather(1, tokens[:, None])[:, 0]


def apply_top_k_top_p(logits: torch.Tensor, top_k: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Return logits [n, vocabulary] with -inf outside each row's top-k (0 is off) and, within it, its top-p nucleus.

    A negative top-p is a fraction of the whole distribution, and a positive one a fraction of the top-k.
    """
    ordered, order = logits.sort(dim=-1, descending=True, stable=True)
    rank = torch.arange(logits.shape[-1], device=logits.device)
    outside = (top_k[:, None] > 0) & (rank >= top_k[:, None])
    before = ordered.masked_fill(outside & (top_p[:, None] >= 0), -torch.inf).softmax(-1)
    before = before.cumsum(-1) - before
    outside |= (before >= top_p[:, None].abs()) & (top_p[:, None] < 1)
    outside[:, 0] = False
    return torch.full_like(logits, -torch.inf).scatter_(-1, order, ordered.masked_fill(outside, -torch.inf))
