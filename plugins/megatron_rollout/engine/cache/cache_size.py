"""How one rank's cache memory is divided among KV blocks, window pages and recurrent states. It needs no torch."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.cache.state_writes import RingSize
from megatron_rollout.model.architecture import Architecture

_ITEM_BYTES = {"float32": 4, "bfloat16": 2, "fp8_e4m3": 1}
#: An FP8 cache has two float32 scales per token and KV head.
_SCALE_BYTES = 8
#: The mean length of the samples at which KV blocks run out together with window pages, or with recurrent states.
_TYPICAL_LENGTH = 8192


@dataclass(frozen=True)
class CacheSize:
    """The capacity of one rank's cache. All ranks of a cell agree on it.

    Attributes:
        snapshots: The slots for recurrent states beyond one for each of `max_requests`. All slots form one pool, so the
            prefix cache keeps so many snapshots when the batch is full, and more otherwise.
        window_pages: The pages of the windowed layers, or 0 if those layers have a part of every KV block.
        window: The longest sliding window, if there are window pages.
    """

    blocks: int
    snapshots: int
    window_pages: int = 0
    window: int = 0

    def full_samples(self, config: EngineConfig) -> int:
        """Return how many samples of the maximum sequence length fit into the KV cache at once."""
        samples = self.blocks * config.block_size_tokens // config.max_sequence_length
        return min(samples, self.window_pages // _pages_per_request(self.window, config)) if self.window else samples


def token_shape(a: Architecture, layer: int, tp: int) -> tuple[int, int, int]:
    """Return (parts, KV heads, width) of a token in a TP rank's cache. With MLA, every rank has the latent as one part."""
    if a.latent:
        return 1, 1, a.latent.kv_lora_rank + a.latent.qk_rope_head_dim
    attention = a.attention(layer)
    return 2, attention.num_kv_heads * attention.kv_copies // tp, attention.head_dim


def _layer_bytes(a: Architecture, layer: int, tp: int, dtype: str) -> int:
    """Return the bytes of KV cache per token in one attention layer of a TP rank."""
    parts, heads, width = token_shape(a, layer, tp)
    size = heads * (parts * width * _ITEM_BYTES[dtype] + (_SCALE_BYTES if dtype == "fp8_e4m3" else 0))
    if indexer := a.indexer_of(layer):
        size += indexer.head_dim * _ITEM_BYTES["bfloat16" if dtype == "fp8_e4m3" else dtype]
    return size


def _selection_bytes(a: Architecture, config: EngineConfig) -> int:
    """Return the size of the buffer in which a step records its selected keys for indexer replay."""
    if a.indexer is None or not config.return_indexer_topk:
        return 0
    return 4 * (config.max_tokens or 0) * a.num_layers * a.indexer.top_k


def _stage_bytes(architecture: Architecture, tp: int, pp: int, dtype: str, mtp: bool) -> list[tuple[int, int]]:
    """Return for each pipeline stage the KV bytes per token in its full-attention layers and in its windowed layers."""
    a = architecture.over(tp)
    stages = []
    for stage in a.stages(pp):
        sizes = [0, 0]
        for layer in filter(a.has_kv_cache, {*stage, a.num_layers} if mtp else stage):
            sizes[a.attention(layer).window is not None] += _layer_bytes(a, layer, tp, dtype)
        stages.append((sizes[0], sizes[1]))
    return stages


def _longest_window(architecture: Architecture) -> int:
    return max((layer.window or 0 for layer in architecture.attention_layers), default=0)


