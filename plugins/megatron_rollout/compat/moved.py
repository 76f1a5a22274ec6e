"""Where the released modules and names of `megatron_rollout` are now. See `megatron_rollout.compat.aliases`."""

#: The modules that a5018e4 had directly in `compat`.
_FROZEN = """config construction dynamic_engine generation handlers layout lifecycle lifecycle_states local_cell
    megatron_cfg membership placement refit_member restarts sharding sharding.batches sharding.checks
    sharding.costs sharding.micro_batches sharding.partitions sharding.schedule sharding.schema
    sharding.shard sharding.split sharding.steps status transports types"""
#: The modules whose paths had an underscore in 31bfec3, and are otherwise the same.
_UNDERSCORED = """_partitioning _reasoning_tags _seeds distributed._one_shot driver._routers engine._attention_dp
    engine._attention_dp.engine engine._attention_dp.placement engine._attention_dp.reports engine._megatron_checks
    engine._selected_keys engine.speculation._delivery engine.speculation._groups engine.speculation._suffix_table
    engine.speculation._timed_length http._chat_template http._encoding http._harmony http._in_flight http._structured
    http._tool_grammars kernels._activations kernels._exact kernels._exact.attention kernels._exact.logprobs
    kernels._exact.norms kernels._exact.products kernels._sparse_mla model._activation model._exact
    model._exact.agreement model._exact.coverage model._exact.layer model._exact.probe model._exact.ranks
    model._exact.training model._exact.weights model._hub model._indexer_config model._layer_types model._rope_tables
    model._tensor_names model.layers._chunked_attention model.layers._elementwise model.layers._expert_exchange
    model.layers._normed_attention model.layers._parallel_mlp model.layers._sparse_mla patches._megatron_versions
    rank._agreement serve._attention_dp serve._sglang_plugin serve._slowdowns"""
#: The names of the module that e1b3eb7 had in place of the package `engine.attention`.
_ATTENTION_LAYERS = """CoreAttention GatedAttention LatentAttention NormedProjection PairedAttention RMSNorm ValueProjection
    layer_spec make_invariant padded_lengths varlen_attention"""
_OLD_ADAPTERS = "megatron_rollout.compat.frozen.adapters"

