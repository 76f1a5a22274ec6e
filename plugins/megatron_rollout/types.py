"""Requests, outputs and errors shared by the driver, the HTTP APIs and the engine.

They hold plain values and can be pickled. This module imports neither torch, Ray nor megatron-core.
"""

from __future__ import annotations

import copy
import math
from array import array
from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from typing import Any, Self, cast

from megatron_rollout.logit_bias import LogitBias
from megatron_rollout.seeds import derive_seed

#: Lower temperatures mean greedy sampling, because dividing logits by them would overflow.
GREEDY_BELOW = 1e-6
#: The range to which `SamplingParams` limits these values, so that they fit the sampler's tensors and its float32
#: arithmetic. Values beyond it would act like its ends.
_EFFECTIVE_RANGES = {"temperature": (0, 1e20), "repetition_penalty": (1e-12, 1e12), "min_new_tokens": (0, 2**31 - 1)}
#: A generation call with this `text` or `model` gets a 400 that lists its fields, which shows what a router has
#: dropped.
FIELDS_PROBE = "megatron-rollout-fields:"


def several(value: Any) -> tuple[Any, ...]:
    """Convert None, a value, a collection, a tensor or an array to a tuple of plain values."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if value is None:
        return ()
    values = value if isinstance(value, list | tuple | set | frozenset) else (value,)
    return tuple(item.tolist() if hasattr(item, "tolist") else item for item in values)


@dataclass(frozen=True)
class PromptScoring:
    """What to compute for a prompt when `SamplingParams.prompt_logprobs` is set.

    Attributes:
        start: The first position to score. Position 0 has no logprob.
        top_k: How many of the most likely tokens to report per position.
        token_ids: Chosen tokens to score: one row per prompt position, or a single row for all positions.
        use_temperature: Whether the sampling temperature scales the logits, as it does for the response.
    """

    start: int = 1
    top_k: int = 0
    token_ids: tuple[tuple[int, ...], ...] = ()
    use_temperature: bool = True

    def token_ids_at(self, position: int) -> tuple[int, ...]:
        return self.token_ids[position if len(self.token_ids) > 1 else 0] if self.token_ids else ()

    @cached_property
    def _extremes(self) -> tuple[int, int, int]:
        """The lowest and highest id in `token_ids`, and its longest row. Cached, since every sample is checked with them."""
        rows = [row for row in self.token_ids if row] or [(0,)]
        return min(map(min, rows)), max(map(max, rows)), max(map(len, rows))

    def check(self, prompt_length: int, vocab_size: int) -> None:
        """Raise ValueError unless these options fit the prompt and the model."""
        if self.start < 1:
            raise ValueError(f"the first position to score must be at least 1, got {self.start}")
        if not 0 <= self.top_k <= vocab_size:
            raise ValueError(
                f"the number of top logprobs must be from 0 to the vocabulary size {vocab_size}, got {self.top_k}"
            )
        if len(self.token_ids) not in (0, 1, prompt_length):
            raise ValueError(
                f"got {len(self.token_ids)} lists of token ids to score for a prompt of {prompt_length} tokens; "
                "give one list per token, or a single list"
            )
        lowest, highest, longest = self._extremes
        if lowest < 0 or highest >= vocab_size:
            raise ValueError(f"token {lowest if lowest < 0 else highest} is outside the vocabulary of {vocab_size}")
        if longest > vocab_size:
            raise ValueError(f"{longest} token ids are more than the vocabulary of {vocab_size}; name each only once")


@dataclass(frozen=True)
class SamplingParams:
    """How to sample one response. Raises ValueError with every invalid value.

    Logprobs are log_softmax(logits / temperature) before penalties, biases, grammars, top-k, top-p and min-p, which is
    what training recomputes. Greedy sampling reports log_softmax(logits).

    Attributes:
        temperature: Values below `GREEDY_BELOW` mean greedy sampling.
        top_p: The nucleus mass. 1 disables it, and 0 keeps only the most likely token.
        top_k: The number of tokens kept. -1 and 0 disable it.
        max_new_tokens: The token budget. With 0 the prompt is only scored.
        stop, stop_token_ids: Strings and tokens that end the response. The last token stays in the response.
        ignore_eos: Whether to continue past the model's EOS tokens.
        seed: A token's random number depends only on the seed and the token's position in prompt and response, so the
            turns of an episode may share a seed. With None, each request gets a new one.
        top_logprobs: How many of the most likely tokens to report per generated token.
        prompt_logprobs: Whether to score the prompt, as `prompt_scoring` specifies.
        repetition_penalty: Divides positive and multiplies negative logits of tokens already in the response.
        frequency_penalty, presence_penalty: Subtracted from those logits, per occurrence and once.
        min_new_tokens: No token or stop string ends the response before it has this length.
        return_nucleus: Whether to report the tokens from which each token was drawn.
        return_nucleus_distribution: Whether to report the logprobs of those tokens too. It implies `return_nucleus`.
        pack_top_logprobs: Whether to report top logprobs in `packed_top_logprobs`, which takes a tenth of the memory.
        min_p: Removes the tokens that are less than this many times as likely as the likeliest one.
        logit_bias: (token id, bias) pairs, or a mapping. Biases are added to the logits before the temperature.
        json_schema, regex, grammar: At most one of these constrains the response: a JSON schema as text, a regular
            expression, or a grammar in GBNF or llguidance's Lark syntax.
        reasoning_state: "open" if the prompt ends inside `<think>`, and "optional" if the response may begin with that tag.
            A grammar then applies only after `</think>`.
        thinking_token_budget: After so many tokens of reasoning, `</think>` is forced. It needs `reasoning_state`.
        top_p_first: Whether `top_p` applies to the whole distribution, as in SGLang. Otherwise it applies to the
            `top_k` tokens, as in NeMo RL, vLLM and transformers, which keeps fewer.
        logprobs_in_nucleus: Whether a token's logprob is instead the one with which it was drawn, as in the output's
            `nucleus_logprobs`. Greedy sampling, top logprobs and prompt logprobs are not affected.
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
    return_nucleus: bool = False
    prompt_scoring: PromptScoring = PromptScoring()
    _: KW_ONLY
    return_nucleus_distribution: bool = False
    pack_top_logprobs: bool = False
    min_p: float = 0.0
    logit_bias: tuple[tuple[int, float], ...] = ()
    json_schema: str | None = None
    regex: str | None = None
    grammar: str | None = None
    reasoning_state: str = "none"
    thinking_token_budget: int | None = None
    top_p_first: bool = False
    logprobs_in_nucleus: bool = False

    def __post_init__(self) -> None:
        for name in ("stop", "stop_token_ids"):  # A single value is accepted as well.
            object.__setattr__(self, name, several(getattr(self, name)))
        if not isinstance(self.logit_bias, LogitBias):
            object.__setattr__(self, "logit_bias", LogitBias(dict(self.logit_bias or ()).items()))
        object.__setattr__(self, "return_nucleus", self.return_nucleus or self.return_nucleus_distribution)
        problems = list(self._constraint_problems())
        if not math.isfinite(self.temperature) or self.temperature < 0:
            problems.append(f"temperature must be a finite number >= 0, got {self.temperature}")
        for name in ("top_p", "min_p"):
            if not 0 <= getattr(self, name) <= 1:
                problems.append(f"{name} must be in [0, 1], got {getattr(self, name)}")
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
        for name, (least, most) in _EFFECTIVE_RANGES.items():
            if not least <= (value := getattr(self, name)) <= most:
                object.__setattr__(self, name, min(max(value, least), most))

    def _constraint_problems(self) -> Iterator[str]:
        if self.biases.problem:
            yield self.biases.problem
        grammars = [name for name in ("json_schema", "regex", "grammar") if getattr(self, name) is not None]
        if len(grammars) > 1:
            yield f"only one of {' and '.join(grammars)} may be set"
        for name in grammars:
            if not isinstance(getattr(self, name), str):
                yield f"{name} must be a string, got {type(getattr(self, name)).__name__}"
        if grammars and (self.min_new_tokens or self.ignore_eos):
            yield f"{grammars[0]} decides where the response may end; leave out min_new_tokens and ignore_eos"
        if self.reasoning_state not in ("none", "optional", "open"):
            yield f"reasoning_state must be 'none', 'optional' or 'open', got {self.reasoning_state!r}"
        if (budget := self.thinking_token_budget) is not None and (budget < 0 or self.reasoning_state == "none"):
            yield f"thinking_token_budget must be >= 0 and needs a reasoning_state other than 'none', got {budget}"

    def with_seed(self, seed: int | None) -> Self:
        """Return a copy with another seed. Unlike `dataclasses.replace`, this validates nothing again."""
        object.__setattr__(seeded := copy.copy(self), "seed", seed)
        return seeded

    @property
    def biases(self) -> LogitBias:
        return cast(LogitBias, self.logit_bias)

    @property
    def constrained(self) -> bool:
        """Whether a grammar or a thinking budget decides which tokens may follow."""
        return (self.json_schema, self.regex, self.grammar, self.thinking_token_budget) != (None,) * 4

    @property
    def greedy(self) -> bool:
        return self.temperature < GREEDY_BELOW

    @property
    def penalised(self) -> bool:
        """Whether a repetition, frequency or presence penalty or `min_new_tokens` makes the logits depend on past tokens."""
        penalties = (self.repetition_penalty, self.frequency_penalty, self.presence_penalty, self.min_new_tokens)
        return penalties != (1, 0, 0, 0)