def _pages_per_request(window: int, config: EngineConfig) -> int:
    """Return the most window pages that a decoding request holds."""
    block = config.block_size_tokens
    return -(-window // block) + 1 + -(-config.lookahead // block)


def kv_bytes_per_token(
    architecture: Architecture, *, tp: int = 1, pp: int = 1, dtype: str = "bfloat16", mtp: bool = False
) -> int:
    """Return the KV cache bytes of one token on a rank of the fullest pipeline stage, counting sliding-window layers too."""
    return kv_bytes_per_sample(architecture, 1, tp=tp, pp=pp, dtype=dtype, mtp=mtp)


def kv_bytes_per_sample(
    architecture: Architecture, length: int, *, tp: int = 1, pp: int = 1, dtype: str = "bfloat16", mtp: bool = False
) -> int:
    """Return the KV cache bytes that a sample of `length` tokens needs on a rank of the fullest pipeline stage."""
    inside = min(length, _longest_window(architecture))
    most = max(length * full + inside * windowed for full, windowed in _stage_bytes(architecture, tp, pp, dtype, mtp))
    return most or length * _layer_bytes(architecture.over(tp), 0, tp, dtype)  # The model may have no attention at all.


def _recurrent_layers(architecture: Architecture, pp: int) -> int:
    """Return the most recurrent layers in a pipeline stage."""
    return max(sum(map(architecture.is_recurrent, stage)) for stage in architecture.stages(pp))


def state_bytes(architecture: Architecture, *, tp: int = 1, pp: int = 1, dtype: str = "bfloat16") -> int:
    """Return the size of one request's recurrent states on a rank of the fullest pipeline stage."""
    recurrent = architecture.recurrent
    if recurrent is None:
        return 0
    history = (recurrent.window - 1) * recurrent.channels * _ITEM_BYTES[dtype]
    return _recurrent_layers(architecture, pp) * (history + 4 * prod(recurrent.state_shape(1))) // tp


def ring_bytes(architecture: Architecture, config: EngineConfig, *, tp: int = 1, pp: int = 1) -> int:
    """Return the bytes of one request's rings of state updates, on a rank of the fullest pipeline stage."""
    recurrent = architecture.recurrent
    if recurrent is None:
        return 0
    size, item = RingSize.of(recurrent, config), _ITEM_BYTES[config.dtype]
    heads, value, key = recurrent.state_shape(1)
    update = recurrent.num_keys * key * item + 4 * heads * (value + 1)
    return _recurrent_layers(architecture, pp) * (size.updates * update + size.inputs * recurrent.channels * item) // tp


def cache_size(architecture: Architecture, config: EngineConfig, *, tp: int = 1, pp: int = 1) -> CacheSize:
    """Divide the cache memory, `config.buffer_size_gb`, among KV blocks, window pages and recurrent states.

    Raises:
        ValueError: The states of `config.max_requests` requests take more than half of it.
    """
    recurrent = architecture.recurrent
    if recurrent is not None:
        needed = config.max_requests * architecture.state_gb(tp, pp)
        if needed > config.buffer_size_gb / 2:
            raise ValueError(
                f"max_requests {config.max_requests} needs {needed:.1f} GB for {recurrent.name} states, more than half of "
                f"buffer_size_gb {config.buffer_size_gb:g}; lower --rollout-max-requests or raise --rollout-kv-cache-gb"
            )
    total, state = int(config.buffer_size_gb * 2**30), state_bytes(architecture, tp=tp, pp=pp, dtype=config.dtype)
    per_request = state + ring_bytes(architecture, config, tp=tp, pp=pp)
    left = total - (config.max_requests + 1) * per_request - _selection_bytes(architecture, config)
    mtp = config.speculative_algorithm == "mtp"
    block = config.block_size_tokens * kv_bytes_per_token(architecture, tp=tp, pp=pp, dtype=config.cache_dtype, mtp=mtp)
    snapshots = _snapshots(left - block, state, block, config) if state and config.prefix_caching else 0
    left -= snapshots * state
    whole = max(1, left // block - 1)  # One block is reserved for padding tokens.
    if window := _longest_window(architecture):
        stages = _stage_bytes(architecture, tp, pp, config.cache_dtype, mtp)
        full, windowed = (config.block_size_tokens * max(sizes) for sizes in zip(*stages, strict=True))
        blocks, pages = _blocks_and_pages(left - full - windowed, full, windowed, window, config)
        if blocks > max(whole, pages):  # Otherwise the context or the memory is too small for windows to save anything.
            return CacheSize(blocks, snapshots, pages, window)
    return CacheSize(whole, snapshots)


def _snapshots(total: int, state: int, block_bytes: int, config: EngineConfig) -> int:
    """Return how many recurrent state snapshots fit into `total` bytes, each with the KV blocks of a typical sample.

    Snapshots only save time, so the KV blocks of one full-length context take priority over them. Only the first two
    snapshots, which a single conversation needs, take priority over those blocks.
    """
    context = -(-(config.max_sequence_length + config.lookahead) // config.block_size_tokens)
    typical = min(context, -(-_TYPICAL_LENGTH // config.block_size_tokens))
    balanced = total // (state + typical * block_bytes)
    return max(0, min(balanced, max(2, (total - context * block_bytes) // state)))


def _blocks_and_pages(
    total: int, block_bytes: int, page_bytes: int, window: int, config: EngineConfig
) -> tuple[int, int]:
    """Divide `total` bytes between the KV blocks of the layers without a window and the pages of those with one."""
    size, per_request = config.block_size_tokens, _pages_per_request(window, config)
    context = -(-(config.max_sequence_length + config.lookahead) // size)
    # A request that runs alone must be able to prefill a whole step.
    least = min(context, per_request + -(-(config.max_tokens or 0) // size) + 1)
    if context <= per_request or total < least * (block_bytes + page_bytes):
        return 0, 0
    typical = min(context, max(_TYPICAL_LENGTH // size, 2 * per_request))
    requests = (total - least * page_bytes) / (typical * block_bytes + per_request * page_bytes)
    # The prefix cache uses what is left over.
    pages = least + int(per_request * min(requests, 2 * config.max_requests))
    for_one_context = min(context * block_bytes, total // 2)
    pages = max(least, min(pages, (total - for_one_context) // page_bytes))
    if not block_bytes:  # All layers have windows, so a block is only a number.
        return pages + min(config.max_requests, pages // per_request) * context, pages
    return (total - pages * page_bytes) // block_bytes, pages


def default_max_requests(architecture: Architecture, config: EngineConfig, *, tp: int = 1, pp: int = 1) -> int:
    """Return how many requests a GPU engine runs at once by default: those that fit with 512 tokens each, at most 1,024."""
    total = config.buffer_size_gb * 2**30
    kv = kv_bytes_per_sample(architecture, min(512, config.max_sequence_length), tp=tp, pp=pp, dtype=config.cache_dtype)
    state = state_bytes(architecture, tp=tp, pp=pp, dtype=config.dtype) + ring_bytes(architecture, config, tp=tp, pp=pp)
    # Recurrent states get at most a third of the memory.
    requests = int(min(1024, config.max_tokens or 1024, total / (kv + 3 * state)))
    return max(1, requests // tp) * tp