#: Old module path -> current module path.
MODULES = {
    **{f"megatron_rollout.compat.{name}": f"megatron_rollout.compat.frozen.{name}" for name in _FROZEN.split()},
    **{f"megatron_rollout.{name}": f"megatron_rollout.{name}".replace("._", ".") for name in _UNDERSCORED.split()},
    "megatron_rollout.engine._attention_kind": "megatron_rollout.engine.attention.kinds",
    "megatron_rollout.engine._block_table": "megatron_rollout.engine.cache.block_table",
    "megatron_rollout.engine._constraints": "megatron_rollout.engine.grammar.constraints",
    "megatron_rollout.engine._cpu_attention": "megatron_rollout.engine.attention.cpu",
    "megatron_rollout.engine._exact_forward": "megatron_rollout.engine.forward_exact",
    "megatron_rollout.engine._filters": "megatron_rollout.engine.sampler.filters",
    "megatron_rollout.engine._fp8_cache": "megatron_rollout.engine.cache.fp8",
    "megatron_rollout.engine._grammar_check": "megatron_rollout.engine.grammar.check",
    "megatron_rollout.engine._grammars": "megatron_rollout.engine.grammar.compiler",
    "megatron_rollout.engine._sparse_backends": "megatron_rollout.engine.attention.choose",
    "megatron_rollout.engine._sparse_forward": "megatron_rollout.engine.attention.sparse",
    "megatron_rollout.engine._sparse_forward_fused": "megatron_rollout.engine.attention.sparse_fused",
    "megatron_rollout.engine._window_pages": "megatron_rollout.engine.cache.window_pages",
    "megatron_rollout.engine._window_table": "megatron_rollout.engine.cache.window_table",
    "megatron_rollout.engine.attention_plan": "megatron_rollout.engine.attention.plan",
    "megatron_rollout.engine.cache_size": "megatron_rollout.engine.cache.cache_size",
    "megatron_rollout.engine.context": "megatron_rollout.engine.cache.context",
    "megatron_rollout.engine.kv_cache": "megatron_rollout.engine.cache.kv_cache",
    "megatron_rollout.engine.memory": "megatron_rollout.engine.cache.memory",
    "megatron_rollout.engine.paged_attention": "megatron_rollout.engine.attention.reference",
    "megatron_rollout.engine.penalties": "megatron_rollout.engine.sampler.penalties",
    "megatron_rollout.engine.prefix_cache": "megatron_rollout.engine.cache.prefix_cache",
    "megatron_rollout.engine.sampling": "megatron_rollout.engine.sampler.sampler",
    "megatron_rollout.compat.old_options": _OLD_ADAPTERS,
    "megatron_rollout.compat.renamed_fields": _OLD_ADAPTERS,
    "megatron_rollout.compat.sharding.adapters": _OLD_ADAPTERS,
    "megatron_rollout.batches": "megatron_rollout.driver.batches",
    "megatron_rollout.cell": "megatron_rollout.driver.cell",
    "megatron_rollout.cross_world": "megatron_rollout.distributed.cross_world",
    "megatron_rollout.dispatch": "megatron_rollout.driver.dispatch",
    "megatron_rollout.engine.architecture": "megatron_rollout.model.architecture",
    "megatron_rollout.engine.checkpoint": "megatron_rollout.model.checkpoint",
    "megatron_rollout.engine.dynamic_engine": "megatron_rollout.compat.frozen.dynamic_engine",
    "megatron_rollout.engine.gated_delta": "megatron_rollout.model.layers.gated_delta",
    "megatron_rollout.engine.model": "megatron_rollout.model.build",
    "megatron_rollout.engine.parallel": "megatron_rollout.distributed.parallel",
    "megatron_rollout.engine.speculation.draft_length": "megatron_rollout.compat.frozen.draft_length",
    "megatron_rollout.engine.triton_attention": "megatron_rollout.kernels.attention",
    "megatron_rollout.engine.triton_experts": "megatron_rollout.kernels.moe",
    "megatron_rollout.engine.triton_rows": "megatron_rollout.kernels.sampling",
    "megatron_rollout.engine.weights": "megatron_rollout.model.weights",
    "megatron_rollout.external": "megatron_rollout.driver.external",
    "megatron_rollout.http.ports": "megatron_rollout.distributed.ports",
    "megatron_rollout.http.wire": "megatron_rollout.http.protocol",
    "megatron_rollout.nemo_rl_setup": "megatron_rollout.driver.nemo_rl_setup",
    "megatron_rollout.refit.wire": "megatron_rollout.refit.sglang_updates",
    "megatron_rollout.rollout_rank": "megatron_rollout.rank.rollout_rank",
    "megatron_rollout.step_loop": "megatron_rollout.rank.step_loop",
    "megatron_rollout.worker": "megatron_rollout.rank.worker",
}

