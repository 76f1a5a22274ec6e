"""Runs a scheduled batch on the device: embedding, decoder, logits and sampling, without waiting for any of it."""

from __future__ import annotations

import bisect
import contextlib
import functools
import logging
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.inference.communication_utils import recv_from_prev_pipeline_rank_, send_to_next_pipeline_rank
from megatron.core.inference.utils import InferenceMode
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention.plan import MIN_CHUNKED
from megatron_rollout.engine.backends import choose_forward
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.engine.cache.kv_cache import KVCache
from megatron_rollout.engine.cuda_graphs import MAX_PREFILL_GRAPH, CudaGraphs, graph_sizes
from megatron_rollout.engine.forward import output_logits
from megatron_rollout.engine.free_memory import all_ranks_have_room, is_out_of_memory
from megatron_rollout.engine.grammar.constraints import Constraints
from megatron_rollout.engine.images import place_images
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.prompt_logprobs import ScoredChunk, Tables, prompt_temperature
from megatron_rollout.engine.routed_experts import recorded_layers
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.memory import sampling_bytes
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.runtime.device import device, on_gpu, release_cached_memory, synchronize
from megatron_rollout.types import PromptScoring

logger = logging.getLogger(__name__)

_TOO_FULL = (
    "The GPU has %.1f GiB left, and sampling %d requests with penalties and nucleus logprobs can take %.1f GiB. If it "
    "runs out of memory, lower --mem-fraction-static, --rollout-kv-cache-gb or --rollout-max-requests."
)
_CANNOT_SCORE = (
    "The GPU has too little memory left to score prompts, so requests for prompt logprobs will fail. To serve them, "
    "lower --mem-fraction-static or --rollout-kv-cache-gb."
)
#: `warm_up` scores a prompt of this length, which fills a slice.
_TRIED_TOKENS = 257


@contextlib.contextmanager
def _generating() -> Iterator[None]:
    """Set megatron-core's global flag that selects the generation kernels. A colocated trainer must not see it."""
    InferenceMode.set_active()
    try:
        with torch.inference_mode():
            yield
    finally:
        InferenceMode.unset_active()


class StepShape(NamedTuple):
    """The two values that select a step's padded size and CUDA graph. All attention DP groups use the same ones."""

    tokens: int
    prefill: bool


