"""The device memory of sampling and scoring: the size of their slices, and the most that they take. It needs no torch."""

from __future__ import annotations

from megatron_rollout.config.engine import EngineConfig

#: The temporary tensors of one slice of rows take at most so many bytes.
_SLICE_BYTES = 1 << 28
#: A top logprob with its id, and the buffers in which they are sorted.
BYTES_PER_TOP_LOGPROB = 64


def rows_at_once(vocab_size: int, bytes_per_logit: int) -> int:
    """Return how many rows of logits fit into one memory slice, if each logit needs `bytes_per_logit` of temporaries."""
    return max(1, _SLICE_BYTES // (vocab_size * bytes_per_logit))


def power_of_two(at_least: int) -> int:
    """Return the smallest power of two that is at least `at_least`."""
    return 1 << (at_least - 1).bit_length()


def sampling_bytes(vocab_size: int, config: EngineConfig) -> int:
    """Return the most memory that the logits and their sampling take on a rank, if all requests use all options.

    That includes the scoring of prompts, which takes one slice before the step's sampling begins.
    """
    rows = config.max_requests + config.max_verified_tokens
    logits = rows * (4 if config.dtype == "float32" or config.fp32_lm_head else 2)
    nuclei = rows * 5  # A mask and float32 logprobs.
    penalty_counts = power_of_two(config.max_requests) * 4
    return vocab_size * (logits + nuclei + penalty_counts) + _SLICE_BYTES * 5 // 4  # A sort is a slice in a slice.