#: Current path of the module that had the name -> old name -> "module" or, if it was renamed, "module:new_name".
NAMES = {
    "megatron_rollout.compat.deprecation": dict.fromkeys(
        ("accept_old_order", "accept_removed_fields", "add_members", "wrap"), _OLD_ADAPTERS
    ),
    "megatron_rollout.compat.frozen.status": dict.fromkeys(
        ("adapt_cell", "adapt_dispatcher", "adapt_worker"), f"{_OLD_ADAPTERS}:adapt"
    ),
    "megatron_rollout.compat.frozen.config": {"adapt": _OLD_ADAPTERS},
    "megatron_rollout.compat.frozen.placement": {"adapt": _OLD_ADAPTERS},
    "megatron_rollout.compat.frozen.types": {"adapt": _OLD_ADAPTERS},
    "megatron_rollout.device": {
        "Event": "megatron_rollout.patches.cpu_runtime",
        "Stream": "megatron_rollout.patches.cpu_runtime",
        "import_uncompiled": "megatron_rollout.patches.cpu_runtime",
    },
    "megatron_rollout.distributed.parallel": {
        "SharedGloo": "megatron_rollout.patches.gloo",
        "gloo_listens_on": "megatron_rollout.patches.gloo",
    },
    "megatron_rollout.driver.cell": {
        "Item": "megatron_rollout.types",
        "Threads": "megatron_rollout.threads",
        "get": "megatron_rollout.ray_utils",
        "kill_actors": "megatron_rollout.ray_utils",
        "local_pids": "megatron_rollout.ray_utils",
        "process_stat": "megatron_rollout.ray_utils",
        "start_actors": "megatron_rollout.ray_utils",
        "take_all": "megatron_rollout.threads",
    },
    "megatron_rollout.engine.attention": dict.fromkeys(
        _ATTENTION_LAYERS.split(), "megatron_rollout.model.layers.attention"
    ),
    "megatron_rollout.engine.attention.reference": {"install": "megatron_rollout.compat.frozen.attention_backends"},
    "megatron_rollout.engine.sampler.sampler": {
        "Penalties": "megatron_rollout.engine.sampler.penalties",
        "cut": "megatron_rollout.engine.sampler.sampler:apply_top_k_top_p",
        "prompt_logprobs": "megatron_rollout.engine.prompt_logprobs",
    },
    "megatron_rollout.http.app": {
        "OPEN": "megatron_rollout.http.app:PUBLIC_ROUTES",
    },
    "megatron_rollout.http.calls": {
        "CAPTURED": "megatron_rollout.http.leader",
        "EngineStatus": "megatron_rollout.http.leader",
    },
    "megatron_rollout.http.control": {
        "CHANGES": "megatron_rollout.http.control:ADMIN_ROUTES",
        "refuse": "megatron_rollout.http.control:unsupported_route",
        "nothing_to_do": "megatron_rollout.http.control:post_process_weights",
        "facts": "megatron_rollout.http.control:server_info",
    },
    "megatron_rollout.http.errors": {
        "short": "megatron_rollout.http.errors:short_repr",
        "as_answer": "megatron_rollout.http.errors:to_http_error",
    },
    "megatron_rollout.http.protocol": {
        "finite": "megatron_rollout.http.protocol:json_logprob",
        "Sampled": "megatron_rollout.http.protocol:SamplingFields",
        "WireModel": "megatron_rollout.http.protocol:RequestModel",
        "LONG_TEXT": "megatron_rollout.http.tokenization",
        "Prompt": "megatron_rollout.http.tokenization",
        "RequestError": "megatron_rollout.http.errors",
        "TextStream": "megatron_rollout.http.tokenization",
        "TokenText": "megatron_rollout.http.tokenization",
        "as_answer": "megatron_rollout.http.errors:to_http_error",
        "bad_field": "megatron_rollout.http.errors",
        "cut_at_stop": "megatron_rollout.http.tokenization",
        "encode": "megatron_rollout.http.tokenization",
        "error_body": "megatron_rollout.http.errors",
        "is_token_ids": "megatron_rollout.http.tokenization",
        "response_text": "megatron_rollout.http.tokenization",
        "short": "megatron_rollout.http.errors:short_repr",
        "split_prompts": "megatron_rollout.http.tokenization",
    },
    "megatron_rollout.http.logprobs": dict.fromkeys(
        ("prompt_fields", "sampling_mask_fields", "top_p_fields"), "megatron_rollout.compat._plain_replies"
    ),
    "megatron_rollout.http.sglang": {
        "meta_info": "megatron_rollout.compat._plain_replies",
        "Experts": "megatron_rollout.http.sglang:RoutingReplayFields",
        "Asked": "megatron_rollout.http.sglang:PromptFields",
    },
    "megatron_rollout.http.tools": {
        "held_back": "megatron_rollout.http.tools:partial_match_length",
    },
    "megatron_rollout.kernels.attention": {
        "RotaryTable": "megatron_rollout.kernels.rope",
        "decode": "megatron_rollout.compat.frozen.decode_attention",
        "invariant_kvcache": "megatron_rollout.compat.frozen.decode_attention",
        "kvcache": "megatron_rollout.compat.frozen.decode_attention",
        "split_count": "megatron_rollout.compat.frozen.decode_attention",
    },
    "megatron_rollout.kernels.sampling": {
        "logprobs": "megatron_rollout.kernels.logprobs",
        "rms_norm": "megatron_rollout.kernels.rmsnorm",
        "score_gradient_": "megatron_rollout.kernels.logprobs",
        "score_sums": "megatron_rollout.kernels.logprobs",
    },
    "megatron_rollout.model.architecture": {
        "Delta": "megatron_rollout.model.architecture:GatedDeltaNetConfig",
        "Experts": "megatron_rollout.model.architecture:MoEConfig",
        "Latent": "megatron_rollout.model.architecture:MLAConfig",
        "ExpertNames": "megatron_rollout.model.families",
        "FAMILIES": "megatron_rollout.model.families",
        "Family": "megatron_rollout.model.families",
        "architecture_from_config": "megatron_rollout.model.hf_config",
        "read_architecture": "megatron_rollout.model.hf_config",
    },
    "megatron_rollout.model.build": {
        "Router": "megatron_rollout.model.layers.moe",
        "SparseMLP": "megatron_rollout.model.layers.moe",
        "record_experts": "megatron_rollout.compat.frozen.dynamic_engine",
    },
    "megatron_rollout.engine.forward_fused": {"InvariantForward": "megatron_rollout.engine.forward_exact"},
    "megatron_rollout.model.checkpoint": {
        "PACKED": "megatron_rollout.model.quantization",
        "SCALES": "megatron_rollout.model.quantization",
        "dequantised": "megatron_rollout.model.quantization:dequantize",
        "unpacked": "megatron_rollout.model.quantization",
        "weights_among": "megatron_rollout.model.quantization",
    },
    "megatron_rollout.model.layers.attention": {
        "LatentAttention": "megatron_rollout.model.layers.mla",
        "RMSNorm": "megatron_rollout.model.layers.norm",
        "make_invariant": "megatron_rollout.model.batch_invariant",
    },
    "megatron_rollout.process": {
        "DELAY": "megatron_rollout.fault_injection",
        "HOWS": "megatron_rollout.fault_injection",
        "InjectedFault": "megatron_rollout.fault_injection",
        "Span": "megatron_rollout.tracing",
        "add_span": "megatron_rollout.tracing",
        "arm_fault": "megatron_rollout.fault_injection",
        "fault_point": "megatron_rollout.fault_injection",
        "span": "megatron_rollout.tracing",
        "take_spans": "megatron_rollout.tracing",
    },
    "megatron_rollout.refit.sglang_updates": {
        "WireUpdates": "megatron_rollout.refit.sglang_updates:SGLangUpdates",
    },
    "megatron_rollout.refit.tensors": {
        "Adapter": "megatron_rollout.refit.lora",
        "BUCKET_BYTES": "megatron_rollout.refit.buckets",
        "Pairs": "megatron_rollout.refit.lora",
        "adapter_pairs": "megatron_rollout.refit.lora",
        "adapter_scale": "megatron_rollout.refit.lora",
        "combined": "megatron_rollout.refit.checksums",
        "cut": "megatron_rollout.refit.buckets:make_buckets",
        "dequantised_all": "megatron_rollout.refit.tensors:dequantize_all",
        "flatten": "megatron_rollout.refit.buckets",
        "hf_checksums": "megatron_rollout.refit.checksums",
        "take": "megatron_rollout.refit.buckets",
        "tensor_checksum": "megatron_rollout.refit.checksums",
        "unflatten": "megatron_rollout.refit.buckets",
    },
    "megatron_rollout.serve": {
        "CellEnded": "megatron_rollout.serve.supervisor",
        "HARMLESS": "megatron_rollout.serve.args",
        "Rank": "megatron_rollout.serve.supervisor",
        "layout": "megatron_rollout.serve.args",
        "main": "megatron_rollout.serve.cli",
        "make_settings": "megatron_rollout.serve.args",
        "make_spec": "megatron_rollout.serve.args",
        "model_problems": "megatron_rollout.serve.args",
        "option_problems": "megatron_rollout.serve.args",
        "parse": "megatron_rollout.serve.args",
        "parser": "megatron_rollout.serve.args",
        "run_cell": "megatron_rollout.serve.supervisor",
        "run_rank": "megatron_rollout.serve.supervisor",
        "wait_at_gate": "megatron_rollout.serve.supervisor",
    },
}

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
