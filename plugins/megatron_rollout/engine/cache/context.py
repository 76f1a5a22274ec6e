"""megatron-core's `DynamicInferenceContext` as the engine's record of which request has which KV blocks.

It works on the host only. The tensors of the cache belong to `kv_cache`, and no token value is needed to advance a
request, so the next step is scheduled while the GPU still runs the current one.
"""

from __future__ import annotations

import numpy as np
import torch
from megatron.core.inference.config import AsyncScheduleMode, InferenceConfig, PrefixCachingEvictionPolicy
from megatron.core.inference.inference_request import DynamicInferenceRequest
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.transformer_config import TransformerConfig

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.engine.cache.prefix_cache import BlockAllocator, StateSnapshots
from megatron_rollout.engine.cache.state_writes import StateWrites
from megatron_rollout.engine.cache.window_pages import WindowPages
from megatron_rollout.model.recurrent_config import RecurrentConfig
from megatron_rollout.patches.megatron_versions import INFERENCE_OPTIONS, ContextWithoutCache


class PagedContext(ContextWithoutCache):
    """The scheduler's record of the running requests and their KV blocks, with one row per request.

    A step is `prepare_requests` (one more token for each row), `add_request` for each prefill, and `take_batch`. Between
    steps, a request whose chunked prefill is incomplete has no row but keeps its blocks.

    Attributes:
        slots: For each request id that holds KV blocks, its index in the per-request tables on the device.
        state_slots: For each of those, the slot of its recurrent state, if the model has one.
        snapshots: The pool of those slots.
        reusable_tokens: By request id, how many leading tokens may come from the prefix cache.
        windows: The pages of the layers with a sliding window, if they have their own.
        max_ends: How many sequences can keep the last window or recurrent state that a prefix hit needs.
    """

    total_request_count: int
    active_token_count: int
    chunked_prefill_request_id: int
    num_prefill_requests: int

    def __init__(
        self,
        model_config: TransformerConfig,
        config: EngineConfig,
        size: CacheSize,
        groups: ProcessGroupCollection,
        *,
        recurrent: RecurrentConfig | None,
    ) -> None:
        lru = PrefixCachingEvictionPolicy.LRU
        tokens = config.max_tokens or 0
        options = InferenceConfig(
            # A prompt that fills the context still gets one token.
            max_sequence_length=min(
                config.max_sequence_length + config.lookahead, size.blocks * config.block_size_tokens
            )
            + 1,
            buffer_size_gb=0,
            block_size_tokens=config.block_size_tokens,
            max_requests=config.max_requests,
            max_tokens=tokens + -tokens % groups.tp.size(),  # megatron-core 0.21 demands a multiple.
            enable_chunked_prefill=True,
            enable_prefix_caching=config.prefix_caching,
            prefix_caching_eviction_policy=lru,
            # megatron-core's own asynchronous mode overlaps only pure decode steps.
            async_sched_mode=AsyncScheduleMode.LEGACY,
            num_cuda_graphs=None,
            pg_collection=groups,
            **INFERENCE_OPTIONS,
        )
        super().__init__(model_config, options)
        self.max_tokens = tokens
        self.kv_block_allocator = BlockAllocator(self, size.blocks + 1, 0, config.prefix_caching, lru)
        # megatron-core keeps this on the GPU, where each write would wait for the running step.
        self.chunked_prefill_next_prompt_token = torch.zeros((), dtype=torch.long)
        self.snapshots = None
        self.max_ends = size.blocks
        if recurrent:
            pool = config.max_requests + size.snapshots
            self.snapshots = StateSnapshots(range(pool))  # The cache has one more slot, for dummy steps.
            # A conversation that runs has its state beside the two that it leaves.
            self.max_ends = max(size.snapshots, 2 * pool // 3, 1)
        interval = recurrent.write_interval if recurrent else 1
        self._state_writes = StateWrites(config.max_requests, interval)
        #: For each slot, the tokens in its request's latest snapshot.
        self._snapshot_at = np.zeros(config.max_requests, np.int32)
        self.windows = WindowPages(size, config) if size.window_pages else None
        if size.window_pages:
            pages = size.window_pages - tokens // config.block_size_tokens  # A prefill takes these for one step.
            self.max_ends = min(self.max_ends, pages // (size.window // config.block_size_tokens + 2))
        self._lookahead = config.lookahead
        self.slots: dict[int, int] = {}
        self.state_slots: dict[int, int] = {}
        self.reusable_tokens: dict[int, int] = {}
        self._free_slots = list(reversed(range(config.max_requests)))
        #: For each row, its two slots and the number of its leading blocks that other rows have too.
        self._row_slots, self._row_states, self._row_shared = np.zeros((3, config.max_requests), np.int32)
        self._chunked_blocks = torch.empty(0, dtype=torch.int32)
        self._prefill_states: list[tuple[int, int, int, int]] = []

    @property
    def running(self) -> list[int]:
        """The request id of each row."""
        return self.request_ids.numpy()[: self.total_request_count].tolist()

    def _row(self, request_id: int) -> int:
        return int(np.flatnonzero(self.request_ids.numpy()[: self.total_request_count] == request_id)[0])

    @property
    def running_tokens(self) -> int:
        """The total number of tokens that the running requests have in the KV cache."""
        return int(self._computed().sum())

    @property
    def tokens_left(self) -> np.ndarray:
        """For each running request, how many tokens it may still generate after the one from its latest step."""
        return self.request_output_lengths.numpy()[: self.total_request_count] - self._computed() - 1

    def cached_blocks(self, req: DynamicInferenceRequest) -> int:
        """Return how many blocks a new request would get from the prefix cache."""
        return len(self._find_kv_match_count(req, 0, len(req.prompt_tokens))[0])

    def _find_kv_match_count(
        self, req: DynamicInferenceRequest, start_block: int, end_block: int
    ) -> tuple[list[int], int]:
        if req.finished_chunk_token_count:
            return [], 0
        reusable = self.reusable_tokens.get(req.request_id, len(req.prompt_tokens) - 1) // self.block_size_tokens
        hashes = req.precomputed_block_hashes[: min(end_block, reusable)]
        blocks = self.kv_block_allocator.match(hashes)
        if self.windows is not None:
            blocks = self.windows.usable(blocks)
        return (blocks if self.snapshots is None else blocks[: self.snapshots.longest(hashes[: len(blocks)])]), 0

    def blocks_to_admit(self, req: DynamicInferenceRequest) -> int:
        """Return how many allocatable blocks the whole prompt of a new request would use up."""
        blocks = -(-len(req.prompt_tokens) // self.block_size_tokens)
        matched, _ = self._find_kv_match_count(req, 0, blocks)
        return blocks - (np.count_nonzero(self.kv_block_allocator.block_ref_counts.numpy()[matched]) if matched else 0)

    def has_pages_for(self, req: DynamicInferenceRequest, tokens_left: np.ndarray) -> bool:
        """Return whether enough sliding-window pages are available for a prompt's next chunk, and a new request's reserve.

        `tokens_left` are the tokens that each row may still generate.
        """
        if (windows := self.windows) is None:
            return True
        length, budget = len(req.prompt_tokens), self.max_tokens - self.active_token_count
        if done := req.finished_chunk_token_count:
            return windows.to_continue(self.slots[req.request_id], min(length, done + budget)) <= windows.available
        matched, _ = self._find_kv_match_count(req, 0, length)
        needed = windows.to_start(matched, min(length - len(matched) * self.block_size_tokens, budget))
        if rows := self.total_request_count:
            needed += windows.reserve(self._row_slots[:rows], tokens_left, req.sampling_params.num_tokens_to_generate)
        return needed <= windows.available

    def has_state_for(self, req: DynamicInferenceRequest) -> bool:
        """Return whether a request has a recurrent state slot or can get one. If not, it can get one in the next step."""
        return self.snapshots is None or req.request_id in self.state_slots or self.snapshots.has_room

    def _computed(self) -> np.ndarray:
        """Return a lower bound on the tokens that each running request has in the KV cache after its latest step."""
        rows = self.total_request_count
        return self.request_kv_length_offsets.numpy()[:rows] + self.request_query_lengths.numpy()[:rows]

    def _missing_blocks(self) -> np.ndarray:
        needed = (self._computed() + self._lookahead) // self.block_size_tokens + 1
        return needed - self.request_kv_block_counts.numpy()[: len(needed)]

    def can_decode(self, free_blocks: int) -> bool:
        """Return whether `free_blocks`, and the window pages, suffice for the next step of all rows."""
        if self.windows is not None:
            free_blocks = min(free_blocks, self.windows.available)
        return bool(self._missing_blocks().sum() <= free_blocks)

    def _decode_width(self, cached: np.ndarray) -> int:
        """Return the tokens per decoding request in this step, which is 1 without speculative decoding."""
        return 1

    def prepare_requests(self) -> None:
        """Begin a step: allocate blocks, and give each row its decode tokens. NumPy is much quicker at this than torch."""
        table, counts = self.request_to_kv_block_ids.numpy(), self.request_kv_block_counts.numpy()
        while len(rows := np.flatnonzero(self._missing_blocks() > 0)):
            table[rows, counts[rows]] = self.kv_block_allocator.allocate_memory_blocks(len(rows)).numpy()
            counts[rows] += 1
        cached, n = self._computed(), self.total_request_count
        if self.windows is not None:
            self.windows.extend(self._row_slots[:n], table, counts[:n])
        self.request_kv_length_offsets.numpy()[:n] = cached
        self.request_query_lengths.numpy()[:n] = 1
        positions = cached[:, None] + np.arange(self._decode_width(cached))
        self.active_token_count = tokens = positions.size
        blocks = table[np.arange(n)[:, None], positions // self.block_size_tokens]
        self.token_to_pos_ids.numpy()[:tokens] = positions.ravel()
        self.token_to_block_idx.numpy()[:tokens] = blocks.ravel()

    def add_request(self, req: DynamicInferenceRequest, prefill_chunk_length: int | None = None) -> None:
        """Add a prompt, or its next chunk, as the last row."""
        row, continued = self.total_request_count, req.request_id in self.slots
        self.request_to_kv_block_ids.numpy()[row] = -1  # Unused rows keep what their last request left.
        if continued:
            self.request_to_kv_block_ids[row, : len(self._chunked_blocks)] = self._chunked_blocks
        else:
            self.slots[req.request_id] = self._free_slots.pop()
        known = len(self.kv_block_allocator.match(req.precomputed_block_hashes)) if self.windows else 0
        super().add_request(req, prefill_chunk_length)
        self._row_slots[row] = self.slots[req.request_id]
        if self.windows is not None:
            self._hold_pages(self.windows, req, row, continued, known)
        if shared := self._count_shared(row):
            last = self.request_to_kv_block_ids.numpy()[: row + 1, shared - 1]
            holders = np.flatnonzero(last == last[row])
            self._row_shared[holders] = self._row_shared[holders].clip(min=shared)
        if self.snapshots is not None:
            self._plan_states(self.snapshots, req, row)

    def _plan_states(self, snapshots: StateSnapshots, req: DynamicInferenceRequest, row: int) -> None:
        """Choose a prefill's recurrent state slots: the one to start from, the one to write, and one for a snapshot."""
        hashes, block = req.precomputed_block_hashes, self.block_size_tokens
        start, count = int(self.request_kv_length_offsets[row]), int(self.request_query_lengths[row])
        if req.request_id in self.state_slots:
            source = slot = self.state_slots[req.request_id]
        elif start:
            source, slot = snapshots.take_with_snapshot(hashes[start // block - 1])
        else:
            source, slot = -1, snapshots.take()
        self._row_states[row] = self.state_slots[req.request_id] = slot
        boundary = (len(req.prompt_tokens) - 1) // block  # The last token is always computed, for its logits.
        self._snapshot_at[self.slots[req.request_id]] = boundary * block
        after = boundary * block - start
        snapshot = snapshots.write(hashes[boundary - 1]) if hashes and 0 < after <= count else None
        self._prefill_states.append((source, slot, 0, 0) if snapshot is None else (source, slot, snapshot, after))

    def _hold_pages(
        self, windows: WindowPages, req: DynamicInferenceRequest, row: int, continued: bool, known: int
    ) -> None:
        """Give a newly added request the sliding-window pages for its prefill, and for the window before it."""
        table, block, rows = self.request_to_kv_block_ids.numpy(), self.block_size_tokens, slice(row, row + 1)
        start = int(self.request_kv_length_offsets[row])
        if not continued:
            matched = table[row, : start // block].tolist()
            windows.start(self.slots[req.request_id], matched, len(req.prompt_tokens), known)
        windows.extend(self._row_slots[rows], table[rows], self.request_kv_block_counts.numpy()[rows])
        hashes = req.precomputed_block_hashes[start // block : (start + int(self.request_query_lengths[row])) // block]
        self.kv_block_allocator.supersede(table[row, start // block :][: len(hashes)].tolist(), hashes)

    def take_batch(self) -> Batch:
        """Return the scheduled step as a `Batch`, and count its prefills as done."""
        rows, tokens = self.total_request_count, self.active_token_count
        decoding = rows - self.num_prefill_requests
        chunked = int(self.request_ids[rows - 1]) == self.chunked_prefill_request_id
        slots = self._row_slots[:rows]
        table = self.request_to_kv_block_ids.numpy()[:rows]
        positions = self.token_to_pos_ids.numpy()[:tokens]
        if self.windows is not None:
            self.windows.slide(slots, self._computed())
        if chunked:
            self._chunked_blocks = torch.from_numpy(table[-1][table[-1] >= 0])
            self.total_request_count -= 1
        self.num_prefill_requests = 0
        batch = Batch(
            decoding=decoding,
            sampling=rows - chunked,
            slots=slots,
            cached=self.request_kv_length_offsets.numpy()[:rows],
            counts=self.request_query_lengths.numpy()[:rows],
            table=table,
            shared=self._row_shared[:decoding],
            tokens=self.token_to_input_ids.numpy()[:tokens],
            positions=positions,
            places=self.token_to_block_idx.numpy()[:tokens] * self.block_size_tokens
            + positions % self.block_size_tokens,
            states=np.zeros((rows, 4), np.int32),
            next_token=int(self.chunked_prefill_next_prompt_token),
            ids=self.request_ids.numpy()[:rows],
            block_counts=self.request_kv_block_counts.numpy()[:rows],
            page_of=None if self.windows is None else self.windows.page_of,
        )
        self._add_draft_tokens(batch)
        if self.snapshots is not None:
            self._add_states(self.snapshots, batch)
        return batch

    def _add_draft_tokens(self, batch: Batch) -> None:
        """Add the draft tokens to the decoding requests of `batch`. This is a hook for `SpeculativeContext`."""

    def _add_states(self, snapshots: StateSnapshots, batch: Batch) -> None:
        """Add to `batch` which recurrent states and snapshots its requests read and write."""
        decoding = batch.decoding
        batch.states[:decoding, :2] = self._row_states[:decoding, None]
        batch.states[decoding:] = np.reshape(self._prefill_states, (-1, 4))
        self._prefill_states = []
        batch.stored = np.zeros((len(batch.slots), 3), np.int32)
        batch.stored[:, :2] = self._state_writes.plan(batch.slots, batch.cached, batch.counts, decoding)
        if self.enable_prefix_caching:
            # A response's snapshot moves to each block boundary that its accepted tokens have reached.
            boundaries = batch.cached[:decoding] // self.block_size_tokens * self.block_size_tokens
            for row in np.flatnonzero(boundaries > self._snapshot_at[batch.slots[:decoding]]):
                self._snapshot_at[batch.slots[row]] = boundaries[row]
                key = ~int(batch.ids[row])  # A negative key cannot collide with a hash.
                snapshots.discard(key)
                if (slot := snapshots.write(key)) is not None:
                    batch.states[row, 2], batch.stored[row, 2] = slot, boundaries[row]
        snapshots.end_step()

    def cache_response(self, request_id: int, hashes: list[int]) -> None:
        """Enter the full blocks of a running request into the prefix cache. `hashes` cover all its tokens."""
        count = int(self._computed()[self._row(request_id)]) // self.block_size_tokens
        count = min(count, len(hashes))  # Drafts may have been accepted beyond a stop.
        blocks = self.blocks_of(request_id)[:count]
        self.kv_block_allocator.register_kv_block_hashes(blocks, hashes[:count])
        if self.windows is not None:
            first = self.windows.first_column(self.slots[request_id])
            self.kv_block_allocator.supersede(blocks[first:], hashes[first:count])
        snapshot_blocks = self._snapshot_at[self.slots[request_id]] // self.block_size_tokens
        if self.snapshots is not None and 0 < snapshot_blocks <= count:
            self.snapshots.rename(~request_id, hashes[snapshot_blocks - 1])

    def _count_shared(self, row: int) -> int:
        """Record and return the length, in blocks, of the prefix that a row shares with any other request."""
        count = 0
        if self.enable_prefix_caching:
            blocks = self.request_to_kv_block_ids.numpy()[row, : self.request_kv_block_counts.numpy()[row]]
            holders = self.kv_block_allocator.block_ref_counts.numpy()[blocks]
            count = int(np.flatnonzero(holders > 1).max(initial=-1)) + 1
        self._row_shared[row] = count
        return count

    def blocks_of(self, request_id: int) -> list[int]:
        """Return the KV blocks of a request that holds some."""
        if request_id == self.chunked_prefill_request_id:
            return self._chunked_blocks.tolist()
        blocks = self.request_to_kv_block_ids.numpy()[self._row(request_id)]
        return blocks[blocks >= 0].tolist()

    def remove(self, request_ids: list[int]) -> None:
        """Free the rows, blocks and slots of these requests, between two steps."""
        if self.windows is not None:
            self.windows.remove(self.slots[request_id] for request_id in request_ids)
        self._free_slots.extend(self.slots.pop(request_id) for request_id in request_ids)
        if self.snapshots is not None:
            for request_id in request_ids:
                self.snapshots.give_back(self.state_slots.pop(request_id))
        if self.chunked_prefill_request_id in request_ids:
            self.kv_block_allocator.release_memory_blocks(self._chunked_blocks)
            self.chunked_prefill_request_id = -1
        leaving = torch.from_numpy(np.isin(self.request_ids.numpy()[: self.total_request_count], request_ids))
        rows = leaving.nonzero()[:, 0]
        self.release_memory_blocks_from_request_indexes(rows)
        self.total_request_count = left = len(leaving) - len(rows)
        if len(moved := (~leaving[left:]).nonzero()[:, 0] + left):
            self._move_book_keeping_tensors(moved, rows[: len(moved)], self.token_to_input_ids)
            for column in (self._row_slots, self._row_states, self._row_shared):
                column[rows[: len(moved)].numpy()] = column[moved.numpy()]
        if len(sharing := np.flatnonzero(self._row_shared[:left])):
            last = self.request_to_kv_block_ids.numpy()[sharing, self._row_shared[sharing] - 1]
            for row in sharing[self.kv_block_allocator.block_ref_counts.numpy()[last] == 1]:
                self._count_shared(row)