@dataclass(frozen=True)
class PromptImage:
    """A resized image and its position in a prompt, as `model.vision.processor.ImageProcessor` produces it.

    Attributes:
        start: The index of its first placeholder in the prompt.
        rows, columns: Its size in tokens.
        patch_shape: The processor's patch size, merge size and temporal patch size.
        mean, std: The normalization of each color channel, on the scale of `pixels`.
        digest: Identifies the image, whatever its `start`.
        pixels: uint8 [patches, 3, patch size, patch size], an eighth of the size of the processor's float32 output.
    """

    start: int
    rows: int
    columns: int
    patch_shape: tuple[int, int, int]
    mean: tuple[float, ...]
    std: tuple[float, ...]
    digest: bytes
    pixels: bytes = field(repr=False)

    @property
    def tokens(self) -> int:
        """The number of tokens that the image takes in the prompt."""
        return self.rows * self.columns

    @property
    def end(self) -> int:
        """The index after the image's last placeholder."""
        return self.start + self.tokens


@dataclass(frozen=True)
class GenerationRequest:
    """One sample to generate.

    Attributes:
        request_id: Unique among the requests in flight.
        group: Shared by the samples of one prompt, so that they go to the cell that has it in its prefix cache.
        output_ids, logprobs, weight_versions: What an aborted run of this sample generated. The engine continues from
            there with the rest of `sampling.max_new_tokens`.
        images: The images of the prompt, in order.
        cache_salt: Only requests with the same salt share entries of the prefix cache.
    """

    request_id: str
    prompt_ids: tuple[int, ...]
    sampling: SamplingParams = field(default_factory=SamplingParams)
    group: str | None = None
    output_ids: tuple[int, ...] = ()
    logprobs: tuple[float, ...] = ()
    weight_versions: tuple[tuple[int, int], ...] = ()
    images: tuple[PromptImage, ...] = ()
    cache_salt: str = ""

    @property
    def cost(self) -> int:
        """The maximum tokens of this request, prompt plus response. The dispatcher balances the load of cells by it."""
        return len(self.prompt_ids) + self.sampling.max_new_tokens

    def ended(self, finish_reason: str, **rest: Any) -> GenerationOutput:
        """Return an output that ends this request without any new tokens. `rest` sets further fields of the output."""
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
    """The tokens that a streaming request gained. Only `weight_versions` covers the whole response so far."""

    request_id: str
    output_ids: tuple[int, ...]
    logprobs: tuple[float, ...]
    # Each token has ((id, logprob), ...), most likely first.
    top_logprobs: tuple[tuple[tuple[int, float], ...], ...] = ()
    weight_versions: tuple[tuple[int, int], ...] = ()
    nucleus: tuple[bytes, ...] = ()
    nucleus_logprobs: tuple[float, ...] = ()
    packed_top_logprobs: tuple[bytes, ...] = ()  # These two are as in `GenerationOutput`.
    nucleus_distributions: tuple[bytes, ...] = ()


