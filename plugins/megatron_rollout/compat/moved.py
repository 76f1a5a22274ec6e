"""Where the released modules and names of `megatron_rollout` are now. See `megatron_rollout.compat.aliases`."""

from megatron_rollout.compat.tables import moved_modules, moved_names

_PACKAGE = "megatron_rollout"
#: The modules whose paths had an underscore in 31bfec3, and are otherwise the same.
_UNDERSCORED = """_partitioning _reasoning_tags _seeds driver._routers engine._attention_dp
    engine._attention_dp.engine engine._attention_dp.placement engine._attention_dp.reports engine._megatron_checks
    engine.speculation._suffix_table engine.speculation._timed_length http._encoding http._in_flight http._structured
    kernels._activations kernels._exact kernels._exact.attention kernels._exact.logprobs
    kernels._exact.norms kernels._exact.products kernels._sparse_mla model._exact
    model._exact.agreement model._exact.coverage model._exact.layer model._exact.probe model._exact.ranks
    model._exact.training model._exact.weights model._hub model._indexer_config model._layer_types model._rope_tables
    model._tensor_names model.layers._chunked_attention model.layers._elementwise model.layers._expert_exchange
    model.layers._sparse_mla patches._megatron_versions
    rank._agreement serve._attention_dp serve._sglang_plugin serve._slowdowns"""

#: Old module path -> current module path.
MODULES = moved_modules(
    _PACKAGE,
    """
    batches -> nemo_rl.batches
    cell -> driver.cell
    compat -> compat.frozen: config construction dynamic_engine generation handlers layout lifecycle lifecycle_states
    compat -> compat.frozen: local_cell megatron_cfg membership placement refit_member restarts sharding
    compat -> compat.frozen: sharding.batches sharding.checks sharding.costs sharding.micro_batches sharding.partitions
    compat -> compat.frozen: sharding.schedule sharding.schema sharding.shard sharding.split sharding.steps status
    compat -> compat.frozen: transports types
    compat.old_options -> compat.frozen.adapters
    compat.renamed_fields -> compat.frozen.adapters
    compat.sharding.adapters -> compat.frozen.adapters
    cross_world -> distributed.cross_world
    dispatch -> driver.dispatch
    distributed._one_shot -> compat.frozen.one_shot
    distributed.one_shot -> compat.frozen.one_shot
    driver.batches -> nemo_rl.batches
    driver.images -> nemo_rl.batches
    driver.nemo_rl_setup -> nemo_rl.setup
    engine -> engine.cache: cache_size context kv_cache memory prefix_cache
    engine -> model: architecture checkpoint weights
    engine._block_table -> engine.cache.block_table
    engine._constraints -> engine.grammar.constraints
    engine._cpu_attention -> engine.attention.cpu
    engine._exact_forward -> engine.forward_exact
    engine._filters -> engine.sampler.pieces
    engine._fp8_cache -> engine.cache.fp8
    engine._grammar_check -> engine.grammar.check
    engine._grammars -> engine.grammar.compiler
    engine._sparse_backends -> engine.backends
    engine._sparse_forward -> engine.attention.sparse
    engine._sparse_forward_fused -> engine.attention.sparse_fused
    engine._window_pages -> engine.cache.window_pages
    engine._window_table -> engine.cache.block_table
    engine.attention_plan -> engine.attention.plan
    engine.cache.window_table -> engine.cache.block_table
    engine.dynamic_engine -> compat.frozen.dynamic_engine
    engine.gated_delta -> model.layers.gated_delta
    engine.model -> model.build
    engine.paged_attention -> engine.attention.reference
    engine.parallel -> distributed.parallel
    engine.penalties -> engine.sampler.penalties
    engine.sampler.filters -> engine.sampler.pieces
    engine.sampling -> engine.sampler.sampler
    engine.speculation._delivery -> engine.launched
    engine.speculation._groups -> engine.speculation.ngram
    engine.speculation.delivery -> engine.launched
    engine.speculation.draft_length -> compat.frozen.draft_length
    engine.speculation.groups -> engine.speculation.ngram
    engine.triton_attention -> compat.frozen.paged_attention
    engine.triton_experts -> kernels.moe
    engine.triton_rows -> kernels.sampling
    external -> driver.external
    http -> http.chat: tool_arguments tool_formats tools
    http._chat_template -> http.chat.template
    http._harmony -> http.chat.harmony
    http._tool_grammars -> http.chat.grammars
    http.ports -> distributed.ports
    http.wire -> http.protocol
    kernels.attention -> compat.frozen.paged_attention
    kernels.rmsnorm -> kernels.fused
    model._activation -> model.families
    model.activation -> model.families
    model.batch_invariant -> model.build
    model.layers._normed_attention -> model.layers.attention
    model.layers._parallel_mlp -> model.layers.moe
    model.layers.normed_attention -> model.layers.attention
    model.layers.parallel_mlp -> model.layers.moe
    model.layers.yarn -> model.layers.attention
    model.mtp_weights -> model.weights
    nemo_rl_refit -> nemo_rl.refit
    nemo_rl_setup -> nemo_rl.setup
    patches.gloo -> patches.process_groups
    refit.wire -> refit.sglang_updates
    rollout_rank -> rank.rollout_rank
    step_loop -> rank.step_loop
    worker -> rank.worker
    """,
)
MODULES |= {f"{_PACKAGE}.{name}": f"{_PACKAGE}.{name}".replace("._", ".") for name in _UNDERSCORED.split()}

