"""Sampling with a random generator per request.

A token's random number is a hash of the request's seed and the token's index in the response. It does not depend on the
cell, the batch, the chunking of the prefill or a preemption. The token is found by inverting the cumulative distribution,
with Triton kernels on a GPU and with torch elsewhere.

Logprobs are log_softmax(logits / temperature) before top-k, top-p and penalties, which is what training recomputes. Greedy
requests, and all requests of an engine with raw logprobs, report log_softmax(logits).
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from megatron.core.inference.sampling.base import Sampling

from megatron_rollout.device import to_device, to_host
from megatron_rollout.engine.penalties import Penalties
from megatron_rollout.types import SamplingParams

_MIX = (-7046029254386353131, -4658895280553007687, -7723592293110705685)  # splitmix64's constants as signed int64
_MASK = (1 << 64) - 1
_BELOW_ONE = (1 << 24) - 1.0  # the largest number plus a half would round up to 2^24


def _shift(x: torch.Tensor, bits: int) -> torch.Tensor:
    """Shift int64 right, filling with zeros."""
    return (x >> bits) & ((1 << (64 - bits)) - 1)


def uniform(seed: torch.Tensor, draw: torch.Tensor) -> torch.Tensor:
    """Return number `draw` of each seed's sequence as float32 in (0, 1). The generator is splitmix64 and has no state."""
    x = seed + draw * _MIX[0]
    x = (x ^ _shift(x, 30)) * _MIX[1]
    x = (x ^ _shift(x, 27)) * _MIX[2]
    x = x ^ _shift(x, 31)
    return (_shift(x, 40).float() + 0.5).clamp(max=_BELOW_ONE) / (1 << 24)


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


@dataclass
class Draws:
    """The results of sampling one batch. They may be read once the device has finished the step.

    Attributes:
        tokens: [n], on the host.
        logprobs: [n], on the host.
        top: The ids and the logprobs of the likeliest tokens, [n, most requested], on the host.
        kept: The rows that return their nucleus, its mask [rows, vocabulary] on the device, and the logprobs of all
            tokens within their nuclei, [n], on the host.
    """

    tokens: torch.Tensor
    logprobs: torch.Tensor
    top: tuple[torch.Tensor, torch.Tensor] | None = None
    kept: tuple[list[int], torch.Tensor, torch.Tensor] | None = None

    def top_logprobs(self, row: int, count: int) -> tuple[tuple[int, float], ...]:
        assert self.top is not None
        ids, logprobs = (part.numpy()[row, :count].tolist() for part in self.top)
        return tuple(zip(ids, logprobs, strict=True))

    @functools.cached_property
    def nuclei(self) -> dict[int, tuple[bytes, float]]:
        """For each row that asked, the int32 ids that top-k and top-p kept, and its token's logprob among them."""
        assert self.kept is not None
        rows, mask, logprobs = self.kept
        with torch.cuda.stream(_side_stream()):  # the engine's stream is busy with the next step
            index, ids = mask.nonzero().int().cpu().numpy().T
        parts = np.split(ids, index.searchsorted(np.arange(1, len(rows))))
        return {row: (part.tobytes(), p) for row, part, p in zip(rows, parts, logprobs[rows].tolist(), strict=True)}


@functools.cache
def _side_stream() -> torch.cuda.Stream:
    return torch.cuda.Stream()


