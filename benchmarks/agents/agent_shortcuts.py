"""Quicker stand-ins for the bookkeeping under the scheduler, which takes most of the time of `agent_model.py`.

megatron-core keeps its tables with many small torch operations. These do the same with NumPy, and leave out the tables
that only a real forward pass reads. They change no decision, which `bench_agents.py` checks.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
from megatron.core.inference import inference_request

from megatron_rollout.engine import scheduler
from megatron_rollout.patches.megatron_versions import ContextWithoutCache, KVBlockAllocator

_ROWS = "request_ids request_kv_length_offsets request_query_lengths request_output_lengths request_kv_block_counts"


def _extend_hashes(hashes: list[int], tokens: Sequence[int], block_size: int) -> None:
    last = hashes[-1] if hashes else 0
    for block in zip(*[iter(tokens[len(hashes) * block_size :])] * block_size, strict=False):
        hashes.append(last := hash((last, block)) & (2**63 - 1))


def _check_availability(context: Any, request: Any, prefill_chunk_length: int | None = None) -> tuple[bool, bool, bool]:
    length = request.remaining_prompt_length if prefill_chunk_length is None else prefill_chunk_length
    match = context._compute_prefix_match(request, length)
    allocator = context.kv_block_allocator
    idle = np.count_nonzero(allocator.block_ref_counts.numpy()[match.matched_block_ids] == 0)
    return (
        context.total_request_count < context.max_requests,
        context.active_token_count + match.effective_prefill_chunk_length <= context.max_tokens,
        allocator.is_memory_available(match.num_blocks_from_pool, idle),
    )


def _add_request(context: Any, request: Any, length: int | None = None) -> None:
    length = length or request.remaining_prompt_length
    match = context._compute_prefix_match(request, length)
    allocator, row, done = context.kv_block_allocator, context.total_request_count, request.finished_chunk_token_count
    blocks = list(match.matched_block_ids)
    allocator.block_ref_counts.numpy()[blocks] += 1
    if match.num_blocks_from_pool:
        blocks += allocator.allocate_memory_blocks(match.num_blocks_from_pool).tolist()
    table = context.request_to_kv_block_ids.numpy()[row]
    table[match.already_allocated_blocks :][: len(blocks)] = blocks
    request.num_cached_tokens += match.prefix_skip_tokens
    values = (
        request.request_id,
        done + match.prefix_skip_tokens,
        match.effective_prefill_chunk_length,
        done + length + request.sampling_params.num_tokens_to_generate,
        match.overall_required_blocks,
    )
    for name, value in zip(_ROWS.split(), values, strict=True):
        getattr(context, name).numpy()[row] = value
    size = context.block_size_tokens
    full = slice(done // size + len(match.matched_block_ids), (done + length) // size)
    if hashes := request.precomputed_block_hashes[full]:
        allocator.register_kv_block_hashes(table[full].tolist(), hashes)
    context.active_token_count += match.effective_prefill_chunk_length
    context.total_request_count += 1
    context.num_prefill_requests += 1


def _move_rows(context: Any, sources: torch.Tensor, targets: torch.Tensor, _tokens: torch.Tensor) -> None:
    for name in (*_ROWS.split(), "request_to_kv_block_ids"):
        table = getattr(context, name).numpy()
        table[targets.numpy()] = table[sources.numpy()]


def _release_rows(context: Any, rows: torch.Tensor) -> None:
    blocks = context.request_to_kv_block_ids.numpy()[rows.numpy()]
    context.kv_block_allocator.release_memory_blocks(torch.from_numpy(blocks[blocks >= 0]))


def _free(allocator: Any, blocks: np.ndarray) -> None:
    allocator.block_bag.numpy()[allocator.pool_avail :][: len(blocks)] = blocks
    allocator.pool_avail += len(blocks)


def _allocate(allocator: Any, count: int) -> torch.Tensor | None:
    if allocator.pool_avail < count and not allocator.evict_lru_blocks(count - allocator.pool_avail):
        return None
    allocator.pool_avail -= count
    blocks = allocator.block_bag.numpy()[allocator.pool_avail :][:count]
    allocator.block_ref_counts.numpy()[blocks] = 1
    return torch.from_numpy(blocks)


def _release(allocator: Any, released: torch.Tensor) -> None:
    blocks, counts = np.unique(released.numpy(), return_counts=True)
    references = allocator.block_ref_counts.numpy()
    references[blocks] -= counts
    _free(allocator, blocks[(references[blocks] == 0) & (allocator.block_hashes.numpy()[blocks] == -1)])


def _register(allocator: Any, blocks: list[int], hashes: list[int]) -> list[int]:
    allocator.block_hashes.numpy()[blocks] = hashes
    allocator.kv_hash_to_block_id.update(zip(hashes, blocks, strict=True))
    return blocks


def _deregister(allocator: Any, blocks: torch.Tensor) -> None:
    hashes = allocator.block_hashes.numpy()
    for value in hashes[blocks.numpy()].tolist():
        allocator.kv_hash_to_block_id.pop(value, None)
    hashes[blocks.numpy()] = -1
    _free(allocator, blocks.numpy())


def _numpy(tensor: torch.Tensor) -> np.ndarray:
    """Return a tensor's array. The tensor keeps it, because making one takes longer than most uses of it."""
    array = torch._C.TensorBase.numpy(tensor)
    vars(tensor)["numpy"] = lambda: array
    return array


def shortcuts() -> ExitStack:
    """Install the stand-ins until the returned context ends."""
    stack = ExitStack()
    for owner, name, replacement in (
        (torch.Tensor, "numpy", _numpy),
        (torch.Tensor, "__len__", torch._C.TensorBase.__len__),
        (scheduler, "extend_hashes", _extend_hashes),
        (inference_request, "copy", SimpleNamespace(deepcopy=copy.copy)),
        (ContextWithoutCache, "check_availability", _check_availability),
        (ContextWithoutCache, "add_request", _add_request),
        (ContextWithoutCache, "_move_book_keeping_tensors", _move_rows),
        (ContextWithoutCache, "release_memory_blocks_from_request_indexes", _release_rows),
        (KVBlockAllocator, "allocate_memory_blocks", _allocate),
        (KVBlockAllocator, "release_memory_blocks", _release),
        (KVBlockAllocator, "register_kv_block_hashes", _register),
        (KVBlockAllocator, "_deregister_blocks", _deregister),
    ):
        stack.enter_context(mock.patch.object(owner, name, replacement))
    return stack