class ModelRunner:
    """Owns the KV cache and the CUDA graphs of one rank. All methods are collective over the cell."""

    def __init__(
        self,
        model: Any,
        architecture: Architecture,
        config: EngineConfig,
        size: CacheSize,
        groups: ProcessGroupCollection,
        sampler: RequestSampler,
        vision: VisionEncoder | None = None,
    ) -> None:
        self.model = model
        self.architecture = architecture
        self.config = config
        self.groups = groups
        self.sampler = sampler
        self._vision = vision
        self.constraints = Constraints(groups)
        self._dtype = model.config.params_dtype
        self.logits_dtype = torch.float32 if config.fp32_lm_head else self._dtype
        self._spare_block = size.blocks
        self._spare_state = config.max_requests + size.snapshots
        self._shards = groups.tp.size() if model.config.sequence_parallel else 1
        # Triton compiles a second variant for sizes that 16 does not divide.
        self._multiple = self._shards * (16 if on_gpu() else 1)
        self._sizes: dict[bool, list[int]] = {False: [], True: []}
        self._max_tokens = self._padded_size(config.max_tokens or 0, prefill=True)
        layers = [layer.layer_number - 1 for layer in model.decoder.layers]
        if config.speculative_algorithm == "mtp":
            layers.append(architecture.num_layers)
        self.cache = KVCache(architecture, layers, config, size, tp=groups.tp.size(), dtype=self._dtype)
        kind = choose_forward(config, architecture)
        self.forward = kind(model, architecture, self.cache, config, blocks=size.blocks, max_tokens=self._max_tokens)
        #: Each slot's newest token. The next step reads it here, so it need not wait for the host.
        self._newest = torch.zeros(config.max_requests + 1, dtype=torch.int32, device=device())
        rows = max(config.max_requests, MAX_PREFILL_GRAPH) if on_gpu() else 0
        self._graph_hidden = torch.zeros(rows, 1, architecture.hidden_size, dtype=self._dtype, device=device())
        self._routed_layers = None
        if self.forward.routing is not None:
            self._routed_layers = torch.tensor(recorded_layers(architecture), device=device())
        self.graphs = CudaGraphs()

    @_generating()
    def warm_up(self) -> None:
        """Compile every kernel and capture the CUDA graphs, replacing earlier ones. Running requests are not disturbed."""
        if not self.config.use_cuda_graphs_for_non_decode_steps:
            self.forward.captures_prefill = False
        if not on_gpu():
            return
        synchronize()
        config, self.graphs = self.config, CudaGraphs()
        # Only bfloat16 MoE layers have kernels with fixed shapes.
        if config.cuda_graph_impl == "local" and (not self.architecture.experts or self._dtype == torch.bfloat16):
            sizes = functools.partial(graph_sizes, multiple=self._shards, most=config.num_cuda_graphs)
            if self.forward.captures_decode:
                self._sizes[False] = sizes(config.max_decode_tokens, prefill=False)
            if self.forward.captures_prefill:
                self._sizes[True] = sizes(self._max_tokens, prefill=True)
        logits = self._logits(self._decoder(self._dummy(prefill=True), self._max_tokens), self._dummy(prefill=True))
        # The MoE kernels depend on the step's size, so run the sizes that no graph covers.
        captured = MAX_PREFILL_GRAPH if self._sizes[True] else 2
        for power in range(captured.bit_length(), (self._max_tokens - 1).bit_length()):
            self._decoder(self._dummy(prefill=True), self._padded_size(2**power, prefill=True))
        longest = min(self._max_tokens, self.forward.table_width * config.block_size_tokens)
        if self.architecture.delta and config.attention_backend == "flash" and longest > MIN_CHUNKED:
            self._decoder(self._dummy(prefill=True, tokens=MIN_CHUNKED), self._max_tokens)
        self.sampler.warm_up(logits, config.max_requests)
        self._capture()
        self._try_scoring()
        synchronize()
        release_cached_memory()
        if (free := torch.cuda.mem_get_info()[0]) < (needed := sampling_bytes(self.sampler.vocab_size, config)):
            logger.warning(_TOO_FULL, free / 2**30, config.max_requests, needed / 2**30)

    def _try_scoring(self) -> None:
        """Compute prompt logprobs for a dummy prompt, to warn at the start if they would run out of memory."""
        scoring, hidden = PromptScoring(top_k=1, token_ids=((0,),)), self._graph_hidden
        chunk = ScoredChunk([0] * _TRIED_TOKENS, scoring, range(_TRIED_TOKENS), 1.0, self.sampler.vocab_size)
        (fits,) = all_ranks_have_room([chunk.device_bytes], self.groups.tp, self.groups.pp)
        if not fits or self._score(chunk, hidden.new_zeros(_TRIED_TOKENS, *hidden.shape[1:]), 0) is None:
            logger.warning(_CANNOT_SCORE)

    def _dummy(self, *, prefill: bool, tokens: int = 1) -> Batch:
        """Return a batch of one fake request, which writes only to the spare KV block, request slot and state slot."""
        block_size = self.config.block_size_tokens
        blocks = math.ceil(tokens / block_size)
        zero = np.zeros(1, np.int32)
        return Batch(
            decoding=int(not prefill),
            sampling=1,
            slots=zero + self.config.max_requests,
            cached=zero,
            counts=zero + tokens,
            table=np.full((1, blocks), self._spare_block, np.int32),
            shared=zero[: not prefill],
            tokens=zero.repeat(tokens),
            positions=zero.repeat(tokens),
            places=zero.repeat(tokens) + self._spare_block * block_size,
            states=np.array([[-1, self._spare_state, 0, 0]], np.int32),
            ids=np.array([-1]),
            block_counts=np.array([blocks]),
            stored=np.zeros((1, 3), np.int32),
        )

    def _capture(self) -> None:
        for prefill in (True, False):
            for size in reversed(self._sizes[prefill]):
                self.forward.load(self._dummy(prefill=prefill), size)
                self.graphs.capture((prefill, size), functools.partial(self._run_in_place, size))

    def _run_in_place(self, size: int) -> None:
        hidden = self._graph_hidden[: size // self._shards]
        hidden.copy_(self.forward(hidden))

    def _padded_size(self, tokens: int, *, prefill: bool) -> int:
        sizes = self._sizes[prefill]
        index = bisect.bisect_left(sizes, tokens)
        return sizes[index] if index < len(sizes) else math.ceil(tokens / self._multiple) * self._multiple

    @_generating()
    def launch(self, batch: Batch, samples: list[Sample], version: int, shape: StepShape | None = None) -> Launched:
        """Queue a step on the device. `samples` are the first `batch.sampling` requests of the batch."""
        tokens, prefill = shape or (len(batch.tokens), batch.has_prefill)
        hidden = self._decoder(batch, self._padded_size(tokens, prefill=prefill), prefill)
        for row, sample in enumerate(samples[batch.decoding :], batch.decoding):
            slot = int(batch.slots[row])
            self.sampler.register(slot, sample.params, sample.seed, sample.generated)
            self.sampler.penalties.register(slot, sample.params, sample.output_ids, sample.stop_ids)
            self.constraints.admit(sample)
        step = Launched(samples, [sample.id for sample in samples], version, None, None, torch.cuda.Event(), batch)
        if batch.to_score:
            self._score_prompts(step, self._all_tokens(hidden) if self.model.post_process else hidden)
        self._sample(step, hidden)
        step.routing = self._recorded(self.forward.routing, len(batch.tokens), self._routed_layers)
        step.selections = self._recorded(self.forward.selections, len(batch.tokens))
        step.done.record()
        return step

    def _score_prompts(self, step: Launched, hidden: Tensor) -> None:
        """Queue the prompt logprobs for the prompt tokens that this step predicts. `hidden` has all of the step's tokens."""
        batch, chunks = step.batch, {}
        for row, sample in batch.to_score.items():
            first = int(batch.cached[row]) + 1
            predicted = range(first, first + int(batch.counts[row]))
            temperature = prompt_temperature(sample.params, self.sampler.raw_logprobs)
            ids, scoring = sample.request.prompt_ids, sample.params.prompt_scoring
            chunks[row] = ScoredChunk(ids, scoring, predicted, temperature, self.sampler.vocab_size)
        fitting = all_ranks_have_room([chunk.device_bytes for chunk in chunks.values()], self.groups.tp, self.groups.pp)
        for (row, chunk), fits in zip(chunks.items(), fitting, strict=True):
            slices = self._score(chunk, hidden[int(batch.bounds[row]) :], int(batch.cached[row])) if fits else None
            step.scores[row] = batch.to_score[row].id, slices

    def _score(self, chunk: ScoredChunk, hidden: Tensor, cached: int) -> list[Tables] | None:
        """Compute the prompt logprobs of a chunk whose `hidden` states follow `cached` tokens.

        Return None if the cell's only rank runs out of memory. With several ranks, that error is raised.
        """

        def logits_of(start: int, end: int) -> Tensor:
            return output_logits(self.model, hidden[start - cached : end - cached], self.config)

        try:
            return chunk.score(logits_of if self.model.post_process else None, self.groups.pp)
        except (RuntimeError, MemoryError) as error:
            others_wait = self.groups.tp.size() * self.groups.pp.size() > 1
            if others_wait or not is_out_of_memory(error):
                raise
            return None

    def _all_tokens(self, hidden: Tensor) -> Tensor:
        return gather_from_sequence_parallel_region(hidden, group=self.groups.tp) if self._shards > 1 else hidden

    def _recorded(
        self, record: Tensor | None, tokens: int, layers: Tensor | None = None
    ) -> tuple[Tensor, Tensor] | None:
        """Start copying to the host the step's KV cache slots and its rows of `record` [tokens, layers, k], and return both.

        `record` has the routed experts or the selected keys. Only these `layers` are copied, by default all. Every rank but
        the first of TP and PP returns None.
        """
        if record is None or self.groups.tp.rank():
            return None
        record = record[:tokens] if layers is None else record[:tokens].index_select(1, layers)
        if self.groups.pp.size() > 1:  # Each pipeline stage has recorded only its own layers.
            record = record.clone()
            dist.all_reduce(record, group=self.groups.pp)
        if self.groups.pp.rank():
            return None
        places = self.forward.inputs["places"][:tokens]
        return places.to("cpu", non_blocking=True, copy=True), record.to("cpu", non_blocking=True, copy=True)

    @_generating()
    def launch_dummy(self, shape: StepShape) -> None:
        """Queue a forward pass that touches no request, so that an idle attention DP group joins the collectives."""
        size = self._padded_size(shape.tokens, prefill=shape.prefill)
        self._decoder(self._dummy(prefill=False), size, shape.prefill)

    def _sample(self, step: Launched, hidden: Tensor) -> Tensor:
        """Sample the step's tokens, store the results in `step.draws`, and return the tokens on the device."""
        return self._draw(step, self._logits(hidden, step.batch)) if step.batch.sampling else self._newest[:0]

    def _draw(self, step: Launched, logits: Tensor) -> Tensor:
        batch = step.batch
        rows = batch.slots[: batch.sampling].tolist()
        tokens, step.draws = self.sampler.sample(logits, rows, masks=self.constraints.masks(step))
        self._newest[self.forward.inputs["slots"][: batch.sampling]] = tokens = tokens.int()
        return tokens

    def _complete_inputs(self, batch: Batch) -> None:
        """Fill in each decoding request's newest token, which so far only the device knows."""
        inputs, n = self.forward.inputs, batch.decoding
        torch.index_select(self._newest, 0, inputs["slots"][:n], out=inputs["tokens"][:n])

    def _decoder(self, batch: Batch, size: int, any_prefill: bool = False) -> Tensor:
        images = None
        if self._vision and (batch.position_offsets or batch.images):
            batch, images = place_images(batch, self._vision, self.model)
        self.forward.load(batch, size)
        self._complete_inputs(batch)
        model = self.model
        if model.pre_process:
            hidden = model.embedding(self.forward.inputs["tokens"][None, :size], None)
        else:
            hidden = self._graph_hidden.new_empty(size // self._shards, 1, self.architecture.hidden_size)
            recv_from_prev_pipeline_rank_(hidden, self.groups.pp)
        if images is not None:
            hidden = self.forward.with_images(hidden, images)
        elif (graph := self.graphs.get((batch.has_prefill or any_prefill, size))) is None:
            hidden = self.forward(hidden)
        else:
            hidden = self._graph_hidden[: len(hidden)].copy_(hidden)
            graph.replay()
        if not model.post_process:
            send_to_next_pipeline_rank(hidden, self.groups.pp)
        return hidden

    def _logits(self, hidden: Tensor, batch: Batch) -> Tensor:
        """Return the logits [tokens that are sampled from, vocabulary] on every rank."""
        model, pipeline, n = self.model, self.groups.pp, batch.scored_tokens
        if model.post_process:
            hidden = self._all_tokens(hidden)
            hidden = hidden.index_select(0, self.forward.inputs["scored"][:n]) if batch.has_prefill else hidden[:n]
            logits = output_logits(model, hidden, self.config)
        else:
            logits = hidden.new_empty(n, self.architecture.vocab_size, dtype=self.logits_dtype)
        if pipeline.size() > 1:
            dist.broadcast(logits, group=pipeline, group_src=pipeline.size() - 1)
        return logits