@dataclass(frozen=True)
class DraftCounts:
    """Speculative decoding's counts of decode steps, proposed draft tokens and accepted draft tokens. Supports `+`."""

    steps: int = 0
    proposed: int = 0
    accepted: int = 0

    def __add__(self, other: DraftCounts) -> DraftCounts:
        return DraftCounts(self.steps + other.steps, self.proposed + other.proposed, self.accepted + other.accepted)

    @property
    def accept_rate(self) -> float:
        return self.accepted / max(1, self.proposed)

    @property
    def tokens_per_step(self) -> float:
        """The mean number of tokens that a request got from a decode step."""
        return 1 + self.accepted / max(1, self.steps)


@dataclass(frozen=True)
class PrefillCounts:
    """Prefill counters that show whether multi-turn conversations thrash the prefix cache. Supports `+`.

    Attributes:
        tokens: The tokens that were prefilled, without those from the prefix cache.
        repeated_tokens: Those of them that were computed before, for a previous turn or before a preemption.
        held_requests: The requests that are being held back, so that running conversations stay cached.
        returned_turns, overdue_turns: The turns that continued a conversation, and those held for as long as allowed.
        episodes_that_fit: How many episodes could run at a time without evicting each other.
    """

    tokens: int = 0
    repeated_tokens: int = 0
    held_requests: int = 0
    returned_turns: int = 0
    overdue_turns: int = 0
    episodes_that_fit: int = 0

    def __add__(self, other: PrefillCounts) -> PrefillCounts:
        return PrefillCounts(*(count + vars(other)[name] for name, count in vars(self).items()))


