"""The scheduler: continuous batching, admission and preemption on top of megatron-core's `DynamicInferenceEngine`.

megatron-core moves requests from the queue into the batch, and splits long prompts into chunks. This subclass adds an
admission watermark, preemption of the request that is cheapest to redo, removal of a request at any time, and prefix
caching of generated tokens. It hands each step to the caller instead of running it.

While conversations compete for the cache, a turn whose context has been evicted is held: it waits until it fits beside
the contexts that will come back. When it is overdue, it returns to its position in the queue and evicts the least
recently used of those contexts, so that all conversations make progress. No other request is held or reordered.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
from collections.abc import Callable, Coroutine
from concurrent.futures import Future

import numpy as np
import torch
from megatron.core.inference.engines.dynamic_engine import DynamicInferenceEngine
from megatron.core.inference.inference_request import DynamicInferenceRequest
from megatron.core.inference.model_inference_wrappers.gpt.gpt_inference_wrapper import GPTInferenceWrapper
from megatron.core.inference.sampling_params import SamplingParams
from megatron.core.inference.text_generation_controllers.text_generation_controller import TextGenerationController

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.context import PagedContext
from megatron_rollout.engine.cache.prefix_cache import extend_hashes, salted
from megatron_rollout.engine.conversations import HoldRule, Turns
from megatron_rollout.engine.counters import Counters
from megatron_rollout.engine.images import cache_tokens
from megatron_rollout.engine.megatron_checks import check_admission, check_allocator, check_names
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.step_costs import StepCosts

check_names()

#: Admission reserves this fraction of the tokens that each running request may still generate, up to the horizon. With
#: less, more is recomputed after preemptions; with more, batches are smaller than the cache allows.
_RESERVED_SHARE, _HORIZON = 0.25, 4096
#: The most steps by which a short request may jump the queue.
_HEAD_START = 256
#: A context counts as cached if this fraction of the previous prompt is in the prefix cache.
_CACHED_SHARE = 0.9
#: The parts of the waiting queue, from its head.
_READY, _HELD = range(2)


class _NoEventLoop:
    """A stub for megatron-core's event loop. The real loop never runs here, so it would keep every callback forever."""

    def create_future(self) -> Future[None]:
        return Future()

    def create_task(self, coroutine: Coroutine[None, None, None]) -> None:
        coroutine.close()

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: object) -> None:
        callback(*args)


