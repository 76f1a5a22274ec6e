"""What crosses the border between a rollout cell's processes and its owner. Light: neither torch, ray nor megatron-core.

Every layer speaks these, from the driver down to the engine and both HTTP wires. They pickle, and hold plain values only.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass, field
from typing import Any

#: Temperatures below it are 0: dividing logits by them would overflow.
GREEDY_BELOW = 1e-6


def several(value: Any) -> tuple[Any, ...]:
    """One value or several, of a tensor or an array as well, as a tuple of plain ones. None is none at all."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if value is None:
        return ()
    values = value if isinstance(value, list | tuple | set | frozenset) else (value,)
    return tuple(one.tolist() if hasattr(one, "tolist") else one for one in values)


@dataclass(frozen=True)
class SamplingParams:
    """How to sample one response.

    temperature: 0 (or below `GREEDY_BELOW`) means greedy (argmax); negative or not finite is refused. Logprobs are those
        of the distribution that was sampled from after temperature and before top-p/top-k cut it:
        log_softmax(logits / temperature); under greedy, log_softmax(logits). That is what training recomputes.
    top_p: nucleus, in (0, 1]; 1 is off. 0 is defined as "the most likely token only".
    top_k: number of tokens kept; -1 or 0 is off.
    max_new_tokens: most tokens to generate (0 is allowed: the prompt is scored and nothing is generated).
    stop: strings; generation ends when one appears in the text. stop_token_ids: ids that end it beside the
        tokenizer's EOS (`ignore_eos` turns the latter off). The token that ended it is part of the response.
    seed: noise of this sample; the same seed draws the same noise on whatever cell the sample runs. None: the
        engine draws one.
    top_logprobs: how many alternatives to report with each token.
    prompt_logprobs: also score the prompt.
    repetition_penalty: divides (negative ones: multiplies) the logits of tokens that the response has already; 1 is off.
    frequency_penalty, presence_penalty: taken off them, once for each time they are there and once for all.
    min_new_tokens: before so many, no token ends the response.
    """

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = -1
    max_new_tokens: int = 128
    stop: tuple[str, ...] = ()
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    seed: int | None = None
    top_logprobs: int = 0
    prompt_logprobs: bool = False
    repetition_penalty: float = 1.0
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    min_new_tokens: int = 0

    def __post_init__(self) -> None:
        for name in ("stop", "stop_token_ids"):  # a single string is not its letters
            object.__setattr__(self, name, several(getattr(self, name)))
        problems = []
        if not math.isfinite(self.temperature) or self.temperature < 0:
            problems.append(f"temperature must be a finite number >= 0, got {self.temperature}")
        if not 0 <= self.top_p <= 1:
            problems.append(f"top_p must be in [0, 1], got {self.top_p}")
        if self.top_k < -1:
            problems.append(f"top_k must be -1 (off), 0 (off) or positive, got {self.top_k}")
        for name in ("max_new_tokens", "min_new_tokens", "top_logprobs"):
            if getattr(self, name) < 0:
                problems.append(f"{name} must be >= 0, got {getattr(self, name)}")
        if any(not s for s in self.stop):
            problems.append("stop strings must not be empty")
        if not 0 < self.repetition_penalty < math.inf:
            problems.append(f"repetition_penalty must be a finite number > 0, got {self.repetition_penalty}")
        for name in ("frequency_penalty", "presence_penalty"):
            if not -2 <= getattr(self, name) <= 2:
                problems.append(f"{name} must be in [-2, 2], got {getattr(self, name)}")
        if problems:
            raise ValueError("; ".join(problems))

    @property
    def greedy(self) -> bool:
        return self.temperature < GREEDY_BELOW

    @property
    def penalised(self) -> bool:
        """Whether what the response has already changes how it goes on."""
        penalties = (self.repetition_penalty, self.frequency_penalty, self.presence_penalty, self.min_new_tokens)
        return penalties != (1, 0, 0, 0)


