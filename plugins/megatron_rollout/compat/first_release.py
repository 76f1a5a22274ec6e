"""Where the interfaces of b584427 are now. `megatron_rollout.compat.aliases.install` explains the tables."""

from megatron_rollout.compat.tables import moved_names, split_modules

_PACKAGE = "megatron_rollout"

#: Current path of the module that had the names -> the module that has them now.
NAMES = moved_names(
    _PACKAGE,
    """
    config -> compat.frozen.config: ATTENTION_BACKENDS DTYPES LOGPROBS_MODES RELEASE_MODES TRANSFORMER_IMPLS
    distributed.ports -> distributed.ports: hold_port=HeldPort
    fault_injection -> fault_injection: arm=arm_fault
    generation -> compat.frozen.generation: MegatronGeneration
    generation -> driver.dispatch: NoCells
    generation -> nemo_rl: WorkerGroup
    model.checkpoint -> model.weights: load_hf
    patches.cpu_runtime -> patches.cpu_runtime: install=install_cpu_runtime
    placement -> compat.frozen.placement: STRATEGIES cell_bundles check_room rank_placement
    placement -> compat.frozen.generation: init_cluster_placement_groups
    seeds -> types: sample_seed
    sharding -> compat.frozen.sharding.batches: merge_batches shard_by_batch_size
    sharding -> compat.frozen.sharding.costs: BalanceOptions FlopsCost
    sharding -> compat.frozen.sharding.micro_batches: MicroBatchOptions pack_micro_batches schedule_cell
    sharding -> compat.frozen.sharding.partitions: strided_partitions
    sharding -> compat.frozen.sharding.schedule: DpSchedule StepSchedule build_dp_schedule
    sharding -> compat.frozen.sharding.schema: DEFAULT_SCHEMA ColumnSchema
    sharding -> compat.frozen.sharding.split: merge_shards
    sharding -> compat.frozen.sharding.steps: StepPlan check_global_batch_size
    """,
)

#: Removed module -> the modules in which its names are looked up. A removed package has none.
SPLIT_MODULES = split_modules(
    _PACKAGE,
    """
    actors -> nemo_rl.setup
    addresses -> compat.frozen.generation nemo_rl.setup
    cell_types -> types compat.frozen.status
    construction -> config compat.frozen.construction
    engine.bookkeeping -> compat.frozen.dynamic_engine
    engine.cpu_runtime -> patches.cpu_runtime
    engine.invariant -> model.build
    engine.prompt_scores -> engine.prompt_logprobs
    engine.static_memory -> engine.cache.memory
    engine.triton_decode_attention -> compat.frozen.decode_attention
    engine.triton_invariant -> kernels.fused kernels.logprobs
    engine.triton_rope -> kernels.rope
    engine.triton_sampling -> kernels.sampling
    engine.weight_memory -> engine.cache.memory
    faults -> fault_injection
    frontend ->
    frontend.app -> http.app http.control
    frontend.client -> http.calls
    frontend.context -> http.calls
    frontend.control -> http.control compat.frozen.handlers
    frontend.detokenize -> http.tokenization
    frontend.errors -> http.errors
    frontend.inflight -> http.calls
    frontend.leader -> http.calls
    frontend.openai -> http.openai
    frontend.openai_schema -> http.openai
    frontend.ports -> distributed.ports
    frontend.prompts -> http.tokenization
    frontend.schema -> http.protocol
    frontend.server -> http.app
    frontend.settings -> distributed.ports
    frontend.sglang -> http.sglang
    frontend.sglang_format -> http.sglang
    frontend.sglang_schema -> http.sglang http.control
    frontend.wire -> http.protocol
    health -> compat.frozen.restarts
    layout -> compat.frozen.layout
    lifecycle -> compat.frozen.lifecycle
    lifecycle_calls -> compat.frozen.generation
    lifecycle_states -> compat.frozen.lifecycle_states
    local_cell -> compat.frozen.local_cell
    megatron_cfg -> compat.frozen.megatron_cfg compat.frozen.generation nemo_rl.setup
    policy_config -> compat.frozen.generation nemo_rl.setup
    rank_process -> compat.frozen.local_rank
    ray_cluster -> placement
    refit_calls -> compat.frozen.generation nemo_rl
    requests -> types compat.frozen.types
    routing -> driver.dispatch
    sharding -> compat.frozen.sharding: batches checks costs micro_batches partitions schedule schema shard split steps
    timeline -> tracing
    weight_sync ->
    weight_sync.broadcast -> compat.frozen.transports
    weight_sync.buckets -> refit.buckets refit.tensors model.weights
    weight_sync.checksum -> refit.checksums
    weight_sync.commands -> refit.sglang_updates
    weight_sync.disk -> compat.frozen.transports refit.transports
    weight_sync.group -> distributed.cross_world compat.frozen.transports
    weight_sync.loader -> refit.tensors model.weights
    weight_sync.member -> compat.frozen.refit_member refit.transports
    weight_sync.membership -> compat.frozen.membership
    weight_sync.names -> refit.tensors
    weight_sync.order -> refit.order
    weight_sync.reshard -> compat.frozen.transports refit.reshard
    weight_sync.schedule -> compat.frozen.transports refit.reshard
    weight_sync.transport -> compat.frozen.transports
    weight_sync.versions -> directories
    weight_sync.wire -> refit.payload
    weight_version -> types compat.frozen.lifecycle
    """,
)

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
