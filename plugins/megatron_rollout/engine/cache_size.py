"""How one rank's cache memory is divided among KV blocks and Gated DeltaNet states. This module needs no torch."""

from __future__ import annotations

from dataclasses import dataclass

from megatron_rollout.config import EngineConfig
from megatron_rollout.model.architecture import Architecture

_ITEM_BYTES = {"float32": 4, "bfloat16": 2}
#: The share of the cache that holds recurrent states for the prefix cache.
_SNAPSHOT_SHARE = 1 / 8


@dataclass(frozen=True)
class CacheSize:
    """The usable KV blocks, and the recurrent states that the prefix cache may keep. All ranks of a cell agree on both."""

    blocks: int
    snapshots: int


def kv_bytes_per_token(
    architecture: Architecture, *, tp: int = 1, pp: int = 1, dtype: str = "bfloat16", mtp: bool = False
) -> int:
    """Return the KV cache of one token on a rank of the fullest pipeline stage. With MLA, every TP rank has the latent."""
    a = architecture.over(tp)
    recurrent = a.delta.layers if a.delta else frozenset()
    layers = max(len(set(stage) - recurrent) for stage in a.stages(pp))
    width = (
        a.latent.kv_lora_rank + a.latent.qk_rope_head_dim
        if a.latent
        else 2 * a.num_kv_heads * a.kv_copies // tp * a.head_dim
    )
    return max(1, layers + mtp) * width * _ITEM_BYTES[dtype]


def state_bytes(architecture: Architecture, *, tp: int = 1, pp: int = 1, dtype: str = "bfloat16") -> int:
    """Return the size of one request's Gated DeltaNet states on a rank of the fullest pipeline stage."""
    if (delta := architecture.delta) is None:
        return 0
    history = (delta.window - 1) * delta.key_heads * sum(delta.rows[:3]) * _ITEM_BYTES[dtype]
    layers = max(len(delta.layers.intersection(stage)) for stage in architecture.stages(pp))
    return layers * (history + 4 * delta.value_heads * delta.key * delta.value) // tp


def cache_size(architecture: Architecture, config: EngineConfig, *, tp: int = 1, pp: int = 1) -> CacheSize:
    """Divide `config.buffer_size_gb`.

    Raises:
        ValueError: The states of `config.max_requests` requests take more than half of it.
    """
    if (delta := architecture.delta) is not None:
        needed = config.max_requests * max(delta.state_gb(stage, tp) for stage in architecture.stages(pp))
        if needed > config.buffer_size_gb / 2:
            raise ValueError(
                f"max_requests {config.max_requests} needs {needed:.1f} GB for Gated DeltaNet states, more than half of "
                f"buffer_size_gb {config.buffer_size_gb:g}; lower --rollout-max-requests or raise --rollout-kv-cache-gb"
            )
    total, state = int(config.buffer_size_gb * 2**30), state_bytes(architecture, tp=tp, pp=pp, dtype=config.dtype)
    snapshots = (
        min(4 * config.max_requests, int(total * _SNAPSHOT_SHARE / state)) if state and config.prefix_caching else 0
    )
    left = total - (config.max_requests + 1 + snapshots) * state
    if delta is not None:  # Its layers keep their inputs until the drafts have been verified.
        layers = max(len(delta.layers.intersection(stage)) for stage in architecture.stages(pp))
        left -= (
            layers * config.max_verified_tokens * delta.key_heads // tp * sum(delta.rows) * _ITEM_BYTES[config.dtype]
        )
    mtp = config.speculative_algorithm == "mtp"
    block = config.block_size_tokens * kv_bytes_per_token(architecture, tp=tp, pp=pp, dtype=config.dtype, mtp=mtp)
    return CacheSize(blocks=max(1, left // block - 1), snapshots=snapshots)  # One block is reserved for padding tokens.


def default_max_requests(architecture: Architecture, config: EngineConfig, *, tp: int = 1, pp: int = 1) -> int:
    """Return how many requests a GPU engine runs at once by default: those that fit with 512 tokens each, at most 1,024."""
    total = config.buffer_size_gb * 2**30
    kv = min(512, config.max_sequence_length) * kv_bytes_per_token(architecture, tp=tp, pp=pp, dtype=config.dtype)
    state = state_bytes(architecture, tp=tp, pp=pp, dtype=config.dtype)
    # Recurrent states get at most a third of the memory.
    requests = int(min(1024, config.max_tokens or 1024, total / (kv + 3 * state)))
    return max(1, requests // tp) * tp