#: Current path of the module that had the names -> the module that has them now.
NAMES = moved_names(
    _PACKAGE,
    """
    compat.deprecation -> compat.frozen.adapters: accept_old_order accept_removed_fields add_members wrap
    compat.frozen.config -> compat.frozen.adapters: adapt
    compat.frozen.paged_attention -> kernels.rope: RotaryTable
    compat.frozen.paged_attention -> compat.frozen.decode_attention: decode invariant_kvcache kvcache split_count
    compat.frozen.placement -> compat.frozen.adapters: adapt
    compat.frozen.status -> compat.frozen.adapters: adapt_cell=adapt adapt_dispatcher=adapt adapt_worker=adapt
    compat.frozen.types -> compat.frozen.adapters: adapt
    config -> compat.frozen.config: prefix_caching_from_flags
    device -> patches.cpu_runtime: Event Stream import_uncompiled
    distributed.parallel -> patches.process_groups: SharedGloo gloo_listens_on
    driver.cell -> types: Item
    driver.cell -> threads: Threads take_all
    driver.cell -> ray_utils: get kill_actors local_pids process_stat start_actors
    engine.attention -> model.layers.attention: CoreAttention GatedAttention LatentAttention NormedProjection
    engine.attention -> model.layers.attention: PairedAttention RMSNorm ValueProjection layer_spec make_invariant
    engine.attention -> model.layers.attention: padded_lengths varlen_attention
    engine.attention.reference -> compat.frozen.attention_backends: install
    engine.conversations -> compat.frozen.conversations: Continuation Conversations
    engine.forward_fused -> engine.forward_exact: InvariantForward
    engine.images -> compat.frozen.scoring: prompt_images
    engine.prompt_logprobs -> compat.frozen.scoring: prompt_logprobs score_prompt
    engine.sampler.sampler -> engine.sampler.penalties: Penalties
    engine.sampler.sampler -> engine.sampler.sampler: cut=apply_top_k_top_p
    engine.sampler.sampler -> compat.frozen.scoring: prompt_logprobs
    http.app -> http.app: OPEN=PUBLIC_ROUTES
    http.calls -> http.leader: CAPTURED EngineStatus
    http.control -> http.control: CHANGES=ADMIN_ROUTES refuse=unsupported_route nothing_to_do=post_process_weights
    http.control -> http.control: facts=server_info
    http.errors -> http.errors: short=short_repr as_answer=to_http_error
    http.logprobs -> compat._plain_replies: prompt_fields sampling_mask_fields top_p_fields
    http.protocol -> http.protocol: finite=json_logprob Sampled=SamplingFields WireModel=RequestModel
    http.protocol -> http.tokenization: LONG_TEXT Prompt TextStream TokenText cut_at_stop encode is_token_ids
    http.protocol -> http.tokenization: response_text split_prompts
    http.protocol -> http.errors: RequestError as_answer=to_http_error bad_field error_body short=short_repr
    http.sglang -> compat._plain_replies: meta_info
    http.sglang -> http.sglang: Experts=RoutingReplayFields Asked=PromptFields
    http.chat.tools -> http.chat.tools: held_back=partial_match_length
    kernels.logprobs -> kernels.exact.logprobs: logprobs=exact_logprobs
    kernels.sampling -> kernels.exact.logprobs: logprobs=exact_logprobs
    kernels.sampling -> kernels.logprobs: score_gradient_ score_sums
    kernels.sampling -> kernels.fused: rms_norm
    model.architecture -> model.architecture: Delta=GatedDeltaNetConfig Experts=MoEConfig Latent=MLAConfig
    model.architecture -> model.families: ExpertNames FAMILIES Family
    model.architecture -> model.hf_config: architecture_from_config read_architecture
    model.build -> model.layers.moe: Router SparseMLP
    model.build -> compat.frozen.dynamic_engine: record_experts
    model.checkpoint -> model.quantization: PACKED SCALES dequantised=dequantize unpacked weights_among
    model.layers.attention -> model.layers.mla: LatentAttention
    model.layers.attention -> model.layers.norm: RMSNorm
    model.layers.attention -> model.build: make_invariant
    process -> fault_injection: DELAY HOWS InjectedFault arm_fault fault_point
    process -> tracing: Span add_span span take_spans
    refit.sglang_updates -> refit.sglang_updates: WireUpdates=SGLangUpdates
    refit.tensors -> refit.lora: Adapter Pairs adapter_pairs adapter_scale
    refit.tensors -> refit.buckets: BUCKET_BYTES cut=make_buckets flatten take unflatten
    refit.tensors -> refit.checksums: combined hf_checksums tensor_checksum
    refit.tensors -> refit.tensors: dequantised_all=dequantize_all
    serve -> serve.supervisor: CellEnded Rank run_cell wait_at_gate
    serve -> serve.rank_process: run_rank
    serve -> serve.args: HARMLESS layout make_settings make_spec model_problems option_problems parse parser
    serve -> serve.cli: main
    serve.supervisor -> serve.rank_process: run_rank
    """,
)

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