@dataclass(frozen=True)
class GenerationRequest:
    """One sample to generate.

    request_id: unique among the requests in flight. group: samples of one prompt share it (prefix affinity).
    output_ids/logprobs/weight_versions: what an aborted earlier run of this sample had generated already; the engine
    goes on from there with what is left of `sampling.max_new_tokens`.
    """

    request_id: str
    prompt_ids: tuple[int, ...]
    sampling: SamplingParams = field(default_factory=SamplingParams)
    group: str | None = None
    output_ids: tuple[int, ...] = ()
    logprobs: tuple[float, ...] = ()
    weight_versions: tuple[tuple[int, int], ...] = ()

    @property
    def cost(self) -> int:
        """Tokens this request may still put through an engine: what the router balances."""
        return len(self.prompt_ids) + self.sampling.max_new_tokens

    def ended(self, finish_reason: str, **rest: Any) -> GenerationOutput:
        """The output of this request if nothing more comes of it than it has already. rest: other fields of it."""
        return GenerationOutput(
            request_id=self.request_id,
            prompt_ids=self.prompt_ids,
            output_ids=self.output_ids,
            logprobs=self.logprobs,
            weight_versions=self.weight_versions,
            finish_reason=finish_reason,
            **rest,
        )


@dataclass(frozen=True)
class TokenDelta:
    """Tokens that a request gained since the last delta (streaming). weight_versions: of the whole response so far."""

    request_id: str
    output_ids: tuple[int, ...]
    logprobs: tuple[float, ...]
    top_logprobs: tuple[tuple[tuple[int, float], ...], ...] = ()  # per token: ((id, logprob), ...) best first
    weight_versions: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True)
class GenerationOutput:
    """What became of one request. `output_ids` and `logprobs` always have equal lengths.

    weight_versions: spans ((start, version), ...): output tokens from `start` (0-based, within the response) up to the
        next span were produced by `version`. Never empty if there is a token.
    finish_reason: "stop", "length", "abort" (with what was generated so far) or "error" (see `error`). matched_stop: the
        stop string or token id that ended it.
    prompt_logprobs: [len(prompt)], first None, if asked for.
    routed_experts: numbers of the experts that each token but the last went through, int32 [tokens, layers, k] as bytes,
        where the engine notes them.
    """

    request_id: str
    prompt_ids: tuple[int, ...]
    output_ids: tuple[int, ...] = ()
    logprobs: tuple[float, ...] = ()
    finish_reason: str = "stop"
    matched_stop: str | int | None = None
    weight_versions: tuple[tuple[int, int], ...] = ()
    top_logprobs: tuple[tuple[tuple[int, float], ...], ...] = ()
    prompt_logprobs: tuple[float | None, ...] | None = None
    cached_tokens: int = 0
    routed_experts: bytes | None = None
    error: str | None = None
    cell: int | None = None


class EngineFailed(RuntimeError):
    """The cell's engine failed; the message holds the first cause."""


class CommandError(RuntimeError):
    """A command failed on at least one rank of the cell; the message names rank and cause."""


class OtherRankFailed(RuntimeError):
    """Another rank of this cell failed its part of a command, for the cause in the message; this one did its own."""


@dataclass(frozen=True)
class RolloutSpec:
    """What every rank of a rollout cell is built from.

    engine: a `config.EngineConfig`. load_weights: as version 0, False leaves them to the first refit; the cell serves
    nothing before it. releasable_weights: their memory can be given back while the cell sleeps (colocated, with a model
    of its own). trust_remote_code: run a tokenizer that comes as code with the checkpoint.
    """

    hf_checkpoint: str
    engine: Any
    tp: int = 1
    pp: int = 1
    sequence_parallel: bool = False
    load_weights: bool = True
    releasable_weights: bool = False
    trust_remote_code: bool = False


@dataclass(frozen=True)
class CellFailed:
    """The cell's engine failed with `cause`; what it had in flight will not come."""

    cause: str


def sample_seed(rollout_seed: int, rollout_id: int, sample_index: int, draw: int = 0) -> int:
    """63-bit seed of one sample: a hash of the run's seed, the rollout, the sample and how often it was drawn anew."""
    key = f"{rollout_seed}/{rollout_id}/{sample_index}/{draw}".encode()
    return int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "big") >> 1


def check_version(version: object, newest: int) -> None:
    """Raises ValueError unless `version` is an integer >= 0 (no bool) and not below `newest`: versions only grow."""
    if isinstance(version, bool) or not isinstance(version, int) or version < 0:
        raise ValueError(f"a weight version is an integer >= 0, got {version!r}")
    if version < newest:
        raise ValueError(f"weight version {version} is below the newest one, {newest}: versions only grow")


#: What a cell has for its driver.
Item = GenerationOutput | TokenDelta | CellFailed
