"""Where the released modules and names of `trainer_hooks` are now. See `megatron_rollout.compat.aliases`."""

from megatron_rollout.compat.tables import moved_modules, moved_names

_PACKAGE = "trainer_hooks"
#: The modules whose paths had an underscore in 31bfec3, and are otherwise the same.
_UNDERSCORED = """audit._staleness chaos._schedules chaos.testbed._fork_servers chaos.testbed._forks
    chaos.testbed._random_trial chaos.testbed._server_imports frameworks._critic_values frameworks._nccl
    frameworks._on_policy frameworks._on_policy_rank frameworks._rank_process frameworks._server_protocols
    frameworks._trainer_protocols frameworks.servers._actors frameworks.servers._control frameworks.servers._link
    frameworks.servers._manager frameworks.servers._pool frameworks.servers._router frameworks.servers._routing
    frameworks.servers._service frameworks.servers._staleness frameworks.servers._states
    frameworks.servers._supervisor frameworks.servers._updates frameworks.slime._batches frameworks.slime._push
    frameworks.slime._rollouts frameworks.slime._v0_4_cells frameworks.slime._watching trainer._prompt_tables"""

#: Old module path -> current module path.
MODULES = moved_modules(
    _PACKAGE,
    """
    cells -> cells.ranks: checksums collectives early_stop link rank relay snapshot state state_transfer
    cells -> cells.supervision: calls fleet hardware health restarts rollout_fleet spares
    cells._background -> cells.supervision.idle_imports
    cells._exclusions -> compat.frozen.exclusions
    cells._ray_threads -> cells.supervision.ray_threads
    cells._remote_exits -> cells.supervision.remote_exits
    cells._writes -> cells.supervision.save_watch
    cells.group -> cells.ranks.collectives
    cells.supervision.exclusions -> compat.frozen.exclusions
    cells.supervision.writes -> cells.supervision.save_watch
    cells.sync -> cells.refit
    chaos._random -> chaos.random_trials
    compat -> compat.frozen: arguments cell_states miles sample host_engine host_engine.clients host_engine.engine
    compat -> compat.frozen: host_engine.frameworks host_engine.options host_engine.versions
    compat.cell_group -> megatron_rollout.compat.frozen.adapters
    compat.host_cells -> megatron_rollout.compat.frozen.adapters
    frameworks -> frameworks.checkpoints: data_position resume
    frameworks -> frameworks.restart: resize
    frameworks.checkpoints -> frameworks.restart: resize
    frameworks.checkpoints.restart -> frameworks.restart.relaunch
    frameworks._checkpoints -> frameworks.checkpoints.directories
    frameworks._saves -> frameworks.checkpoints.role_saver
    frameworks.checkpoints.saves -> frameworks.checkpoints.role_saver
    frameworks -> frameworks.driver: cell_group run schedule tracking
    frameworks -> frameworks.launcher: launch on_policy
    frameworks -> frameworks.options: args
    frameworks -> frameworks.servers: nccl
    frameworks.launcher -> frameworks.options: args delayed_scaling lean_steps path_options rules trainer_memory
    frameworks.launcher -> frameworks.options: zero_advantages
    frameworks.launcher -> frameworks.servers: nccl
    frameworks.launcher.versions -> frameworks.servers.interpreter
    frameworks -> frameworks.rank: hooks offloading padding train_actor
    frameworks -> frameworks.rollouts: ahead episodes
    frameworks.critic_values -> frameworks.rank.train_actor
    frameworks.miles.version -> frameworks.releases.miles_version
    frameworks.slime.version -> frameworks.releases.slime_version
    frameworks.on_policy_rank -> frameworks.rank.on_policy
    frameworks.rank_process -> frameworks.rank.process
    frameworks.servers -> frameworks.driver: pool updates weight_update
    frameworks.servers.update_loop -> frameworks.driver.weight_update
    frameworks.servers.versions -> frameworks.servers.interpreter
    frameworks.servers -> frameworks.rank: engine_guard
    frameworks.servers -> frameworks.rollouts: staleness
    frameworks.slime.push -> frameworks.slime.sender
    frameworks.slime.weights -> frameworks.rank.engine_guard
    hosts -> compat.frozen: miles_engine_pool slime_engine_restarts slime_engine_start slime_engine_watch
    hosts -> frameworks.checkpoints: data_position resume
    hosts -> frameworks.restart: resize
    hosts.restart -> frameworks.restart.relaunch
    hosts -> frameworks.servers: partial_response port_claims
    hosts -> frameworks: actor_start args auth hooks launch run schedule stored_batch tracking
    hosts.chaos -> chaos.slime
    hosts.group -> frameworks.cell_group
    hosts.miles_actor -> frameworks.miles.worker_manager.actor
    hosts.miles_auth -> frameworks.miles.worker_manager.auth
    hosts.miles_batches -> frameworks.miles.batches
    hosts.miles_cells -> frameworks.miles.rollout_manager.pypi
    hosts.miles_controller -> frameworks.miles.worker_manager.controller
    hosts.miles_engine -> frameworks.miles.v0_2
    hosts.miles_executor -> frameworks.miles.worker_manager.executor
    hosts.miles_group -> frameworks.miles.rollout_manager.cells
    hosts.miles_manager -> frameworks.miles.rollout_manager.manager
    hosts.miles_options -> frameworks.miles.options
    hosts.miles_push -> frameworks.miles.push
    hosts.miles_rank -> frameworks.miles.actor
    hosts.miles_release -> frameworks.miles.rollout_manager.v0_1
    hosts.miles_servers -> frameworks.miles.rollout_manager.servers
    hosts.miles_spares -> frameworks.miles.worker_manager.spares
    hosts.miles_store -> frameworks.miles.store
    hosts.miles_trainer -> frameworks.miles.worker_manager.cells
    hosts.miles_version -> frameworks.releases.miles_version
    hosts.miles_weights -> frameworks.miles.worker_manager.weights
    hosts.miles_workers -> frameworks.miles.worker_manager.workers
    hosts.rank -> frameworks.train_actor
    hosts.server -> frameworks.servers.process
    hosts.slime_actor -> frameworks.slime.actor
    hosts.slime_cells -> frameworks.slime.cells
    hosts.slime_engine -> frameworks.slime.server
    hosts.slime_engine_pool -> frameworks.servers.pool
    hosts.slime_engine_retry -> frameworks.slime.update_retry
    hosts.slime_manager -> frameworks.slime.manager
    hosts.slime_request_migration -> frameworks.slime.request_migration
    hosts.slime_weights -> frameworks.slime.weights
    trainer.checkpoint_shapes -> trainer.checkpoint_files
    training -> trainer.step: advantages forward logprobs losses microbatches objectives routing_replay worker
    training.group -> trainer.step.driver
    training.rank -> trainer.step.training_rank
    trials -> chaos.trials
    """,
)
MODULES |= {f"{_PACKAGE}.{name}": f"{_PACKAGE}.{name}".replace("._", ".") for name in _UNDERSCORED.split()}
MODULES = {old: MODULES.get(new, new) for old, new in MODULES.items()}  # Some have moved twice.

