"""The released subclasses of megatron-core's engine, context and controller, for programs that assemble them by hand.

`megatron_rollout.engine.engine.Engine` does not use them.
"""

from __future__ import annotations

import bisect
import contextlib
import copy
import functools
import math
from collections.abc import Iterator
from typing import Any

import megatron.core.transformer.cuda_graphs as cuda_graphs
import numpy as np
import torch
import torch.distributed as dist
from megatron.core.inference.config import (
    AsyncScheduleMode,
    InferenceConfig,
    KVCacheManagementMode,
    MambaInferenceStateConfig,
    PrefixCachingEvictionPolicy,
)
from megatron.core.inference.contexts import DynamicInferenceContext
from megatron.core.inference.engines.dynamic_engine import DynamicInferenceEngine
from megatron.core.inference.inference_request import Status
from megatron.core.inference.text_generation_controllers.text_generation_controller import TextGenerationController
from megatron.core.models.hybrid.hybrid_layer_allocation import Symbols
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.transformer.enums import InferenceCudaGraphScope
from megatron.core.transformer.moe.router_replay import RouterReplay
from megatron.core.transformer.transformer_block import get_num_layers_to_build
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import get_transformer_layer_offset

from megatron_rollout.device import device, on_gpu
from megatron_rollout.engine.cache.memory import StaticMemory
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.model.architecture import Architecture, GatedDeltaNetConfig
from megatron_rollout.model.layers.moe import Router
from megatron_rollout.patches import patch
from megatron_rollout.patches.megatron_versions import INFERENCE_OPTIONS, KVBlockAllocator


