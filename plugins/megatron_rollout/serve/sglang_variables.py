"""How the server treats SGLang's environment variables, grouped by what they affect: results, survival, or speed.

The server follows those that `read_variables` returns. Any other of the first two classes is refused, or gets a warning
that says what differs, as does an unknown one. Those of the third class are ignored silently: the frameworks set many.
Names are written without the prefix `SGLANG_`, or the older `SGL_`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from megatron_rollout.config.flags import ConfigError

logger = logging.getLogger(__name__)

FOLLOWED = ("HEALTH_CHECK_TIMEOUT", "RETURN_ORIGINAL_LOGPROB", "FORCE_SHUTDOWN", "MAX_NEW_TOKENS_LIMIT")

#: What differs from SGLang, by patterns of the start of a name. These would change prompts, responses or the model.
REFUSED = {
    "MAX_THINK_TOKENS": "only a request's thinking_token_budget limits its reasoning",
    "(DEFAULT|ENABLE)_THINKING|.*REASONING_EFFORT": "only the request and the chat template decide about reasoning",
    "TOOL_STRICT_LEVEL": "only a request's tools and tool_choice constrain its calls",
    "FORWARD_UNKNOWN_TOOLS": "the call of an unknown tool stays in the content",
    "ENABLE_DETERMINISTIC_INFERENCE": "use --enable-deterministic-inference",
    "IMAGE_MAX_PIXELS|RESIZE_RESAMPLE": "images are resized as the checkpoint's processor says",
    "USE_MODELSCOPE": "a model's name refers to the Hugging Face Hub",
    "ENABLE_REQUEST_(DECOMPRESSION|HEADER_OVERRIDES)": "a request is read from its plain JSON body alone",
    "EXTERNAL_": "the server runs only its own models and code",
}
#: The same for those that affect only rounding, checks or debugging.
RESULT = {
    "ALLOW_OVERWRITE_LONGER_CONTEXT_LEN": "the model's config.json decides which --context-length is allowed",
    "MAMBA_(CONV|SSM)_DTYPE": "recurrent states are always kept in float32",
    "SIMULATE_|SKIP_SOFTMAX_|NGRAM_FORCE_GREEDY_VERIFY": "samples always follow the model's exact distribution",
    "DSA_TOPK_FLASHINFER_|(DSA|NSA)_PREFILL_DENSE_ATTN": "sparse attention selects keys with the server's own kernels",
    (
        "INT4_WEIGHT|CPU_QUANTIZATION|USE_DYNAMIC_MXFP4|FP[48]_IGNORED_LAYERS|QUANT_ALLOW_DOWNCASTING|NVFP4_CKPT_|"
        "MOE_NVFP4_DISPATCH|FLASHINFER_NVFP4_|ENABLE_DP_GATHER_FP8|DSV4_FP4_|HUMMING_.*QUANT"
    ): "only the checkpoint, --rollout-fp8-weights and --kv-cache-dtype decide about quantization",
    "DISABLED_MODEL_ARCHS|SOURCE_PATCHER": "the server runs only its own models and code",
}
SURVIVAL = {
    "REQ_(RUNNING|WAITING)_TIMEOUT": "no request is aborted for its age, so give the client a timeout; a disconnect aborts",
    "SANITIZE_NAN_LOGITS": "a sample with NaN logits fails, and the server exits if fixed prompts fail too",
    "ENABLE_HEALTH_ENDPOINT_GENERATION": "/health never waits for the engine, which /health_generate does",
    "WARMUP_TIMEOUT": "a start may take 1800 s, or --dist-timeout if that is longer",
    "TIMEOUT_KEEP_ALIVE": "an idle connection is closed after 120 s",
    "MAX_BATCH_REQS_PER_HTTP_REQ": "a call may have 4096 samples",
    "DISTRIBUTED_INIT_METHOD_OVERRIDE|TCP_STORE_PORT|PORT$": "the ranks meet at --dist-init-addr, or on a free local port",
    "EMPTY_CACHE_INTERVAL": "cached GPU memory is released only when the server goes to sleep",
    "CUDA_COREDUMP|PYSPY_DUMP": "the server writes no dumps, but prints the stacks of a hang",
}
#: Starts of names. They include those of features whose flags the server rejects, such as disaggregation.
SPEED = (
    # Kernels, compilation and CUDA graphs
    "AITER_", "BATCH_INVARIANT_", "BLACKWELL_", "CUTLASS_", "DEEPGEMM_", "DG_", "DSA_", "DSV4_", "EAGER_", "FIX_",
    "FLASHINFER_", "FORCE_", "FP8_PAGED_", "GEMMA_", "HACK_", "HUMMING_", "INKLING_", "IN_DEEPGEMM_", "JIT_", "K3_",
    "KIMI_", "M3_", "MASKED_", "MEMORY_SAVER_", "MINIMAX_", "MLX_", "MOE_", "MUSA_", "NPU_", "NSA_", "OPT_", "PREP_",
    "ROCM_", "ROPE_CACHE_", "SM120_", "TOPK_", "TRITON_", "TRTLLM_", "USE_", "ZBAL_",
    # Switches of optimizations and of SGLang's own checks
    "CHECK_", "DISABLE_", "ENABLE_", "EXPERIMENTAL_", "INVARIANT_CHECK", "KV_CANARY_", "SKIP_", "STRICT_", "SYNC_TOKEN_",
    # Scheduling, caches and speculative decoding
    "CHUNKED_", "CLIP_MAX_NEW_", "DFLASH_", "DSPARK_", "DYNAMIC_CHUNKING_", "GRAMMAR_", "HICACHE_", "HUGEPAGE_",
    "INIT_NEW_TOKEN_", "LOGPROB_CHUNK_", "MAX_KV_CHUNK_", "MIN_NEW_TOKEN_", "NATIVE_MOVE_", "NEW_TOKEN_", "PP_",
    "PREFILL_DELAYER_", "RADIX_", "RAGGED_", "RETRACT_", "SCHEDULER_", "SORT_", "SPEC_", "SWA_", "TBO_", "UNIFIED_RADIX_",
    # Communication, and the sharding of experts
    "CUSTOM_ALL_REDUCE_", "DATA_PARALLEL_", "DEEPEP_", "DISAGG", "DP_", "EPLB_", "EXPERT_", "FAILED_SESSION_",
    "MOONCAKE_", "MORI_", "NCCL_", "NIXL_", "PPLX_", "SHARED_EXPERT_", "STAGING_", "SYMM_MEM_",
    # Images, embeddings and adapters
    "EMBEDDING", "ENCODER_", "EXA_", "LORA_", "MM_", "VIT_", "VLM_",
    # Processes and loading
    "AUTO_NUMA_", "BACKUP_PORT_", "CACHE_DIR", "CRASH_ON_NUMA_", "GRPC_", "IS_", "KILLPG_", "LOAD_SNAPSHOT_", "NUMA_",
    "ONE_VISIBLE_", "PATCH_TOKENIZER", "PLATFORM", "PLUGINS", "PREFETCH_", "RAY_", "REQUEST_STATE_", "ROLE_", "RUST_",
    "SET_CPU_", "UVICORN_",
    # Spares SGLang the search for its own address. This server makes no such search.
    "HOST_IP",
    # Logs, profiles and tests
    "DEBUG_", "DETECT_", "DUMPER_", "EXPOSE_", "LOG_", "MEM_PROFILE_", "OTLP_", "PHASE_CHECKER_", "PROFILE_", "RECORD_",
    "TEMP_UTILS_", "TENSOR_DUMP_", "TEST_", "TORCH_PROFILER_",
    # Descriptions of SGLang's container image
    "BUILD_", "COMMIT", "IMAGE_TAG", "VERSION",
)  # fmt: skip

_ON = ("1", "true", "yes", "y")
_OFF = ("", "0", "-1", "false", "no", "n")


@dataclass(frozen=True)
class Variables:
    """The settings that the server takes from SGLang's environment variables.

    Attributes:
        health_timeout_s: How long `/health_generate` waits for a step, if that is set.
        raw_logprobs: Whether logprobs leave out the temperature.
        force_shutdown: Whether SIGTERM ends the server without finishing its requests.
        max_new_tokens: The cap on the length of every response, if there is one.
    """

    health_timeout_s: float | None = None
    raw_logprobs: bool = False
    force_shutdown: bool = False
    max_new_tokens: int | None = None


def read_variables(environment: Mapping[str, str], *, true_on_policy: bool = False) -> Variables:
    """Read the SGLang environment variables that the server supports, and warn about ignored ones that may matter."""
    followed, unknown = {}, []
    for variable, name, value in _sglang_variables(environment):
        if name in FOLLOWED:
            followed[name] = value
        elif difference := _difference(name, REFUSED | RESULT | SURVIVAL):
            if value not in _OFF:
                logger.warning("%s has no effect on Megatron rollouts: %s", variable, difference)
        elif not name.startswith(SPEED):
            unknown.append(variable)
    if unknown:
        logger.warning("Megatron rollouts do not know these variables, and ignore them: %s", ", ".join(unknown))
    raw_logprobs = followed.get("RETURN_ORIGINAL_LOGPROB") in _ON
    if raw_logprobs and true_on_policy:
        logger.warning(
            "SGLANG_RETURN_ORIGINAL_LOGPROB has no effect with --true-on-policy, which needs the temperature"
        )
    return Variables(
        health_timeout_s=_health_timeout(followed.get("HEALTH_CHECK_TIMEOUT", "")),
        raw_logprobs=raw_logprobs and not true_on_policy,
        force_shutdown=followed.get("FORCE_SHUTDOWN") in _ON,
        max_new_tokens=_token_limit(followed.get("MAX_NEW_TOKENS_LIMIT", "")),
    )


def variable_problems(environment: Mapping[str, str]) -> list[str]:
    """Return one message for each variable with which SGLang would generate something else than this server."""
    return [
        f"{variable} has no effect on Megatron rollouts: {difference}; unset it"
        for variable, name, value in _sglang_variables(environment)
        if value not in _OFF and (difference := _difference(name, REFUSED))
    ]


def _sglang_variables(environment: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield each of SGLang's variables, with its name without the prefix, and its value in lower case."""
    for variable, text in sorted(environment.items()):
        prefix, _, name = variable.partition("_")
        if prefix in ("SGLANG", "SGL"):
            yield variable, name, text.strip().lower()


def _difference(name: str, differences: Mapping[str, str]) -> str:
    return next((text for start, text in differences.items() if re.match(start, name)), "")


def _token_limit(text: str) -> int | None:
    """Parse SGLANG_MAX_NEW_TOKENS_LIMIT. As in SGLang, a number below 1 sets no limit. Raises ConfigError."""
    try:
        return max(int(text or 0), 0) or None
    except ValueError:
        raise ConfigError([f"SGLANG_MAX_NEW_TOKENS_LIMIT={text}: give a number of tokens, or unset it"]) from None


def _health_timeout(text: str) -> float | None:
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    if text:
        logger.warning("SGLANG_HEALTH_CHECK_TIMEOUT must be a positive number of seconds, got %r; it is ignored", text)
    return None
