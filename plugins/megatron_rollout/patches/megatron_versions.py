"""The differences between the supported releases of megatron-core. The engine is written against the interface of 0.20.

They are told apart by what they contain, because a checkout of Megatron-LM has no reliable version number.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

from megatron.core.inference.config import InferenceConfig, PrefixCachingEvictionPolicy
from megatron.core.inference.contexts import DynamicInferenceContext
from megatron.core.inference.contexts import kv_block_allocator as upstream

from megatron_rollout.patches import require

if TYPE_CHECKING:
    from torch import Tensor

#: Arguments of `InferenceConfig`. By default, 0.21 leaves all full garbage collections of the process to its own loop.
INFERENCE_OPTIONS = {"gc_mode": "default"} if hasattr(InferenceConfig, "gc_mode") else {}


class _SplitAllocator(upstream.KVBlockAllocator):
    """Adapts megatron-core 0.21's KV block allocator, which keeps prefix cache state elsewhere, to 0.20's interface.

    Unlike 0.20's allocator, it does not call `update_timestamps`. The timestamps that it gives to blocks in use never
    decide an eviction.
    """

    block_hashes = property(attrgetter("pc_state.block_hashes"))
    block_ref_counts = property(attrgetter("pc_state.block_ref_counts"))
    block_timestamps = property(attrgetter("pc_state.block_timestamps"))
    block_parent_id = property(attrgetter("pc_state.block_parent_id"))
    block_child_count = property(attrgetter("pc_state.block_child_count"))
    kv_hash_to_block_id = property(attrgetter("registry.kv_hash_to_block_id"))
    reconstruct_routing_from_blocks = property(attrgetter("routing_replay.reconstruct_routing_from_blocks"))

    def __init__(
        self,
        context: DynamicInferenceContext,
        pool_size: int,
        paused_limit: int,
        enable_prefix_caching: bool = False,
        prefix_caching_eviction_policy: PrefixCachingEvictionPolicy = PrefixCachingEvictionPolicy.REF_ZERO,
    ) -> None:
        if not enable_prefix_caching:
            super().__init__(context, pool_size, paused_limit)
            return
        state = upstream.PrefixCacheBlockState(pool_size, prefix_caching_eviction_policy)
        super().__init__(context, pool_size, paused_limit, state, context.prefix_cache_registry)

    def get_allocatable_count(self) -> int:
        """Return the number of free and evictable KV blocks. A subclass may override `get_evictable_block_count`."""
        evicts = self.enable_prefix_caching and self.pc_state.is_lru
        return int(self.pool_avail + (self.get_evictable_block_count() if evicts else 0))

    def _deregister_blocks(self, block_ids: Tensor) -> None:
        hashes = self.pc_state.deregister_blocks(block_ids)
        self._push_to_pool(block_ids)
        self._notify_deregistered(block_ids, hashes)


KVBlockAllocator: Any = upstream.KVBlockAllocator
if hasattr(upstream, "PrefixCacheBlockState"):
    reason = "Give the allocator of megatron-core 0.21 the interface of 0.20."
    require(upstream.KVBlockAllocator, "__init__", reason=reason, params=("pc_state", "prefix_cache_registry"))
    require(upstream.KVBlockAllocator, "_push_to_pool", reason=reason, params=("blocks",))
    require(upstream.KVBlockAllocator, "_notify_deregistered", reason=reason, params=("block_ids", "hashes"))
    require(upstream.PrefixCacheBlockState, "deregister_blocks", reason=reason, params=("block_ids",))
    KVBlockAllocator = _SplitAllocator


class ContextWithoutCache(DynamicInferenceContext):
    """A megatron-core inference context that neither allocates nor writes megatron-core's own KV cache."""

    def _allocate_memory_buffer(self) -> None:
        """Skip the allocation of megatron-core's KV cache buffer, because the engine has its own KV cache."""

    def _initialize_mha_value_pages(self, block_ids: Tensor) -> None:
        """Skip zeroing a request's new blocks in megatron-core's KV cache, which `add_request` does since 0.21."""