class Scheduler(DynamicInferenceEngine):
    """Decides which requests each step prefills and decodes.

    Args:
        on_preempt: Called with a sample that has just lost its blocks, before they can be overwritten.
        config: It says for how long a turn may be held. With 0 steps, none is.
        costs: What the parts of a step cost, by which it is decided whether holding pays.
        counters: The engine's record, in which it counts prefills, preemptions and held turns.

    Attributes:
        now: The time in seconds. The caller advances it, alike on all ranks.
        samples: The waiting and running samples, by their ids in megatron-core.
        free_blocks: The KV blocks that no request holds, as a plain number that other threads may read.
    """

    context: PagedContext

    def __init__(
        self,
        model: torch.nn.Module,
        context: PagedContext,
        on_preempt: Callable[[Sample], None],
        *,
        config: EngineConfig,
        costs: StepCosts,
        counters: Counters,
    ) -> None:
        super().__init__(TextGenerationController(GPTInferenceWrapper(model, context), tokenizer=None), context)
        self._loop = _NoEventLoop()
        self.samples: dict[int, Sample] = {}
        self.now = 0.0
        self._counters = counters
        self._count_free_blocks()
        self._on_preempt = on_preempt
        self._ids = itertools.count()
        self._had_images = False
        self._last_prompt: tuple[object, list[int]] = None, []
        self._turns = Turns(context.block_size_tokens)
        capacity = context.kv_block_allocator.pool_size * context.block_size_tokens
        self._rule = HoldRule(self._turns, costs, cache_tokens=capacity, max_ends=context.max_ends)
        self._max_hold_steps = config.max_hold_steps
        self._max_hold_seconds = config.max_hold_seconds
        #: A heap of the first arrival and the id of each sample that has been held.
        self._held: list[tuple[tuple[int, float], int]] = []
        #: What stopped admission in this step: a sample that has lost its context while it waited, or the leases.
        self._evicted: Sample | None = None
        self._holding = False
        check_allocator(context)
        check_admission(self)

    def add(self, sample: Sample) -> None:
        """Queue a new sample. A short one overtakes long ones that came just before it, so health checks do not starve."""
        arrival = self.context.step_count
        self._had_images |= bool(sample.request.images)
        if self.context.enable_prefix_caching:
            self._hash_new(sample)
            prompt = sample.request.prompt_ids
            hashes = sample.hashes[: sample.reusable_tokens // self.context.block_size_tokens]
            sample.continuation = self._turns.recognize(prompt, hashes, (arrival, self.now))
        if sample.continuation:
            self._counters.returned_turns += 1
            self._rule.note_return(sample.continuation, len(self.samples))
            arrival = sample.continuation.next_arrival[0] if self._holds_back else arrival  # A retry keeps its place.
            sample.known_blocks = sample.continuation.blocks
            if self.context.windows is not None:
                self.context.windows.prefers_branches = self._turns.are_rewritten
        sample.due = arrival + min(sample.remaining, _HEAD_START)
        self.enqueue(sample)

    def end_turn(self, sample: Sample) -> None:
        """Record that a sample has finished, so that the next turn of its conversation can be recognized."""
        context = self.context
        if not context.enable_prefix_caching:
            return
        prompt = sample.request.prompt_ids
        hashes = sample.hashes[: (len(sample.tokens) - 1) // context.block_size_tokens]
        self._turns.end(prompt, hashes, sample.continuation, context.step_count, sample.stale)
        self._rule.note_end(sample.continuation, sample.generated, len(self.samples))
        if context.snapshots is not None and self._turns.are_rewritten:
            context.snapshots.retire(hashes[len(prompt) // context.block_size_tokens :])

    def enqueue(self, sample: Sample) -> None:
        """Queue a sample that `add` has seen, under a new id."""
        sample.id = next(self._ids) % 2**31
        sample.stale = False
        self.samples[sample.id] = sample
        self.context.reusable_tokens[sample.id] = sample.reusable_tokens
        if self.context.enable_prefix_caching:
            self._hash_blocks(sample)
        request = DynamicInferenceRequest(
            request_id=sample.id,
            prompt_tokens=torch.from_numpy(np.fromiter(sample.tokens, np.int64)),
            sampling_params=SamplingParams(num_tokens_to_generate=sample.remaining, termination_id=-1),
            precomputed_block_hashes=list(sample.hashes),
        )
        self._add_request(request)
        self.waiting_request_ids.pop()
        self._insert(sample, _HELD if self._must_wait(sample) else _READY)

    def _insert(self, sample: Sample, part: int) -> None:
        sample.place = part, sample.due
        if part == _HELD and sample.continuation:
            heapq.heappush(self._held, (sample.continuation.next_arrival, sample.id))
        chunked = self.context.chunked_prefill_request_id != -1
        bisect.insort(self.waiting_request_ids, sample.id, lo=chunked, key=lambda queued: self.samples[queued].place)

    def _move(self, sample: Sample, part: int) -> None:
        self.waiting_request_ids.remove(sample.id)
        self._insert(sample, part)

    @property
    def _holds_back(self) -> bool:
        return bool(self._max_hold_steps) and self._rule.pays

    def _must_wait(self, sample: Sample) -> bool:
        """Return whether to hold a sample in the queue: it is a turn whose context was evicted, and is not overdue."""
        turn = sample.continuation
        if not (turn and self._holds_back) or sample.started or self._is_overdue(*turn.next_arrival):
            return False
        cached = self.context.cached_blocks(self.get_request(sample.id)) * self.context.block_size_tokens
        return cached < _CACHED_SHARE * (turn.kept - turn.kept % self.context.block_size_tokens)

    def _is_overdue(self, step: int, second: float) -> bool:
        return self.context.step_count - step >= self._max_hold_steps or self.now - second >= self._max_hold_seconds

    def _release_held(self) -> None:
        """Return the overdue held turns to the normal queue, or all held turns if holding no longer saves time."""
        while self._held and (not self._holds_back or self._is_overdue(*self._held[0][0])):
            _, request_id = heapq.heappop(self._held)
            if request_id in self.samples and request_id not in self.context.slots:
                self._move(self.samples[request_id], _READY)
                if self._holds_back:
                    self._counters.overdue_turns += 1

    def _hash_new(self, sample: Sample) -> None:
        """Hash the blocks of a new sample. Consecutive samples of one prompt have that prompt hashed only once."""
        request, (hashed, hashes) = sample.request, self._last_prompt
        prompt = tuple(request.prompt_ids), request.images, request.cache_salt
        if prompt == hashed:
            sample.hashes = list(hashes)
        self._hash_blocks(sample)
        self._last_prompt = prompt, sample.hashes[: len(request.prompt_ids) // self.context.block_size_tokens]

    def _hash_blocks(self, sample: Sample) -> None:
        tokens = cache_tokens(sample.tokens, sample.request.images)
        if sample.request.cache_salt and not sample.hashes:
            tokens = salted(tokens, sample.request.cache_salt)
        extend_hashes(sample.hashes, tokens, self.context.block_size_tokens)

    def next_batch(self) -> tuple[Batch, list[Sample]] | None:
        """Return the next step and the samples that get a token from it, or None if nothing is left to compute."""
        context = self.context
        ending = np.flatnonzero(context.tokens_left <= 0)  # Their last token is still being computed.
        self.remove([self.samples[int(context.request_ids[row])] for row in ending])
        while not context.can_decode(self.free_blocks):
            self.preempt([min(self.resident, key=self._redo_cost)])
            self._counters.preemptions += 1
        context.prepare_requests()
        self._release_held()
        self._holding = False
        self.schedule_waiting_requests()
        context.step_count += 1
        self._count_free_blocks()
        if not context.total_request_count:
            return None
        batch = context.take_batch()
        self._turns.work += self._work(batch)
        samples = [self.samples[request_id] for request_id in context.running]
        counters = self._counters
        counters.prefill_tokens += int(batch.counts[batch.decoding :].sum())
        counters.repeated_prefill_tokens += sum(map(self._note_prefill, samples[batch.decoding :]))
        counters.held_requests = len(self.waiting_request_ids) if self._holding else 0
        counters.episodes_that_fit = self._rule.episodes_that_fit
        if self._had_images:
            chunked = [self.samples[context.chunked_prefill_request_id]] if batch.sampling < len(batch.slots) else []
            batch.position_offsets = [sample.position_offset for sample in samples[: batch.decoding]]
            batch.images = [sample.request.images for sample in samples[batch.decoding :] + chunked]
        return batch, samples

    def _work(self, batch: Batch) -> float:
        """Estimate the cost of a step, in the units of `StepCosts`."""
        costs, decoding = self._rule.costs, batch.decoding
        prefill = sum(map(costs.prefill, batch.counts[decoding:].tolist(), batch.cached[decoding:].tolist()))
        return costs.step + prefill + decoding + costs.key * int(batch.cached[:decoding].sum())

    def _note_prefill(self, sample: Sample) -> int:
        """Note that this step completes a sample's prefill. Return how many of its tokens were computed before."""
        cached = self.get_request(sample.id).num_cached_tokens
        block = self.context.block_size_tokens
        if not sample.started:
            sample.cached_tokens = cached
        if sample.continuation and self.context.snapshots is not None:
            *earlier, newest = sample.hashes[sample.continuation.kept // block - 1 : (len(sample.tokens) - 1) // block]
            self.context.snapshots.retire([key for key in (sample.continuation.last, *earlier) if key != newest])
        return max(0, sample.known_blocks * block - cached)

    def schedule_waiting_requests(self) -> None:
        """Admit waiting requests, including those that share a prefix which this same step computes.

        megatron-core stops at such a request. That is only necessary for recurrent states, because each layer writes
        all keys and values of a step before it attends to any.
        """
        while before := len(self.waiting_request_ids):
            self._prefix_coordination_waits = 0
            self._evicted = None
            self.schedule_chunked_prefill()
            if self._evicted:
                self._move(self._evicted, _HELD)
            made_progress = len(self.waiting_request_ids) != before or bool(self._evicted)
            if not made_progress or self.context.snapshots is not None:
                break

    def _can_schedule_chunked_prefill(self, req: DynamicInferenceRequest) -> bool:
        if self._prefix_coordination_waits:  # An earlier request waits for its prefix, and must not be overtaken.
            return False
        context = self.context
        if context.total_request_count and not req.finished_chunk_token_count:
            if context.total_request_count == context.max_requests:  # Matching the prefix would take long.
                return False
            sample = self.samples[req.request_id]
            if sample.place[0] == _READY and self._must_wait(sample):
                self._evicted = sample
                return False
            growth = np.append(context.tokens_left, req.sampling_params.num_tokens_to_generate).clip(max=_HORIZON).sum()
            needed = context.blocks_to_admit(req) + int(_RESERVED_SHARE * growth / context.block_size_tokens)
            if sample.place[0] == _HELD:
                self._holding = not self._fits_beside_leases(needed)
            if self._holding or not context.kv_block_allocator.is_memory_available(needed):
                return False
        if not (context.has_state_for(req) and super()._can_schedule_chunked_prefill(req)):
            return False
        return context.has_pages_for(req, context.tokens_left)

    def _fits_beside_leases(self, blocks: int) -> bool:
        context = self.context
        allocator = context.kv_block_allocator
        since = context.step_count + 1 - self._rule.lease(context.running_tokens)
        free = allocator.get_allocatable_count()
        kept = self._rule.blocks_to_keep(allocator.pool_size - free, allocator.released_since(since))
        return blocks + kept <= free and context.total_request_count + 1 <= self._rule.most_running

    @property
    def resident(self) -> list[Sample]:
        """The samples that hold KV blocks."""
        return [self.samples[request_id] for request_id in self.context.slots]

    def _redo_cost(self, sample: Sample) -> tuple[int, int]:
        """Return a sort key for preemption: the computed tokens that no other sample shares, with ties to the newest."""
        if sample.id == self.context.chunked_prefill_request_id:
            return 0, 0  # It may be waiting for memory itself, so only preempting it guarantees progress.
        return len(sample.tokens) - sample.cached_tokens, -sample.id

    def preempt(self, samples: list[Sample]) -> None:
        """Free the blocks of running samples and queue them again. A token still in flight is resampled later."""
        self.set_aside(samples)
        for sample in samples:
            self.enqueue(sample)

    def set_aside(self, samples: list[Sample]) -> None:
        """Take waiting or running samples out of the scheduler, with their tokens, until `enqueue` brings them back."""
        waiting = {sample for sample in samples if sample.id not in self.context.slots}
        self.remove(samples)
        for sample in samples:
            sample.id = -1
            if sample not in waiting:
                self._on_preempt(sample)
            if sample.started:
                sample.known_blocks = (len(sample.tokens) - 1) // self.context.block_size_tokens

    def remove(self, samples: list[Sample]) -> None:
        """Remove waiting or running samples. Their full blocks stay in the prefix cache."""
        context, resident = self.context, []
        for sample in samples:
            if self.samples.pop(sample.id, None) is None:
                continue
            del self.requests[sample.id], context.reusable_tokens[sample.id]
            if sample.id in context.slots:
                resident.append(sample.id)
            if sample.id not in context.slots or sample.id == context.chunked_prefill_request_id:
                self.waiting_request_ids.remove(sample.id)
            else:
                sample.blocks = context.blocks_of(sample.id)
                sample.cache_version = context.kv_block_allocator.oldest_version(sample.blocks, sample.cache_version)
                if context.enable_prefix_caching and not sample.stale:
                    self._hash_blocks(sample)
                    context.cache_response(sample.id, sample.hashes)
        if resident:
            context.remove(resident)
            self._count_free_blocks()

    def _count_free_blocks(self) -> None:
        self.free_blocks: int = self.context.kv_block_allocator.get_allocatable_count()

    def drop_prefix_cache(self) -> None:
        """Empty the prefix cache. Running samples depend on old blocks, so their later blocks are not cached either."""
        self.context.kv_block_allocator.forget()
        self._turns.flushes += 1
        if self.context.snapshots is not None:
            self.context.snapshots.forget()
        for sample in self.resident:
            sample.stale = True
            self.get_request(sample.id).precomputed_block_hashes = []