@dataclass(frozen=True)
class GenerationOutput:
    """The result of one request. `output_ids` and `logprobs` have equal lengths; bytes are little-endian.

    Attributes:
        finish_reason: "stop", "length", "abort" (with the partial response) or "error" (see `error`).
        matched_stop: The stop string or token id that ended the response.
        weight_versions: `((start, version), ...)`: the weight version of the response tokens from each start on.
        prompt_logprobs: [prompt tokens] if requested, with None before `PromptScoring.start`.
        routed_experts: With routing replay, the MoE experts of each token but the last: int32 [tokens, layers, top_k].
        indexer_topk: With indexer replay, the same for the positions that each token attended to, padded with -1.
        nucleus: For each token that this call generated, the int32 ids that it was drawn from.
        nucleus_logprobs: The logprob with which each of those tokens was drawn: with penalties and biases, and
            renormalized over its nucleus.
        nucleus_distributions: The same for all tokens of each nucleus, as float32.
        packed_top_logprobs: For each token, the int32 ids of the likeliest tokens, followed by their float32 logprobs.
        prompt_top_ids, prompt_top_logprobs: int32 and float32 [scored positions, `PromptScoring.top_k`], best first.
        prompt_chosen_logprobs: The float32 logprobs of `PromptScoring.token_ids`, concatenated over the scored
            positions.
        images: The images of the prompt, in outputs that were captured with `capture_media`.
        drafts: What speculative decoding did in this call. All counts are zero without it.
        cache_version: With `prefix_cache_versions`, the oldest weight version of the KV cache that this call used.
        queue_s, decode_s: The seconds until the request's first step, and from its first token to its end.
        preemptions: How often the request lost its KV blocks.
        prompt_version: The weight version that scored the prompt, or that computed it for a request without tokens.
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
    nucleus: tuple[bytes, ...] = ()
    nucleus_logprobs: tuple[float, ...] = ()
    prompt_top_ids: bytes = b""
    prompt_top_logprobs: bytes = b""
    prompt_chosen_logprobs: bytes = b""
    images: tuple[PromptImage, ...] = ()
    drafts: DraftCounts = field(default=DraftCounts(), compare=False)
    nucleus_distributions: tuple[bytes, ...] = ()
    packed_top_logprobs: tuple[bytes, ...] = ()
    indexer_topk: bytes | None = None
    cache_version: int | None = None
    queue_s: float = field(default=0.0, compare=False)
    decode_s: float = field(default=0.0, compare=False)
    preemptions: int = field(default=0, compare=False)
    prompt_version: int | None = field(default=None, compare=False)


def unpacked_top(row: bytes) -> Iterator[tuple[int, float]]:
    """Yield the (token id, logprob) pairs of one entry of `GenerationOutput.packed_top_logprobs`."""
    return zip(array("i", row[: len(row) // 2]), array("f", row[len(row) // 2 :]), strict=True)


class ContextOverflow(ValueError):
    """A request does not fit the context. Agent libraries recognize this by the first words of the message."""

    @classmethod
    def of(cls, limit: int, problem: str, remedy: str = "shorten it") -> ContextOverflow:
        return cls(f"This model's maximum context length is {limit} tokens, but {problem}; {remedy}")


class EngineFailed(RuntimeError):
    """The cell's engine failed; the message holds the first cause."""


