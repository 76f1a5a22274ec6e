"""Everything that the engine relies on in megatron-core's allocator, context and engine, checked before it serves.

The names are checked on import. The behavior is checked by running the allocator, and by admitting one request.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from megatron.core.inference.config import PrefixCachingEvictionPolicy
from megatron.core.inference.contexts import DynamicInferenceContext
from megatron.core.inference.contexts.kv_block_allocator import KVBlockAllocator
from megatron.core.inference.engines.dynamic_engine import DynamicInferenceEngine
from megatron.core.inference.inference_request import DynamicInferenceRequest
from megatron.core.inference.sampling_params import SamplingParams

from megatron_rollout.engine.cache.prefix_cache import BlockAllocator
from megatron_rollout.patches import require
from megatron_rollout.patches.checked import patch_error

# fmt: off
_ROW_TABLES = (
    "request_ids", "request_kv_length_offsets", "request_query_lengths", "request_output_lengths",
    "request_to_kv_block_ids", "request_kv_block_counts",
)
_STEP_STATE = (
    "total_request_count", "active_token_count", "num_prefill_requests", "token_to_input_ids", "token_to_pos_ids",
    "token_to_block_idx", "chunked_prefill_next_prompt_token",
)
# fmt: on


def check_names() -> None:
    """Raise PatchError unless each megatron-core method that we call or override exists and uses the expected attributes."""
    reason = "The prefix cache evicts in LRU order, and skips blocks whose content it has already."
    require(KVBlockAllocator, "__init__", reason=reason, uses=("pool_size", "pool_avail"))
    require(KVBlockAllocator, "allocate_memory_blocks", reason=reason, uses=("evict_lru_blocks",))
    require(KVBlockAllocator, "is_memory_available", reason=reason, uses=("get_allocatable_count",))
    require(KVBlockAllocator, "evict_lru_blocks", reason=reason, params=("num_blocks_needed",))
    require(KVBlockAllocator, "get_evictable_block_count", reason=reason)
    require(KVBlockAllocator, "release_memory_blocks", reason=reason, params=("blocks",))
    require(KVBlockAllocator, "register_kv_block_hashes", reason=reason, params=("block_ids", "block_hashes"))

    context = DynamicInferenceContext
    reason = "The KV cache is allocated in releasable memory instead."
    require(context, "initialize_all_tensors", reason=reason, uses=("_allocate_memory_buffer",))
    reason = "A prefix match must leave a token to compute and end at a saved recurrent state."
    require(context, "_find_kv_match_count", reason=reason, params=("req", "start_block", "end_block"))
    require(context, "_compute_prefix_match", reason=reason, uses=("_find_kv_match_count",))
    reason = "Each step is built from the context's tables."
    limits = ("block_size_tokens", "max_requests", "max_tokens", "max_sequence_length")
    require(
        context, "__init__", reason=reason, uses=(*limits, "enable_prefix_caching", "kv_block_allocator", "step_count")
    )
    require(context, "prepare_requests", reason=reason)
    prefixes = ("_compute_prefix_match", "register_kv_block_hashes", "precomputed_block_hashes", "num_cached_tokens")
    require(
        context,
        "add_request",
        reason=reason,
        params=("req", "prefill_chunk_length"),
        uses=(*_ROW_TABLES, *_STEP_STATE, *prefixes),
    )
    reason = "Finished, aborted and preempted requests leave the batch between two steps."
    require(context, "release_memory_blocks_from_request_indexes", reason=reason, uses=("release_memory_blocks",))
    require(
        context,
        "_move_book_keeping_tensors",
        reason=reason,
        params=("src_idxs", "dst_idxs", "next_tokens"),
        uses=_ROW_TABLES,
    )

    engine = DynamicInferenceEngine
    require(engine, "get_request", reason=reason, params=("request_id",), uses=("requests",))
    reason = "Requests come with their block hashes, and wait in our order."
    require(engine, "_add_request", reason=reason, params=("request",), uses=("requests", "waiting_request_ids"))
    reason = "Admission has a watermark, and keeps the order of the queue."
    require(engine, "schedule_waiting_requests", reason=reason)
    require(engine, "_can_schedule_chunked_prefill", reason=reason, params=("req",))
    admission = ("_can_schedule_chunked_prefill", "_prefix_coordination_waits", "waiting_request_ids", "add_request")
    chunks = ("chunked_prefill_request_id", "finished_chunk_token_count")
    require(engine, "schedule_chunked_prefill", reason=reason, uses=(*admission, *chunks))
    reason = "The scheduler has no event loop, so it discards the coroutine that this queues."
    require(engine, "schedule_chunked_prefill", reason=reason, uses=("_loop", "_notify_cond_for_new_request"))


def check_allocator(context: DynamicInferenceContext) -> None:
    """Raise PatchError unless an allocator caches and evicts blocks as we expect. `context` must have no requests."""
    if not context.enable_prefix_caching:
        return
    with _probing("block allocator"):
        allocator = BlockAllocator(context, 4, 0, True, PrefixCachingEvictionPolicy.LRU)
        blocks = allocator.allocate_memory_blocks(3).clone()
        first, second, _ = ids = blocks.tolist()
        _expect("the blocks besides the spare last one", sorted(ids), [0, 1, 2])
        _expect("the reference counts of new blocks", allocator.block_ref_counts[blocks].tolist(), [1, 1, 1])
        allocator.register_kv_block_hashes([first, second], [11, 12])
        allocator.release_memory_blocks(blocks)
        _expect("the cached blocks after a release", allocator.match([11, 12]), [first, second])
        _expect("the free and allocatable blocks", (allocator.pool_avail, allocator.get_allocatable_count()), (1, 3))
        allocator.allocate_memory_blocks(2)
        _expect("the cached blocks after an eviction", allocator.match([11, 12]), [first])
        allocator.forget()
        _expect("the cached and free blocks after a flush", (allocator.match([11]), allocator.pool_avail), ([], 1))


def check_admission(scheduler: DynamicInferenceEngine) -> None:
    """Raise PatchError unless a request enters an idle scheduler's batch and leaves nothing behind when it ends."""
    context = scheduler.context
    with _probing("scheduler"):
        free = context.kv_block_allocator.get_allocatable_count()
        sampling = SamplingParams(num_tokens_to_generate=1, termination_id=-1)
        request = DynamicInferenceRequest(request_id=0, prompt_tokens=torch.tensor([7]), sampling_params=sampling)
        scheduler._add_request(request)
        scheduler.schedule_chunked_prefill()
        _expect("the running and waiting requests", (context.running, list(scheduler.waiting_request_ids)), ([0], []))
        _expect("the final length of a request", int(context.request_output_lengths[0]), 2)
        batch = context.take_batch()
        _expect("the tokens and positions of a prompt", (batch.tokens.tolist(), batch.positions.tolist()), ([7], [0]))
        del scheduler.requests[0]
        context.remove([0])
        _expect("the free blocks after a request", context.kv_block_allocator.get_allocatable_count(), free)
        context.reset()  # The counters start at zero.


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise ValueError(f"{what}: {found} instead of {expected}")


@contextlib.contextmanager
def _probing(part: str) -> Iterator[None]:
    try:
        yield
    except (AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        problem = f"megatron-core's {part} has changed ({error})"
        raise patch_error(problem, "The engine's scheduler extends that of megatron-core.") from error