def inference_config(config: Any, *, graphs: bool, groups: ProcessGroupCollection | None) -> InferenceConfig:
    """Translate an `EngineConfig` to megatron-core's options. `graphs` enables CUDA graphs."""
    asynchronous = on_gpu() and not config.return_routed_experts
    return InferenceConfig(
        # The extra position lets a prompt that fills the context still generate one token.
        max_sequence_length=config.max_sequence_length + 1,
        buffer_size_gb=config.buffer_size_gb,
        block_size_tokens=config.block_size_tokens,
        max_requests=config.max_requests,
        max_tokens=-(-max(config.max_tokens, config.max_sequence_length) // 64) * 64,
        kv_cache_management_mode=KVCacheManagementMode(config.kv_cache_management_mode),
        enable_prefix_caching=bool(config.enable_prefix_caching),
        prefix_caching_eviction_policy=PrefixCachingEvictionPolicy.LRU,
        materialize_only_last_token_logits=True,
        logprobs_mode="processed_logprobs",
        use_cuda_graphs_for_non_decode_steps=False,
        async_sched_mode=AsyncScheduleMode("async" if asynchronous else "legacy"),
        num_cuda_graphs=-1 if graphs else None,
        pg_collection=groups,
        **INFERENCE_OPTIONS,
    )


class Context(DynamicInferenceContext):
    """Batches, block tables and the KV cache of one engine."""

    rotary_table: Any = None  # A `RotaryTable`, set by `fuse_rotary`.
    _key_unrotated = False

    def __init__(
        self, architecture: Architecture, model_config: TransformerConfig, inference_config: InferenceConfig
    ) -> None:
        self.num_layers = architecture.num_layers  # This counts all pipeline stages.
        self.released: dict[int, np.ndarray | None] = {}  # The recorded routing of requests that released their blocks.
        if (experts := architecture.experts) is not None:
            # The model's own config omits these fields, because training would then expect megatron-core's MoE layers.
            model_config = copy.copy(model_config)
            model_config.num_moe_experts, model_config.moe_router_topk = experts.num_experts, experts.top_k
            model_config.inference_grouped_gemm_backend = None  # Do not allocate grouped GEMM buffers.
        if architecture.delta is not None:
            states = _delta_states(architecture.delta, model_config, inference_config)
            inference_config = copy.copy(inference_config)
            inference_config.mamba_inference_state_config = states
        super().__init__(model_config, inference_config)
        self.kv_block_allocator.__class__ = KVBlockAllocator  # This adds methods, but no state.

    # -- memory -------------------------------------------------------------------------------------------------

    is_tensor_state_allocated: bool
    memory_buffer: torch.Tensor
    _static: Any = None  # The `StaticMemory` behind the KV cache, if a suspend releases it.
    _backup: tuple[torch.Tensor, torch.Tensor] | None = None  # The blocks in use, and their contents in CPU memory.

    def _allocate_memory_buffer(self) -> None:
        if device().type != "cuda" or self.kv_cache_management_mode == KVCacheManagementMode.PERSIST:
            super()._allocate_memory_buffer()
            if device().type == "cpu":
                self.memory_buffer.zero_()  # The torch backend reads whole blocks, and masking does not remove NaN.
            return
        shape = (
            2,
            self.num_attention_layers,
            self.kv_block_allocator.pool_size,
            self.block_size_tokens,
            self.num_attention_heads_per_partition,
            self.hidden_size_per_attention_head,
        )
        self._static = StaticMemory(math.prod(shape) * self.params_dtype.itemsize, device())
        self.memory_buffer = self._static.tensor(shape, self.params_dtype)
        self.static_kv_memory_pointers = True  # CUDA graphs stay valid across a suspend.

    def deallocate_inference_state_buffers(self) -> None:
        """Release the KV cache according to the KV mode."""
        if self._static is None:
            return super().deallocate_inference_state_buffers()
        if not self.is_tensor_state_allocated:
            return
        self.is_tensor_state_allocated = False
        if self.kv_cache_management_mode == KVCacheManagementMode.OFFLOAD:
            self._backup = self._copy_used_blocks()
        self._static.release()

    def reinitialize_inference_state_buffers(self) -> None:
        """Reallocate the KV cache, and restore its contents if they were offloaded."""
        if self._static is None:
            return super().reinitialize_inference_state_buffers()
        if self.is_tensor_state_allocated:
            return
        self._static.restore()
        self.is_tensor_state_allocated = True
        if self.kv_cache_management_mode == KVCacheManagementMode.RECOMPUTE:
            self.reset_metadata()
        elif self._backup is not None:
            used, contents = self._backup
            for layer, saved in zip(self.memory_buffer.flatten(0, 1), contents, strict=True):
                layer[used] = saved.to(layer.device, non_blocking=True)
            torch.cuda.synchronize()  # The transfer must finish before the CPU copy is freed.
            self._backup = None

    @contextlib.contextmanager
    def pointers_stay(self) -> Iterator[None]:
        """Mark the cache addresses as static, so that megatron-core keeps its CUDA graphs across a suspend."""
        static, self.static_kv_memory_pointers = self.static_kv_memory_pointers, True
        try:
            yield
        finally:
            self.static_kv_memory_pointers = static

    def forget_prefixes(self) -> None:
        """Clear the prefix cache. Running requests keep their blocks."""
        allocator = self.kv_block_allocator
        cached = allocator.block_hashes != -1
        unused = (cached & (allocator.block_ref_counts == 0)).nonzero(as_tuple=True)[0]
        if unused.numel():
            allocator._deregister_blocks(unused)
        allocator.block_hashes[cached] = -1
        allocator.block_parent_id[cached], allocator.block_child_count[cached] = -1, 0
        allocator.kv_hash_to_block_id.clear()

    def _copy_used_blocks(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Copy the used blocks to the CPU, one layer at a time to limit temporary GPU memory."""
        allocator = self.kv_block_allocator
        in_use = torch.ones(allocator.pool_size, dtype=torch.bool)
        in_use[allocator.block_bag[: allocator.pool_avail].long()] = False
        in_use[allocator.dummy_block_idx] = False
        used = in_use.nonzero()[:, 0].to(self.memory_buffer.device)
        layers = self.memory_buffer.flatten(0, 1)
        contents = torch.empty(
            (layers.shape[0], used.numel(), *layers.shape[2:]), dtype=layers.dtype, device="cpu", pin_memory=True
        )
        for layer, saved in zip(layers, contents, strict=True):
            saved.copy_(layer[used], non_blocking=True)
        torch.cuda.synchronize()
        return used, contents

    # -- experts ------------------------------------------------------------------------------------------------

    def release_memory_blocks_from_request_indexes(self, request_indexes: torch.Tensor) -> None:
        """Save the recorded routing before megatron-core frees the blocks that store it."""
        if self.moe_enable_routing_replay:
            lengths = self.request_kv_length_offsets + self.request_query_lengths
            self.released |= {
                int(self.request_ids[row]): self._recorded_routing(row, int(lengths[row])) for row in request_indexes
            }
        super().release_memory_blocks_from_request_indexes(request_indexes)

    def add_request(self, req: Any, *args: Any, **kwargs: Any) -> None:
        self.released.pop(req.request_id, None)
        super().add_request(req, *args, **kwargs)

    def _recorded_routing(self, row: Any, tokens: int) -> np.ndarray | None:
        """Return the recorded routing as [tokens, this rank's MoE layers, top_k], or None without MoE layers."""
        # Later blocks have no routing yet.
        blocks = self.request_to_kv_block_ids[row, : -(-tokens // self.block_size_tokens)]
        return self.kv_block_allocator.reconstruct_routing_from_blocks(blocks.tolist(), tokens)

    def routed_experts(self, request_id: int, tokens: int, *, cached: bool) -> bytes:
        """Return a request's routed experts (see `GenerationOutput`). Collective over the pipeline stages."""
        recorded = self.released.pop(request_id, None)
        if cached:
            [row] = (self.request_ids[: self.total_request_count] == request_id).nonzero()[:, 0]
            recorded = self._recorded_routing(row, tokens)
        chosen = self.moe_routing_metadata.moe_router_topk
        whole = torch.zeros(tokens, self.num_layers, chosen, dtype=torch.int32, device=device())
        if recorded is not None:
            layers = [router.layer_number - 1 for router in RouterReplay.global_router_replay_instances]
            whole[:, layers] = torch.from_numpy(recorded).to(whole)
        if self.pipeline_parallel_group is not None:
            dist.all_reduce(whole, group=self.pipeline_parallel_group)
        return whole.cpu().numpy().tobytes()

    # -- rotary embedding ---------------------------------------------------------------------------------------

    def fuse_rotary(self, rotary_embedding: torch.nn.Module, dtype: torch.dtype) -> None:
        """Fuse the model's `rotary_embedding` into one kernel for queries and the cache write for keys. CUDA only.

        The results are bitwise equal to those of megatron-core's unfused path.
        """
        from megatron_rollout.kernels.rope import RotaryTable

        angles = rotary_embedding(self.max_sequence_length)
        if angles.shape[-1] == self.hidden_size_per_attention_head:  # Partial RoPE is not fused.
            self.rotary_table = RotaryTable(angles, dtype)

    def apply_rotary_emb_query(self, query: torch.Tensor, *others: Any, **named: Any) -> torch.Tensor:
        if self.rotary_table is None:
            return super().apply_rotary_emb_query(query, *others, **named)
        n = self.padded_active_token_count
        self.rotary_table.rotate_(query[:n, 0], self.gpu_view.token_to_pos_ids[:n])
        return query

    def apply_rotary_emb_key(self, key: torch.Tensor, *others: Any, **named: Any) -> torch.Tensor:
        if self.rotary_table is None:
            return super().apply_rotary_emb_key(key, *others, **named)
        self._key_unrotated = True  # The cache write that follows rotates the key.
        return key

    def append_key_value_cache(self, layer_number: int, key: torch.Tensor, value: torch.Tensor) -> None:
        if not self._key_unrotated:
            return super().append_key_value_cache(layer_number, key, value)
        self._key_unrotated = False
        n, view, layer = self.padded_active_token_count, self.gpu_view, self.layer_map[layer_number - 1]
        self.rotary_table.append(
            key[:n, 0],
            value[:n, 0],
            self.memory_buffer[0, layer],
            self.memory_buffer[1, layer],
            view.token_to_position_in_request[:n],
            view.token_to_block_idx[:n],
            view.token_to_local_position_within_kv_block[:n],
        )

    # -- logprobs -----------------------------------------------------------------------------------------------

    def calculate_log_probs_tensors(
        self,
        logits: torch.Tensor,
        new_tokens: torch.Tensor,
        only_last_token_logits: bool | None = False,
        sampling: Any = None,
        row_to_request: torch.Tensor | None = None,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the logprobs of `new_tokens` and, if top logprobs are requested, the full distribution."""
        n = self.total_request_count - self.paused_request_count
        if not only_last_token_logits or row_to_request is not None or not isinstance(sampling, RequestSampler):
            return super().calculate_log_probs_tensors(
                logits, new_tokens, only_last_token_logits, sampling, row_to_request
            )
        sampler: Any = sampling  # Type checkers do not see its old members.
        selected = sampler.take_logprobs()
        alternatives = bool((self.active_request_metadata["top_n_logprobs"][:n] > 0).any())
        return selected, sampler.log_probs_kernel(logits.squeeze(0), self) if alternatives else selected


def _delta_states(
    delta: GatedDeltaNetConfig, config: TransformerConfig, engine: InferenceConfig
) -> MambaInferenceStateConfig:
    """Describe the per-request Gated DeltaNet states. Raise ValueError if they need over half of the cache."""
    rank = 0 if engine.pg_collection is None else engine.pg_collection.pp.rank()
    first, tp = get_transformer_layer_offset(config, pp_rank=rank), config.tensor_model_parallel_size
    layers = range(first, first + get_num_layers_to_build(config, pp_rank=rank))
    needed = (engine.max_requests or 1) * delta.state_gb(layers, tp)
    if needed > engine.buffer_size_gb / 2:
        raise ValueError(
            f"max_requests {engine.max_requests} needs {needed:.1f} GB for Gated DeltaNet states, more than half "
            f"of buffer_size_gb {engine.buffer_size_gb:g}"
        )
    return MambaInferenceStateConfig(
        layer_type_list=[Symbols.GDN if layer in delta.layers else Symbols.ATTENTION for layer in layers],
        conv_states_shape=(delta.window - 1, delta.key_heads // tp * sum(delta.rows[:3])),  # type: ignore[arg-type]
        ssm_states_shape=(delta.value_heads // tp, delta.key, delta.value),  # type: ignore[arg-type]
        conv_states_dtype=config.params_dtype,
        ssm_states_dtype=torch.float32,
    )


class Detokenizer:
    """A stub tokenizer that keys top logprobs by token id. The HTTP layer does the real detokenization."""

    eod = -1

    def detokenize(self, ids: Any, *args: Any, **kwargs: Any) -> str:
        return str(int(ids[0]))


class Controller(TextGenerationController):
    """megatron-core's controller, with a fast path for one logprob per request."""

    @staticmethod
    def _materialize_async_sched_log_probs(
        transfer: Any, accepted_counts_cpu: torch.Tensor | None = None
    ) -> tuple[Any, Any]:
        if transfer is None or accepted_counts_cpu is not None or transfer.top_n_log_probs_cpu_view is not None:
            return TextGenerationController._materialize_async_sched_log_probs(transfer, accepted_counts_cpu)
        selected = transfer.selected_log_probs_cpu_view
        if len(transfer.row_counts) != selected.numel():  # Some request has more than one row.
            return TextGenerationController._materialize_async_sched_log_probs(transfer, accepted_counts_cpu)
        return [[p] for p in selected.tolist()], None


class BatchEngine(DynamicInferenceEngine):
    """An inference engine for requests without prompt logprobs or stop words."""

    def __init__(self, controller: TextGenerationController, context: Any) -> None:
        super().__init__(controller, context)
        #: The step at which each request would finish if it did not have to wait.
        self._due: dict[int, int] = {}

    def _add_request(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        """Queue requests by their due step, so that short ones pass long ones without starving them."""
        future = super()._add_request(request, *args, **kwargs)
        waiting, request_id = self.waiting_request_ids, request.request_id
        if not waiting or waiting[-1] != request_id:  # The request was rejected.
            return future
        self._due[request_id] = self.context.step_count + request.sampling_params.num_tokens_to_generate
        waiting.pop()
        bisect.insort(waiting, request_id, key=self._due.__getitem__)
        return future

    def post_process_requests(
        self,
        request_ids: torch.Tensor,
        finished_request_ids: torch.Tensor,
        evict_request_ids: torch.Tensor | None,
        step_time: float,
        sample: torch.Tensor,
        accepted_tokens: torch.Tensor | None,
        log_probs: list[list[float]] | None,
        consumed_chunked_prefill_request_id: int,
        top_n_logprobs: Any = None,
        **rest: Any,
    ) -> tuple[list[int], list[Any]]:
        """Append the step's tokens to their requests, and return the active ids and the finished records."""
        evicts = evict_request_ids is not None and evict_request_ids.numel() > 0
        chunked = consumed_chunked_prefill_request_id != -1
        unusual = evicts or chunked or accepted_tokens is not None or rest.get("completed_requests")
        if unusual or top_n_logprobs or not log_probs:
            unmerged = {request_id: self.requests[request_id].record for request_id in finished_request_ids.tolist()}
            active, ended = super().post_process_requests(
                request_ids, finished_request_ids, evict_request_ids, step_time, sample, accepted_tokens, log_probs,
                consumed_chunked_prefill_request_id, top_n_logprobs, **rest,
            )  # fmt: skip
            return active, [unmerged[one.request_id] for one in ended]
        finished = set(finished_request_ids.tolist())
        self.finished_request_count += len(finished)
        stopping, requests = self.stop_word_being_finished_ids, self.requests
        active, records = [], []
        for request_id, token, logprobs in zip(request_ids.tolist(), sample.tolist(), log_probs, strict=True):
            request = requests[request_id].record.requests[-1]
            generated = request.generated_tokens
            # A request that is being stopped already has its last token.
            if request_id not in stopping and len(generated) < request.sampling_params.num_tokens_to_generate:
                generated.append(token)
                if not request.generated_log_probs:
                    request.prompt_log_probs, request.generated_log_probs = [], []
                request.generated_log_probs.append(logprobs[-1])
            if request_id in finished:
                records.append(self._finish(request_id))
            else:
                active.append(request_id)
        stopping.clear()
        return active, records

    def _finish(self, request_id: int) -> Any:
        entry = self.requests.pop(request_id)
        request = entry.record.requests[-1]
        request.generated_length = len(request.generated_tokens)
        request.status = Status.COMPLETED
        request.add_event_finish()
        return self._complete_request(entry)

    @staticmethod
    def _complete_request(request_entry: Any, *_: Any, **__: Any) -> Any:
        """Return the record unmerged, so that running and finished requests can be read alike."""
        request_entry.future.set_result(request_entry.record)
        return request_entry.record


class _Graphs(cuda_graphs.CudaGraphManager):
    """Replays a captured graph by copying the one argument whose content changes from step to step."""

    def __call__(self, megatron_module: Any, args: Any, kwargs: dict[str, Any], cache_key: Any = None) -> Any:
        runner = self.custom_cudagraphs_lookup_table[kwargs["inference_context"].padded_batch_dimensions]
        if runner is None or not runner.fwd_graph_recorded or torch.is_grad_enabled():
            return super().__call__(megatron_module, args, kwargs, cache_key)
        # RoPE is constant, and the batch and the KV cache are read at their captured addresses.
        runner.fwd_graph_input_kwargs["hidden_states"].copy_(kwargs["hidden_states"])
        runner.fwd_graph.replay()
        return tuple(runner.to_list(runner.fwd_graph_outputs))


def enable_cuda_graphs(model: torch.nn.Module, groups: ProcessGroupCollection) -> None:
    """Let an engine capture CUDA graphs of the whole decoder of `model`.

    megatron-core normally enables graphs when it builds the layers. Enabling them later lets a training model generate
    with graphs, while training never uses them. The call is idempotent and needs the graph-safe RNG states from
    `init_megatron`.
    """
    _accept_derived_contexts()
    config: Any = model.config
    config.cuda_graph_impl, config.cuda_graph_modules = "local", []
    config.inference_cuda_graph_scope = InferenceCudaGraphScope.block
    decoder: Any = model.decoder
    if not hasattr(decoder, "cudagraph_manager"):
        decoder.cudagraph_manager = _Graphs(config, need_backward=False, pg_collection=groups)


@functools.cache
def _accept_derived_contexts() -> None:
    def check_or_derived(meta: Any) -> None:
        if not issubclass(meta.type, DynamicInferenceContext):
            check(meta)

    reason = "Let CUDA graphs accept a subclass of the inference context."
    check = patch(cuda_graphs, "_check_supported_type", check_or_derived, reason=reason, params=("meta",))


def record_experts(model: torch.nn.Module, *, wanted: bool) -> None:
    """Enable or disable routing capture for megatron-core's own engine on a model that is already built."""
    config: Any = model.config
    config.moe_enable_routing_replay = wanted
    RouterReplay.global_router_replay_instances[:] = [m.replay for m in model.modules() if isinstance(m, Router)]


class _GatedDeltaMembers:
    def _generate(self: Any, tokens: torch.Tensor, context: Any) -> torch.Tensor:
        """Run a step of megatron-core's own engine, whose batch has decode tokens, then whole prompts, then padding."""
        inputs, states = context.mamba_states_cache(self.number)
        slots, dimensions = context.mamba_metadata, context.padded_batch_dimensions
        out = tokens.new_zeros(len(tokens), states.shape[1] * states.shape[3])
        decoding = dimensions.decode_req_count
        if dimensions.prefill_req_count:
            bounds = slots.cu_seqlens_list
            decoding = context.active_token_count - bounds[-1]
            lens = [end - start for start, end in zip(bounds, bounds[1:], strict=False)]
            prompts, at = slice(decoding, context.active_token_count), slots.batch_indices_prefill[: len(lens)].long()
            out[prompts], states[at] = self._sequences(tokens[prompts], lens)
            mixed, _ = self._split(tokens[prompts])
            last = _last_rows(tuple(lens), self.delta.window - 1, tokens.device)
            inputs[at] = torch.nn.functional.pad(mixed, (0, 0, 0, 1))[last]
        if decoding:
            out[:decoding] = self.decode(
                tokens[:decoding], slots.batch_indices_decode[:decoding].long(), inputs, states
            )
        return out


@functools.lru_cache(maxsize=8)  # All layers reuse the result.
def _last_rows(lens: tuple[int, ...], back: int, where: torch.device) -> torch.Tensor:
    """Return the indices of each packed sequence's last tokens [n, back], padded with the number of all tokens."""
    ends = torch.tensor(lens).cumsum(0)
    starts = ends - torch.tensor(lens)
    last = ends[:, None] + torch.arange(-back, 0)
    return last.where(last >= starts[:, None], sum(lens)).to(where)