class RequestSampler(Sampling):
    """Samples each row with the parameters and the generator of its request, which is known by its slot.

    It also implements megatron-core's `Sampling` interface, where a request's id is its slot.

    Args:
        vocab_size: The true size. Logits beyond it are padding and are never drawn.
        device: Where the logits are.
        raw_logprobs: Report logprobs at temperature 1.
        invariant: Compute logprobs with the batch-invariant kernel that training uses too.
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
        self._tables = {
            name: torch.zeros(0, dtype=dtype, device=device)
            for name, dtype in zip(_Parameters._fields, types, strict=True)
        }
        self.penalties = Penalties(vocab_size, device)
        self._requests: dict[int, SamplingParams] = {}
        self._parameters: dict[int, _Parameters] = {}
        self._new: list[int] = []  # slots that the device tables do not have yet
        # The current batch, and what any of its rows needs.
        self._rows: list[int] | None = None
        self._slots = torch.empty(0, dtype=torch.long, device=device)
        self._penalized = self._cuts = False
        self._top = 0
        self._nucleus_rows: list[int] = []
        self._logprobs: torch.Tensor | None = None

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

    def _column(self, name: str) -> torch.Tensor:
        return self._tables[name][self._slots]

    def sample(self, logits: torch.Tensor, slots: list[int]) -> tuple[torch.Tensor, Draws]:
        """Draw a token for each row of `logits` without waiting for the device.

        Returns:
            The tokens on the device, and everything that the host needs.
        """
        self._enter(slots)
        allowed = logits = logits[:, : self.vocab_size]
        if self._penalized:
            allowed = self.penalties.apply(logits, self._column("draw"))
        normalizers = None
        if self._cuts:
            allowed, normalizers = self._truncate(allowed)
        if self.fused:
            tokens = torch.empty(len(slots), dtype=torch.long, device=self.device)
            within = self._draw_fused(allowed, tokens)
        else:
            tokens = self._draw_tokens(allowed)
            within = _pick((allowed.float() / self._column("temperature")[:, None]).log_softmax(-1), tokens)
            self._tables["draw"][self._slots] += 1
        if self._penalized:
            self.penalties.count(tokens)

        if self.invariant:
            self._logprobs = self._invariant_logprobs(logits, tokens)
        elif allowed is logits and not self.raw_logprobs:
            self._logprobs = within
        elif normalizers is not None and not self.raw_logprobs:
            self._logprobs = (_pick(logits, tokens) - normalizers[:, 0]) / self._column("temperature") - normalizers[
                :, 1
            ]
        else:
            self._logprobs = _pick(self._log_softmax(logits), tokens)
        draws = Draws(to_host(tokens), to_host(self._logprobs))
        if self._top:
            top = self._log_softmax(logits).topk(self._top)
            draws.top = to_host(top.indices), to_host(top.values)
        if self._nucleus_rows:
            greedy, rows = self._column("greedy"), to_device(torch.tensor(self._nucleus_rows), self.device)
            mask = ((allowed > -torch.inf) & ~greedy[:, None]).scatter_(1, tokens[:, None], True)
            draws.kept = self._nucleus_rows, mask[rows], to_host(within.masked_fill(greedy, 0))
        return tokens, draws

    def _truncate(self, logits: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Apply top-k and top-p. The kernel also returns the normalizers of the whole distribution."""
        if self.fused and logits.dtype == torch.bfloat16:  # penalized logits are float32
            from megatron_rollout.kernels.top_k_top_p import truncate

            return truncate(logits, self._slots, *(self._tables[name] for name in ("temperature", "top_k", "top_p")))
        scaled = logits.float() / self._column("temperature")[:, None]
        slices = (
            x.split(64) for x in (scaled, self._column("top_k"), self._column("top_p"))
        )  # bounds the sort's memory
        outside = torch.cat([apply_top_k_top_p(*rows).isneginf() for rows in zip(*slices, strict=True)])
        return logits.masked_fill(outside, -torch.inf), None

    def _draw_fused(self, logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels.sampling import sample

        t = self._tables
        return sample(logits, self._slots, t["temperature"], t["greedy"], t["seed"], t["draw"], tokens, self.vocab_size)

    def _draw_tokens(self, logits: torch.Tensor) -> torch.Tensor:
        cumulative = (logits.float() / self._column("temperature")[:, None]).softmax(-1).cumsum_(-1)
        target = uniform(self._column("seed"), self._column("draw")) * cumulative[:, -1]
        # Take the first token whose cumulative probability passes the target. A token of probability 0 never does.
        tokens = torch.searchsorted(cumulative, target[:, None], right=True)[:, 0].clamp_(max=logits.shape[1] - 1)
        return torch.where(self._column("greedy"), logits.argmax(-1), tokens)

    def _invariant_logprobs(self, logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        from megatron_rollout.kernels.logprobs import logprobs

        return logprobs(logits, tokens, self._column("temperature"), self.vocab_size)

    def _log_softmax(self, logits: torch.Tensor, requests: torch.Tensor | slice = slice(None)) -> torch.Tensor:
        temperature = self._column("temperature")[requests, None]
        logits = logits[: len(temperature), : self.vocab_size].float()
        return (logits if self.raw_logprobs else logits / temperature).log_softmax(-1)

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
        """Implement `Sampling.sample_kernel`. Row i belongs to active request i of `context`."""
        if token_to_request_index is not None:
            raise NotImplementedError("megatron-core's speculative decoding needs several tokens per request")
        tokens, _draws = self.sample(
            logits[:n] if gather_indices is None else logits[gather_indices[:n]], _active(context)[:n]
        )
        return tokens if output is None else output.copy_(tokens)

    def log_probs_kernel(
        self, logits: torch.Tensor, context: Any, *, token_to_request_index: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Implement `Sampling.log_probs_kernel`: return logprobs [rows, vocabulary] at each request's temperature."""
        self._enter(_active(context))
        return self._log_softmax(logits, slice(None) if token_to_request_index is None else token_to_request_index)

    def take_logprobs(self) -> torch.Tensor | None:
        """Return the logprobs [n] of the tokens that were drawn last, once."""
        logprobs, self._logprobs = self._logprobs, None
        return logprobs

    def invariant_logprobs(self, logits: torch.Tensor, tokens: torch.Tensor, context: Any) -> torch.Tensor:
        """Return the batch-invariant logprobs [n] of one token for each active request of `context`."""
        self._enter(_active(context))
        return self._invariant_logprobs(logits, tokens)


def _active(context: Any) -> list[int]:
    return context.request_ids[context.paused_request_count : context.total_request_count].tolist()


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