#: Current path of the module that had the names -> the module that has them now.
NAMES = moved_names(
    _PACKAGE,
    """
    audit -> audit.membership: MembershipRules
    audit -> audit.rules: Problems Rules
    audit -> audit.steps: StepRules
    audit -> audit.weights: WeightRules
    cells.integrity -> compat.frozen.non_finite: NonFiniteGradients
    cells.ranks.rank -> compat.frozen.tensors: T
    cells.ranks.state -> cells.ranks.snapshot: CheckpointDamaged Snapshot read_state
    cells.ranks.state -> cells.ranks.state_transfer: receive_state send_state
    cells.refit -> cells.supervision.rollout_fleet: RolloutFleet
    cells.supervision.fleet -> compat.frozen.recovery: Restarts
    cells.supervision.health -> compat.frozen.answers: answers_of
    cells.supervision.restarts -> compat.frozen.recovery: Restarts
    chaos -> chaos.cli: BuiltIn KILLS REWARD_BAND chosen curve_distance heals long_run main random_kills show
    chaos.slime -> chaos.slime: host_trials=framework_trials
    chaos.testbed.no_gpu -> chaos.testbed.no_gpu: HOST=FRAMEWORK
    chaos.testbed.no_gpu -> compat.frozen.testbed_hooks: framework_module host_module=framework_module
    chaos.testbed.no_gpu -> chaos.testbed.call_logs: say_what_is_asked say_what_is_given_back
    chaos.testbed.no_gpu -> chaos.testbed.timing: wait_for_the_router
    chaos.testbed.train_host -> compat.frozen.testbed_router: router
    compat.frozen.arguments -> megatron_rollout.compat.frozen.adapters: adapt
    compat.frozen.sample -> megatron_rollout.compat.frozen.adapters: adapt
    compat.frozen.slime_engine_watch -> frameworks.servers.actors: failures probe_generation
    frameworks.options.args -> frameworks.options.args: add_host_arguments=add_launcher_arguments
    frameworks.checkpoints.resume -> frameworks.checkpoints.roles: miles_critic_options
    frameworks.checkpoints.role_saver -> frameworks.checkpoints.role_saver: Saver=RoleSaver
    frameworks.restart -> frameworks.restart.losses: fatal_loss
    frameworks.restart -> frameworks.restart.relaunch: grow restart
    frameworks.restart -> frameworks.server_losses: NoLiveEngines
    frameworks.restart.relaunch -> frameworks.restart.losses: fatal_loss
    frameworks.restart.relaunch -> frameworks.server_losses: NoLiveEngines
    frameworks.restart.resize -> frameworks.driver.growth: MoreGpus
    frameworks.auth -> frameworks.options.args: token_problems
    frameworks.rollouts.ahead -> frameworks.launcher.ahead: use_rollouts_ahead
    frameworks.driver.cell_group -> frameworks.driver.cell_group: HostCells=FrameworkCells
    frameworks.launcher.launch -> frameworks.launcher.launch: Host=Framework
    frameworks.miles.options -> frameworks.releases.miles_version: is_typed=is_v0_2
    frameworks.miles.rollout_manager.pypi -> frameworks.miles.rollout_manager.pypi: MilesCells=PypiCells
    frameworks.miles.rollout_manager.pypi -> frameworks.miles.rollout_manager.pypi: MilesRank=PypiRank
    frameworks.miles.rollout_manager.servers -> frameworks.miles.rollout_manager.servers: MegatronEngine=MilesServerActor
    frameworks.miles.rollout_manager.v0_1 -> frameworks.miles.rollout_manager.v0_1: MilesCells=ReleaseCells
    frameworks.miles.worker_manager.actor -> frameworks.miles.actor: MilesRank install
    frameworks.miles.worker_manager.cells -> frameworks.miles.worker_manager.cells: MilesCells=WorkerCells
    frameworks.miles.worker_manager.spares -> frameworks.miles.worker_manager.spares: WorkerManager=SparesWorkerManager
    frameworks.driver.schedule -> compat.frozen.unstored: cut=schedule_unstored schedule_unstored
    frameworks.driver.pool -> frameworks.servers.control: Engine=RolloutServer
    frameworks.servers.states -> frameworks.servers.states: Place=ServerSlots
    frameworks.driver.pool -> frameworks.driver.pool: EnginePool=ServerPool
    frameworks.driver.updates -> frameworks.driver.weight_update: LEAVE_BROADCAST_S
    frameworks.slime.cells -> frameworks.rank.engine_guard: EngineLost
    frameworks.slime.cells -> frameworks.slime.actor: SlimeRank install
    frameworks.slime.manager -> compat.frozen.slime_split: split splitting store
    frameworks.slime.sender -> frameworks.slime.cells: PushingCells=SlimeCells
    frameworks.slime.server -> frameworks.slime.server: MegatronEngine=SlimeServerActor
    frameworks.rank.train_actor -> frameworks.rank.train_actor: HostRank=FrameworkRank
    frameworks.driver.tracking -> frameworks.rank.tracking: RankTracker finish_wandb
    frameworks.rank.train_actor -> frameworks.stored_batch: publish_values
    frameworks.rank.train_actor -> compat.frozen.tensors: tensors
    frameworks.rank.train_actor -> frameworks.rank.hooks: OverCells
    log -> log_schema: DECISIONS Kind SAMPLES SIDES
    miles -> miles: HOST=FRAMEWORK
    slime -> slime: HOST=FRAMEWORK
    slime -> frameworks.releases.slime_version: keeps_engines=is_v0_4
    trainer.checkpoint -> trainer.checkpoint_files: check_checkpoints first_day goes_on loaded_state
    trainer.data -> trainer.prompt_files: split_slice
    trainer.report -> trainer.profiling: Profile chrome_trace
    trainer.step.forward -> trainer.step.microbatches: COLUMNS MicroBatch micro_batches
    trainer.step.forward -> trainer.step.objectives: OBJECTIVES Result policy_objective response_logprobs
    trainer.step.forward -> trainer.step.objectives: supervised_objective value_objective
    trainer.step.forward -> trainer.step.routing_replay: Replay Shard
    trainer.step.forward -> megatron_rollout.model.layers.rope: rotate_packs_at_once
    trainer.step.losses -> trainer.step.logprobs: token_logprobs_and_entropy
    trainer.tiny_checkpoint -> trainer.task: PPO_RECIPE RECIPE make_task
    view -> control: ControlServer prometheus shown
    """,
)

#: Removed packages, whose modules are listed above.
SPLIT_MODULES: dict[str, list[str]] = {"trainer_hooks.hosts": [], "trainer_hooks.training": []}

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
