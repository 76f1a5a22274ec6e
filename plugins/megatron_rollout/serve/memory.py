"""Estimates a server's GPU memory from its options, before any weight is loaded. Activations are not included."""

from __future__ import annotations

import math
from dataclasses import replace

from megatron_rollout.config import ConfigError, EngineConfig
from megatron_rollout.engine.cache_size import cache_size, kv_bytes_per_token
from megatron_rollout.model.architecture import Architecture

_BFLOAT16_BYTES = 2
_FP8_BYTES = 1 + 4 / 128**2  # Each block has a float32 scale.
#: (TP, PP) by number of GPUs. TP stays within a node of eight.
_LAYOUTS = sorted(((tp, pp) for tp in (8, 4, 2, 1) for pp in (1, 2, 4, 8, 16)), key=math.prod)


def with_draft_layer(a: Architecture, engine: EngineConfig) -> Architecture:
    """Return the model whose weights are about those that the engine loads. An MTP head counts as one more layer."""
    if engine.speculative_algorithm != "mtp":
        return a
    experts = a.experts and replace(a.experts, layers=a.experts.layers | {a.num_layers})
    return replace(a, num_layers=a.num_layers + 1, experts=experts)


def weight_bytes(architecture: Architecture, tp: int, pp: int) -> float:
    """Return about how many bytes the weights take on a rank of the fullest pipeline stage."""
    from megatron_rollout.model.fp8_layout import fp8_parameters  # These are imported late, because they load torch.
    from megatron_rollout.model.weights import hf_shapes

    share = max(map(len, architecture.stages(pp))) / architecture.num_layers / tp
    total = sum(map(math.prod, hf_shapes(architecture).values()))
    in_fp8 = sum(
        math.prod(shape)
        for layer in range(architecture.num_layers)
        for mapping in fp8_parameters(architecture, tp, layer).values()
        for shape in mapping.tensors.values()
    )
    return (_BFLOAT16_BYTES * (total - in_fp8) + _FP8_BYTES * in_fp8) * share


def room_for_cache(
    architecture: Architecture, tp: int, pp: int, *, budget: float, source: str, needed: float = 0
) -> float:
    """Return the GiB that the weights leave of `budget` bytes per GPU. `source` says where the budget comes from.

    Raises:
        ConfigError: No more than `needed` bytes are left. The message names a layout that fits, if there is one.
    """
    weights = weight_bytes(architecture, tp, pp)
    if budget - weights > needed:
        return (budget - weights) / 2**30
    lack = (
        f"less than the KV cache of {needed / 2**30:g} GB (--rollout-kv-cache-gb)" if needed else "none for a KV cache"
    )
    remedy = "allow more memory or use a smaller cache"
    for ranks, stages in _LAYOUTS:
        try:
            architecture.over(ranks).check_parallel(tp=ranks, pp=stages)
        except ValueError:
            continue
        cache = needed or architecture.max_positions * kv_bytes_per_token(architecture, tp=ranks, pp=stages)
        if weight_bytes(architecture, ranks, stages) + cache < budget:
            remedy = f"--tp-size {ranks} --pp-size {stages} would fit"
            break
    raise ConfigError([f"{source} leaves {lack} beside {weights / 1e9:.0f} GB of weights; {remedy}"])


def describe(architecture: Architecture, engine: EngineConfig, tp: int, pp: int) -> str:
    """Return a line for the log that says what each GPU holds and how many samples fit."""
    tokens = cache_size(architecture, engine, tp=tp, pp=pp).blocks * engine.block_size_tokens
    weights = weight_bytes(with_draft_layer(architecture, engine), tp, pp)
    return (
        f"Each GPU has {weights / 2**30:.1f} GiB of {'FP8 ' * architecture.fp8}weights "
        f"and {engine.buffer_size_gb:.1f} GiB "
        f"of cache. That is {tokens:,} tokens, or {tokens // engine.max_sequence_length} samples of the full context of "
        f"{engine.max_sequence_length:,}. At most {engine.max_requests} requests run at once."
    )
