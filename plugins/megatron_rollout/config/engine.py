"""The settings of an engine, each with its flag."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, fields, replace
from typing import Any

from megatron_rollout.config.flags import Flag, Number, count, flags_of, natural, one_of, option, positive, raise_if

KV_MODES = ("persist", "offload", "recompute")
FP8_MODES = ("auto", "keep", "dequantize")
#: The key tile size of batch-invariant attention.
INVARIANT_TILE = 64
#: The default token budget of an engine step.
DEFAULT_MAX_TOKENS = 8192
#: The most draft tokens per request and step.
MAX_DRAFT_TOKENS = 8


@dataclass(frozen=True)
class EngineConfig:
    """The settings of one rank's engine. Fields have megatron-core's names where it has one.

    The parsers of all entry points, the command line that the launchers give to a server, and the reference of options
    follow from these declarations. The list below describes what a flag's help does not.

    Attributes:
        max_sequence_length: The most tokens of prompt and response together.
        max_tokens: This bounds activation memory, and longer prompts are prefilled in chunks. The default is 8,192, or
            `max_requests` if that is more.
        block_size_tokens: The tokens in a KV block, which is also the unit of the prefix cache.
        kv_cache_management_mode: "persist" keeps the KV cache in a suspend, "offload" moves it to host memory, and
            "recompute" frees it, so that running requests are prefilled again.
        cuda_graph_impl: "local" captures CUDA graphs on a GPU, and "none" does not.
        num_cuda_graphs: The most graphs for decode steps, and for mixed steps. Fewer start sooner and pad more.
        dtype: The type of weights and activations.
        attention_backend: "triton" uses Triton kernels, "flash" adds FlashAttention 4 for large prefills, and "torch" is
            the reference, without CUDA graphs.
        logprobs_mode: "processed_logprobs" are log_softmax(logits / temperature), "raw_logprobs" are log_softmax(logits).
        async_scheduling: Whether the next step is scheduled while the current one runs. By default it is on a GPU.
        speculative_adaptive: Draft fewer tokens when acceptance is low or the batch is large. `deterministic` turns it off.
        use_cuda_graphs_for_non_decode_steps: Whether steps with prefills get CUDA graphs too.
        draft_defaults: The fields that were set only because speculative decoding is on by default. The engine
            resets them if the GPU has too little memory left for speculative decoding.
    """

    max_sequence_length: int = option(4096, count, exact=True)
    max_requests: int = option(
        256,
        count,
        "--rollout-max-requests",
        "Maximum running requests per server (default: by memory; 256 in the built-in trainer; 64 on the CPU).",
        server_names="--max-running-requests --rollout-max-requests",
        basic=True,
        exact=True,
    )
    max_tokens: int | None = option(
        None,
        count,
        "--chunked-prefill-size",
        "Token budget of a step (default: 8192). In the server, -1 means the context length, up to 65536.",
        only=("server", "trainer"),
        exact=True,
    )
    block_size_tokens: int = option(64, count, exact=True)
    buffer_size_gb: float = option(
        20.0,
        positive,
        "--rollout-kv-cache-gb",
        "GiB per rank for the KV cache and recurrent states (default: from the static memory fraction, else 20).",
        basic=True,
        exact=True,
    )
    kv_cache_management_mode: str = option(
        "persist",
        KV_MODES,
        "--rollout-kv-mode",
        "What happens to the KV cache in training, and in weight updates outside an in_place pause.",
        trainer_default="recompute",
        server_default="offload",
        always_passed=True,
        exact=True,
    )
    enable_prefix_caching: bool | None = option(
        None,
        None,
        "--rollout-prefix-cache",
        "Use the prefix cache. It is on by default, unless --deterministic.",
        exact=True,
    )
    cuda_graph_impl: str = option("local", ("local", "none"), exact=True)
    num_cuda_graphs: int | None = option(None, count, exact=True)
    dtype: str = option("bfloat16", ("float32", "bfloat16"), exact=True)
    attention_backend: str = option(
        "auto",
        ("auto", "flash", "triton", "torch"),
        "--rollout-attention-backend",
        "Attention kernels. auto takes the fastest that are available.",
        trainer_default="auto",
        server_default="auto",
        always_passed=True,
        exact=True,
    )
    logprobs_mode: str = option("processed_logprobs", ("processed_logprobs", "raw_logprobs"), exact=False)
    deterministic: bool = option(
        False,
        None,
        "--deterministic",
        "Make runs reproducible, with a fixed assignment and admission of samples and only repeatable kernels.",
        server_names="--deterministic --enable-deterministic-inference",
        needs="",
        basic=True,
        exact=True,
    )
    true_on_policy: bool = option(
        False,
        None,
        "--true-on-policy",
        "Make rollout and training logprobs bitwise equal, with batch-invariant Triton kernels on both sides.",
        only=("server", "trainer", "launcher"),
        basic=True,
        exact=True,
    )
    return_routed_experts: bool = option(
        False,
        None,
        "--use-rollout-routing-replay",
        "Return each token's MoE experts, so that training uses the routing of the rollout.",
        server_names="--enable-return-routed-experts --use-rollout-routing-replay",
        only=("server", "trainer"),
        needs="",
        exact=True,
    )
    async_scheduling: bool | None = option(None, None, exact=True)
    fp8_weights: str = option(
        "auto",
        FP8_MODES,
        "--rollout-fp8-weights",
        "Whether an FP8 checkpoint stays in FP8. auto keeps it on Hopper GPUs, unless --true-on-policy.",
        trainer_default="auto",
        server_default="auto",
        exact=True,
    )
    speculative_algorithm: str | None = option(
        None,
        ("mtp", "ngram"),
        "--speculative-algorithm",
        "Speculative decoding with the MTP head (mtp) or n-grams (ngram). The server takes EAGLE and NEXTN for mtp.",
        only=("server", "trainer"),
        server_kind=str,
        exact=True,
    )
    speculative_num_steps: int = option(
        3,
        Number(int, f"from 1 to {MAX_DRAFT_TOKENS}", lambda n: 1 <= n <= MAX_DRAFT_TOKENS),
        "--speculative-num-steps",
        f"Maximum draft tokens per request and step, up to {MAX_DRAFT_TOKENS}.",
        only=("server", "trainer"),
        trainer_default=3,
        needs="--speculative-algorithm",
        exact=True,
    )
    speculative_adaptive: bool = option(True, None, exact=True)
    sampling_noise: str = option(
        "uniform",
        ("uniform", "gumbel"),
        "--rollout-sampling-noise",
        "With gumbel, more draft tokens are accepted, but a seed gives other tokens of the same distribution.",
        exact=True,
    )
    _: KW_ONLY
    use_cuda_graphs_for_non_decode_steps: bool = option(True, None, exact=True)
    return_indexer_topk: bool = option(
        False,
        None,
        "--enable-return-indexer-topk",
        "Return the keys that sparse attention selects for each token, for indexer replay.",
        server_names="--enable-return-indexer-topk --use-rollout-indexer-replay",
        only=("server",),
        exact=False,
    )
    kv_cache_dtype: str = option(
        "auto",
        ("auto", "fp8_e4m3"),
        "--kv-cache-dtype",
        "fp8_e4m3 about halves the KV cache and changes samples. Other values mean the weights' type.",
        only=("server", "trainer"),
        server_kind=("auto", "bfloat16", "bf16", "fp8_e4m3"),
        exact=False,
    )
    max_hold_steps: int = option(
        65536,
        natural,
        "--rollout-max-hold-steps",
        "Maximum steps for which a request waits so that conversations stay cached; 0 turns that off.",
        exact=True,
    )
    prefix_cache_versions: int = option(
        0,
        natural,
        "--rollout-prefix-cache-versions",
        "Keep the prefix cache through in_place updates, until it is more than N versions old.",
        only=("server", "launcher"),
        exact=False,
    )
    max_hold_seconds: float = option(
        300.0,
        positive,
        "--rollout-max-hold-seconds",
        "Maximum seconds for which a request waits so that conversations stay cached.",
        exact=True,
    )
    defer_state_writes: bool = option(
        False, None, "--rollout-defer-state-writes", "Ignored. Recurrent layers always defer their writes.", exact=True
    )
    draft_defaults: tuple[str, ...] = option((), None, exact=True)
    fp32_lm_head: bool = option(
        False,
        None,
        "--enable-fp32-lm-head",
        "Keep the logits in float32, instead of rounding them to bfloat16. Top-k and top-p then need a slower sort.",
        only=("server",),
        exact=False,
    )
    logprob_memory_gb: float = option(
        16.0,
        positive,
        "--rollout-logprob-memory-gb",
        "GiB of host memory for the top logprobs and nuclei of unfinished requests (default: 16). Beyond half, fewer run.",
        only=("server", "launcher"),
        exact=True,
    )

    def __post_init__(self) -> None:
        raise_if(self._wrong_values())
        if self.max_tokens is None:
            object.__setattr__(self, "max_tokens", max(DEFAULT_MAX_TOKENS, self.max_requests))
        raise_if(self._disagreements())

    @property
    def prefix_caching(self) -> bool:
        return not self.deterministic if self.enable_prefix_caching is None else self.enable_prefix_caching

    @property
    def cache_dtype(self) -> str:
        """The type of the keys and values in the KV cache."""
        return self.dtype if self.kv_cache_dtype == "auto" else self.kv_cache_dtype

    @property
    def draft_tokens(self) -> int:
        """The most draft tokens per request and step, which is 0 without speculative decoding."""
        return self.speculative_num_steps if self.speculative_algorithm else 0

    @property
    def lookahead(self) -> int:
        """The KV cache tokens that a request reserves for the draft tokens of the running step and of the next one."""
        return 2 * self.draft_tokens

    @property
    def max_verified_tokens(self) -> int:
        """The maximum decode tokens in a step with speculative decoding. Larger steps are compute-bound and cannot gain."""
        most = min(1024, (self.max_tokens or 0) // 2, self.max_requests * (self.draft_tokens + 1))
        return most if self.draft_tokens else 0

    @property
    def max_decode_tokens(self) -> int:
        """The most decode tokens in any step."""
        return max(self.max_requests, self.max_verified_tokens)

    def with_chunk_size(self, tokens: int | None) -> EngineConfig:
        """Apply SGLang's `--chunked-prefill-size`: None changes nothing, and a value below 1 means the context length.

        Every running request needs a token of the budget, so it is at least `max_requests`. It is at most 65,536,
        beyond which a step gets no faster per token and only takes more memory.
        """
        if tokens is None:
            return self
        tokens = min(tokens if tokens > 0 else self.max_sequence_length, 65536)
        return replace(self, max_tokens=max(tokens, self.max_requests))

    def without_draft_defaults(self) -> EngineConfig:
        """Return these settings without the speculative decoding options that were only turned on by default."""
        asked: dict[str, Any] = {name: getattr(EngineConfig, name) for name in self.draft_defaults}
        return replace(self, draft_defaults=(), **asked)

    def _wrong_values(self) -> Iterator[str]:
        for setting in fields(self):
            value = getattr(self, setting.name)
            kind = None if value is None and setting.default is None else setting.metadata.get("kind")
            if isinstance(kind, Number):
                yield from kind.problems(setting.name, value)
            elif isinstance(kind, tuple):
                yield from one_of(setting.name, value, kind)

    def _disagreements(self) -> Iterator[str]:
        tokens, block, attention = self.max_tokens or 0, self.block_size_tokens, self.attention_backend
        if tokens < self.max_requests:
            yield f"max_tokens {tokens} is below max_requests {self.max_requests}"
        if self.true_on_policy and self.logprobs_mode == "raw_logprobs":
            yield "true_on_policy needs processed_logprobs, got raw_logprobs"
        if self.true_on_policy and attention in ("flash", "torch"):
            yield f"true_on_policy needs the attention backend triton (or auto), got {attention}"
        if self.true_on_policy and self.fp8_weights == "keep":
            yield "true_on_policy needs the trainer's exact weights; set fp8_weights to auto or dequantize, not keep"
        if self.true_on_policy and self.kv_cache_dtype != "auto":
            yield f"true_on_policy needs the trainer's exact keys; set kv_cache_dtype to auto, not {self.kv_cache_dtype}"
        if self.true_on_policy and block % INVARIANT_TILE:
            yield f"true_on_policy needs a block_size_tokens divisible by {INVARIANT_TILE}, got {block}"
        if self.true_on_policy and (versions := self.prefix_cache_versions):
            yield f"true_on_policy needs a cache of the current weights; set prefix_cache_versions to 0, not {versions}"
        if self.deterministic and self.enable_prefix_caching:
            yield "deterministic excludes enable_prefix_caching: what is cached depends on what a server served before"

    @classmethod
    def for_device(cls, kind: str, **overrides: Any) -> EngineConfig:
        """Return the default settings for the device "cuda" or "cpu", or raise ConfigError if they are invalid.

        The CPU defaults are float32 and a small KV cache. `overrides` replace the defaults, unless they are None.
        """
        raise_if(one_of("device", kind, ("cuda", "cpu")))
        cpu: dict[str, Any] = dict(
            max_sequence_length=1024,
            max_requests=64,
            block_size_tokens=INVARIANT_TILE if overrides.get("true_on_policy") else 16,
            buffer_size_gb=0.25,
            dtype="float32",
        )
        chosen = {name: value for name, value in overrides.items() if value is not None}
        return cls(**(cpu if kind == "cpu" else {}) | chosen)


#: All flags of the engine: those of its fields, and the switches that only imply values of fields.
ENGINE_FLAGS = (
    *flags_of(EngineConfig),
    Flag(
        "--disable-radix-cache",
        None,
        "Turn the prefix cache off.",
        only=("server", "trainer"),
        implies={"enable_prefix_caching": False},
    ),
    Flag(
        "--disable-cuda-graph",
        None,
        "Capture no CUDA graphs, for example if that fails. Decoding is then much slower.",
        server_names="--disable-cuda-graph --disable-decode-cuda-graph",
        only=("server", "trainer"),
        implies={"cuda_graph_impl": "none"},
    ),
    Flag(
        "--disable-prefill-cuda-graph",
        None,
        "Capture CUDA graphs only for steps without a prefill.",
        only=("server", "trainer"),
        implies={"use_cuda_graphs_for_non_decode_steps": False},
    ),
    Flag(
        "--disable-overlap-schedule",
        None,
        "Schedule each step only after the previous one has finished on the GPU.",
        only=("server", "trainer"),
        implies={"async_scheduling": False},
    ),
    Flag(
        "--rollout-drafts",
        None,
        "Default to n-gram speculative decoding, which needs no draft model, and to Gumbel noise.",
        implies={"speculative_algorithm": "ngram", "sampling_noise": "gumbel"},
    ),
    Flag(
        "--no-rollout-drafts",
        None,
        "Turn off n-gram speculative decoding and Gumbel noise, which are on by default in slime and Miles.",
        only=("server", "launcher"),
    ),
)
