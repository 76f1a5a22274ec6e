"""Estimates a server's GPU memory from its options, before any weight is loaded. The layers' activations are left out."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.engine.cache.cache_size import cache_size, kv_bytes_per_sample
from megatron_rollout.engine.sampler.memory import sampling_bytes
from megatron_rollout.model.architecture import Architecture, MoEConfig

_BFLOAT16_BYTES = 2
_FP8_BYTES = 1 + 4 / 128**2  # Each block has a float32 scale.
#: (TP, PP) by number of GPUs. TP stays within a node of eight.
_LAYOUTS = sorted(((tp, pp) for tp in (8, 4, 2, 1) for pp in (1, 2, 4, 8, 16)), key=math.prod)


@dataclass(frozen=True)
class _ExpertsWithHead(MoEConfig):
    """The MoE configuration for memory estimates of a model whose last MoE layer stands for its MTP head.

    Each attention DP group holds all experts of that layer.
    """


def with_draft_layer(a: Architecture, engine: EngineConfig) -> Architecture:
    """Return the architecture to use for estimating weight memory, in which an MTP head counts as one more layer."""
    if engine.speculative_algorithm != "mtp":
        return a
    experts = a.experts and replace(_ExpertsWithHead(**vars(a.experts)), layers=a.experts.layers | {a.num_layers})
    return replace(a, num_layers=a.num_layers + 1, experts=experts)


def weight_bytes(architecture: Architecture, tp: int, pp: int) -> float:
    """Return about how many bytes the weights take on a rank of the fullest pipeline stage.

    With attention DP, `tp` is the size of one group, here and in the functions below.
    """
    from megatron_rollout.model.fp8_layout import fp8_parameters  # These are imported late, because they load torch.
    from megatron_rollout.model.tensor_names import Mapping, layer_mappings, outer_mappings

    a = architecture.over(tp)

    def elements(mapping: Mapping) -> float:
        replicated = mapping.dim is None and not mapping.whole
        copies = (tp if replicated else mapping.copies.get(name, 1) for name in mapping.tensors)
        return sum(math.prod(shape) * count for shape, count in zip(mapping.tensors.values(), copies, strict=True)) / tp

    def layer_bytes(number: int) -> float:
        in_fp8 = fp8_parameters(a, tp, number)
        is_head = isinstance(a.experts, _ExpertsWithHead) and number == a.num_layers - 1
        groups = 1 if is_head else a.attention_dp
        sizes = {
            name: elements(layer_mapping) / (groups if layer_mapping.whole else 1)
            for name, layer_mapping in layer_mappings(a, number).items()
        }
        return sum(size * (_FP8_BYTES if name in in_fp8 else _BFLOAT16_BYTES) for name, size in sizes.items())

    embedding, norm, head = (_BFLOAT16_BYTES * elements(mapping) for mapping in outer_mappings(a, False).values())
    stages = [sum(map(layer_bytes, stage)) for stage in a.stages(pp)]
    stages[0] += embedding
    stages[-1] += norm + (0 if a.tied_embeddings and pp == 1 else head)
    return max(stages)


def can_shard(architecture: Architecture, tp: int, pp: int) -> bool:
    """Return whether the model can be sharded by this TP and PP.

    Every pipeline stage must also get a layer with a KV cache, because megatron-core's engine needs one.
    """
    try:
        architecture.over(tp).check_parallel(tp=tp, pp=pp)
    except ValueError:
        return False
    return all(any(map(architecture.has_kv_cache, stage)) for stage in architecture.stages(pp))


def dividing_layouts(architecture: Architecture) -> Iterator[tuple[int, int]]:
    """Yield the (TP, PP) layouts that can shard the model, with the fewest GPUs first."""
    return (layout for layout in _LAYOUTS if can_shard(architecture, *layout))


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
    for ranks, stages in dividing_layouts(architecture) if architecture.attention_dp == 1 else ():
        cache = needed or kv_bytes_per_sample(architecture, architecture.max_positions, tp=ranks, pp=stages)
        if weight_bytes(architecture, ranks, stages) + cache < budget:
            remedy = f"--tp-size {ranks} --pp-size {stages} would fit"
            break
    raise ConfigError([f"{source} leaves {lack} beside {weights / 1e9:.0f} GB of weights; {remedy}"])


def describe(architecture: Architecture, engine: EngineConfig, tp: int, pp: int) -> str:
    """Return a line for the log that says what each GPU holds and how many samples fit."""
    size = cache_size(architecture, engine, tp=tp, pp=pp)
    tokens = f"{size.blocks * engine.block_size_tokens:,} tokens"
    if size.window_pages:
        tokens += f" ({size.window_pages * engine.block_size_tokens:,} of them inside sliding windows)"
    weights = weight_bytes(with_draft_layer(architecture, engine), tp, pp)
    groups = architecture.attention_dp
    return (
        f"Each GPU has {weights / 2**30:.1f} GiB of {'FP8 ' if architecture.fp8 else ''}weights "
        f"and {engine.buffer_size_gb:.1f} GiB "
        f"of cache. That is {tokens}, or {size.full_samples(engine)} samples of the full context of "
        f"{engine.max_sequence_length:,}. At most {engine.max_requests} requests run at once, whose logits and sampling "
        f"take up to {sampling_bytes(architecture.vocab_size, engine) / 2**30:.1f} GiB more."
    ) + (f" This holds for each of the {groups} attention DP groups." if groups > 1 else "")