class CommandError(RuntimeError):
    """A command failed on at least one rank of the cell; the message names rank and cause."""


class OtherRankFailed(RuntimeError):
    """This rank completed its part of a command, but another rank of the cell failed."""


@dataclass(frozen=True)
class RolloutSpec:
    """What every rank of a rollout cell is built from.

    Attributes:
        engine: A `config.EngineConfig`.
        load_weights: Whether to load the checkpoint as version 0. Otherwise the cell waits for its first refit.
        releasable_weights: Whether the weights' GPU memory can be released while the cell sleeps.
        trust_remote_code: Whether to run tokenizer code that comes with the checkpoint.
        tokenizer_path: The directory of the tokenizer, if it is not the checkpoint's.
        attention_dp: The attention DP groups into which the `tp` ranks of a server are divided. The sizes in `engine`
            are those of one group.
        discard_weights: Whether released weights are discarded instead of offloaded.
    """

    hf_checkpoint: str
    engine: Any
    tp: int = 1
    pp: int = 1
    sequence_parallel: bool = False
    load_weights: bool = True
    releasable_weights: bool = False
    trust_remote_code: bool = False
    _: KW_ONLY
    tokenizer_path: str | None = None
    attention_dp: int = 1
    discard_weights: bool = False

    @property
    def attention_tp(self) -> int:
        """The TP ranks of one attention DP group, which shard all weights but the experts."""
        return self.tp // self.attention_dp


@dataclass(frozen=True)
class CellFailed:
    """Reports that a cell's engine failed and that its requests in flight are lost."""

    cause: str


def sample_seed(rollout_seed: int, rollout_id: int, sample_index: int, draw: int = 0) -> int:
    """Derive a sample's 63-bit seed from the run's seed, the rollout, the sample and its attempt."""
    return derive_seed(rollout_seed, rollout_id, sample_index, draw)


def check_version(version: object, newest: int) -> None:
    """Raise ValueError unless `version` is a non-negative integer that is not below `newest`."""
    if isinstance(version, bool) or not isinstance(version, int) or version < 0:
        raise ValueError(f"a weight version must be an integer >= 0, got {version!r}")
    if version < newest:
        raise ValueError(f"weight version {version} is below the newest one, {newest}: versions cannot decrease")


# A message from a cell to its driver.
Item = GenerationOutput | TokenDelta | CellFailed
