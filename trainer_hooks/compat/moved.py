"""Where the released modules and names of `trainer_hooks` are now. See `megatron_rollout.compat.aliases`."""

#: The modules that a5018e4 had directly in `compat`.
_FROZEN = """arguments cell_states miles sample host_engine host_engine.clients host_engine.engine
    host_engine.frameworks host_engine.options host_engine.versions"""
#: The modules whose paths had an underscore in 31bfec3, and are otherwise the same.
_UNDERSCORED = """audit._staleness chaos._schedules chaos.testbed._fork_servers chaos.testbed._forks
    chaos.testbed._random_trial chaos.testbed._server_imports frameworks._critic_values frameworks._nccl
    frameworks._on_policy frameworks._on_policy_rank frameworks._rank_process frameworks._server_protocols
    frameworks._trainer_protocols frameworks.servers._actors frameworks.servers._control frameworks.servers._link
    frameworks.servers._manager frameworks.servers._pool frameworks.servers._router frameworks.servers._routing
    frameworks.servers._service frameworks.servers._staleness frameworks.servers._states
    frameworks.servers._supervisor frameworks.servers._updates frameworks.slime._batches frameworks.slime._push
    frameworks.slime._rollouts frameworks.slime._v0_4_cells frameworks.slime._watching trainer._prompt_tables"""
_OLD_ADAPTERS = "megatron_rollout.compat.frozen.adapters"

#: Old module path -> current module path.
MODULES = {
    **{f"trainer_hooks.compat.{name}": f"trainer_hooks.compat.frozen.{name}" for name in _FROZEN.split()},
    **{f"trainer_hooks.{name}": f"trainer_hooks.{name}".replace("._", ".") for name in _UNDERSCORED.split()},
    "trainer_hooks.cells._background": "trainer_hooks.cells.supervision.idle_imports",
    "trainer_hooks.cells._exclusions": "trainer_hooks.cells.supervision.exclusions",
    "trainer_hooks.cells._ray_threads": "trainer_hooks.cells.supervision.ray_threads",
    "trainer_hooks.cells._remote_exits": "trainer_hooks.cells.supervision.remote_exits",
    "trainer_hooks.cells._writes": "trainer_hooks.cells.supervision.writes",
    "trainer_hooks.cells.calls": "trainer_hooks.cells.supervision.calls",
    "trainer_hooks.cells.checksums": "trainer_hooks.cells.ranks.checksums",
    "trainer_hooks.cells.collectives": "trainer_hooks.cells.ranks.collectives",
    "trainer_hooks.cells.early_stop": "trainer_hooks.cells.ranks.early_stop",
    "trainer_hooks.cells.fleet": "trainer_hooks.cells.supervision.fleet",
    "trainer_hooks.cells.hardware": "trainer_hooks.cells.supervision.hardware",
    "trainer_hooks.cells.health": "trainer_hooks.cells.supervision.health",
    "trainer_hooks.cells.link": "trainer_hooks.cells.ranks.link",
    "trainer_hooks.cells.rank": "trainer_hooks.cells.ranks.rank",
    "trainer_hooks.cells.relay": "trainer_hooks.cells.ranks.relay",
    "trainer_hooks.cells.restarts": "trainer_hooks.cells.supervision.restarts",
    "trainer_hooks.cells.rollout_fleet": "trainer_hooks.cells.supervision.rollout_fleet",
    "trainer_hooks.cells.snapshot": "trainer_hooks.cells.ranks.snapshot",
    "trainer_hooks.cells.spares": "trainer_hooks.cells.supervision.spares",
    "trainer_hooks.cells.state": "trainer_hooks.cells.ranks.state",
    "trainer_hooks.cells.state_transfer": "trainer_hooks.cells.ranks.state_transfer",
    "trainer_hooks.chaos._random": "trainer_hooks.chaos.random_trials",
    "trainer_hooks.frameworks._checkpoints": "trainer_hooks.frameworks.checkpoints.directories",
    "trainer_hooks.frameworks._saves": "trainer_hooks.frameworks.checkpoints.saves",
    "trainer_hooks.frameworks.data_position": "trainer_hooks.frameworks.checkpoints.data_position",
    "trainer_hooks.frameworks.resize": "trainer_hooks.frameworks.checkpoints.resize",
    "trainer_hooks.frameworks.restart": "trainer_hooks.frameworks.checkpoints.restart",
    "trainer_hooks.frameworks.resume": "trainer_hooks.frameworks.checkpoints.resume",
    "trainer_hooks.compat.cell_group": _OLD_ADAPTERS,
    "trainer_hooks.compat.host_cells": _OLD_ADAPTERS,
    "trainer_hooks.cells.group": "trainer_hooks.cells.ranks.collectives",
    "trainer_hooks.cells.sync": "trainer_hooks.cells.refit",
    "trainer_hooks.hosts.actor_start": "trainer_hooks.frameworks.actor_start",
    "trainer_hooks.hosts.args": "trainer_hooks.frameworks.args",
    "trainer_hooks.hosts.auth": "trainer_hooks.frameworks.auth",
    "trainer_hooks.hosts.data_position": "trainer_hooks.frameworks.checkpoints.data_position",
    "trainer_hooks.hosts.group": "trainer_hooks.frameworks.cell_group",
    "trainer_hooks.hosts.hooks": "trainer_hooks.frameworks.hooks",
    "trainer_hooks.hosts.launch": "trainer_hooks.frameworks.launch",
    "trainer_hooks.hosts.miles_actor": "trainer_hooks.frameworks.miles.worker_manager.actor",
    "trainer_hooks.hosts.miles_auth": "trainer_hooks.frameworks.miles.worker_manager.auth",
    "trainer_hooks.hosts.miles_batches": "trainer_hooks.frameworks.miles.batches",
    "trainer_hooks.hosts.miles_cells": "trainer_hooks.frameworks.miles.rollout_manager.pypi",
    "trainer_hooks.hosts.miles_controller": "trainer_hooks.frameworks.miles.worker_manager.controller",
    "trainer_hooks.hosts.miles_engine": "trainer_hooks.frameworks.miles.v0_2",
    "trainer_hooks.hosts.miles_engine_pool": "trainer_hooks.compat.frozen.miles_engine_pool",
    "trainer_hooks.hosts.miles_executor": "trainer_hooks.frameworks.miles.worker_manager.executor",
    "trainer_hooks.hosts.miles_group": "trainer_hooks.frameworks.miles.rollout_manager.cells",
    "trainer_hooks.hosts.miles_manager": "trainer_hooks.frameworks.miles.rollout_manager.manager",
    "trainer_hooks.hosts.miles_options": "trainer_hooks.frameworks.miles.options",
    "trainer_hooks.hosts.miles_push": "trainer_hooks.frameworks.miles.push",
    "trainer_hooks.hosts.miles_rank": "trainer_hooks.frameworks.miles.actor",
    "trainer_hooks.hosts.miles_release": "trainer_hooks.frameworks.miles.rollout_manager.v0_1",
    "trainer_hooks.hosts.miles_servers": "trainer_hooks.frameworks.miles.rollout_manager.servers",
    "trainer_hooks.hosts.miles_spares": "trainer_hooks.frameworks.miles.worker_manager.spares",
    "trainer_hooks.hosts.miles_store": "trainer_hooks.frameworks.miles.store",
    "trainer_hooks.hosts.miles_trainer": "trainer_hooks.frameworks.miles.worker_manager.cells",
    "trainer_hooks.hosts.miles_version": "trainer_hooks.frameworks.miles.version",
    "trainer_hooks.hosts.miles_weights": "trainer_hooks.frameworks.miles.worker_manager.weights",
    "trainer_hooks.hosts.miles_workers": "trainer_hooks.frameworks.miles.worker_manager.workers",
    "trainer_hooks.hosts.partial_response": "trainer_hooks.frameworks.servers.partial_response",
    "trainer_hooks.hosts.port_claims": "trainer_hooks.frameworks.servers.port_claims",
    "trainer_hooks.hosts.rank": "trainer_hooks.frameworks.train_actor",
    "trainer_hooks.hosts.resize": "trainer_hooks.frameworks.checkpoints.resize",
    "trainer_hooks.hosts.restart": "trainer_hooks.frameworks.checkpoints.restart",
    "trainer_hooks.hosts.resume": "trainer_hooks.frameworks.checkpoints.resume",
    "trainer_hooks.hosts.run": "trainer_hooks.frameworks.run",
    "trainer_hooks.hosts.schedule": "trainer_hooks.frameworks.schedule",
    "trainer_hooks.hosts.server": "trainer_hooks.frameworks.servers.process",
    "trainer_hooks.hosts.slime_actor": "trainer_hooks.frameworks.slime.actor",
    "trainer_hooks.hosts.slime_cells": "trainer_hooks.frameworks.slime.cells",
    "trainer_hooks.hosts.slime_engine": "trainer_hooks.frameworks.slime.server",
    "trainer_hooks.hosts.slime_engine_pool": "trainer_hooks.frameworks.servers.pool",
    "trainer_hooks.hosts.slime_engine_restarts": "trainer_hooks.compat.frozen.slime_engine_restarts",
    "trainer_hooks.hosts.slime_engine_retry": "trainer_hooks.frameworks.slime.update_retry",
    "trainer_hooks.hosts.slime_engine_start": "trainer_hooks.compat.frozen.slime_engine_start",
    "trainer_hooks.hosts.slime_engine_watch": "trainer_hooks.compat.frozen.slime_engine_watch",
    "trainer_hooks.hosts.slime_manager": "trainer_hooks.frameworks.slime.manager",
    "trainer_hooks.hosts.slime_request_migration": "trainer_hooks.frameworks.slime.request_migration",
    "trainer_hooks.hosts.slime_weights": "trainer_hooks.frameworks.slime.weights",
    "trainer_hooks.hosts.stored_batch": "trainer_hooks.frameworks.stored_batch",
    "trainer_hooks.hosts.tracking": "trainer_hooks.frameworks.tracking",
    "trainer_hooks.training.advantages": "trainer_hooks.trainer.step.advantages",
    "trainer_hooks.training.forward": "trainer_hooks.trainer.step.forward",
    "trainer_hooks.training.group": "trainer_hooks.trainer.step.driver",
    "trainer_hooks.training.logprobs": "trainer_hooks.trainer.step.logprobs",
    "trainer_hooks.training.losses": "trainer_hooks.trainer.step.losses",
    "trainer_hooks.training.microbatches": "trainer_hooks.trainer.step.microbatches",
    "trainer_hooks.training.objectives": "trainer_hooks.trainer.step.objectives",
    "trainer_hooks.training.rank": "trainer_hooks.trainer.step.training_rank",
    "trainer_hooks.training.routing_replay": "trainer_hooks.trainer.step.routing_replay",
    "trainer_hooks.training.worker": "trainer_hooks.trainer.step.worker",
    "trainer_hooks.hosts.chaos": "trainer_hooks.chaos.slime",
    "trainer_hooks.trials": "trainer_hooks.chaos.trials",
}

#: Current path of the module that had the name -> old name -> "module" or, if it was renamed, "module:new_name".
NAMES = {
    "trainer_hooks.compat.frozen.arguments": {"adapt": _OLD_ADAPTERS},
    "trainer_hooks.compat.frozen.sample": {"adapt": _OLD_ADAPTERS},
    "trainer_hooks.frameworks.cell_group": {"HostCells": "trainer_hooks.frameworks.cell_group:FrameworkCells"},
    "trainer_hooks.frameworks.train_actor": {"HostRank": "trainer_hooks.frameworks.train_actor:FrameworkRank"},
    "trainer_hooks.frameworks.args": {"add_host_arguments": "trainer_hooks.frameworks.args:add_launcher_arguments"},
    "trainer_hooks.frameworks.launch": {"Host": "trainer_hooks.frameworks.launch:Framework"},
    "trainer_hooks.frameworks.miles.rollout_manager.pypi": {
        "MilesCells": "trainer_hooks.frameworks.miles.rollout_manager.pypi:PypiCells",
        "MilesRank": "trainer_hooks.frameworks.miles.rollout_manager.pypi:PypiRank",
    },
    "trainer_hooks.frameworks.miles.rollout_manager.v0_1": {
        "MilesCells": "trainer_hooks.frameworks.miles.rollout_manager.v0_1:ReleaseCells"
    },
    "trainer_hooks.frameworks.miles.worker_manager.cells": {
        "MilesCells": "trainer_hooks.frameworks.miles.worker_manager.cells:WorkerCells"
    },
    "trainer_hooks.slime": {
        "HOST": "trainer_hooks.slime:FRAMEWORK",
        "keeps_engines": "trainer_hooks.frameworks.slime.version:is_v0_4",
    },
    "trainer_hooks.frameworks.miles.options": {"is_typed": "trainer_hooks.frameworks.miles.version:is_v0_2"},
    "trainer_hooks.frameworks.slime.server": {
        "MegatronEngine": "trainer_hooks.frameworks.slime.server:SlimeServerActor"
    },
    "trainer_hooks.frameworks.miles.rollout_manager.servers": {
        "MegatronEngine": "trainer_hooks.frameworks.miles.rollout_manager.servers:MilesServerActor"
    },
    "trainer_hooks.frameworks.miles.worker_manager.spares": {
        "WorkerManager": "trainer_hooks.frameworks.miles.worker_manager.spares:SparesWorkerManager"
    },
    "trainer_hooks.frameworks.servers.pool": {
        "Engine": "trainer_hooks.frameworks.servers.control:RolloutServer",
        "EnginePool": "trainer_hooks.frameworks.servers.pool:ServerPool",
    },
    "trainer_hooks.compat.frozen.slime_engine_watch": dict.fromkeys(
        ("failures", "probe_generation"), "trainer_hooks.frameworks.servers.actors"
    ),
    "trainer_hooks.miles": {"HOST": "trainer_hooks.miles:FRAMEWORK"},
    "trainer_hooks.chaos.slime": {"host_trials": "trainer_hooks.chaos.slime:framework_trials"},
    "trainer_hooks.chaos.testbed.no_gpu": {
        "HOST": "trainer_hooks.chaos.testbed.no_gpu:FRAMEWORK",
        "host_module": "trainer_hooks.chaos.testbed.no_gpu:framework_module",
    },
    "trainer_hooks.audit": {
        "MembershipRules": "trainer_hooks.audit.membership",
        "Problems": "trainer_hooks.audit.rules",
        "Rules": "trainer_hooks.audit.rules",
        "StepRules": "trainer_hooks.audit.steps",
        "WeightRules": "trainer_hooks.audit.weights",
    },
    "trainer_hooks.frameworks.miles.worker_manager.actor": dict.fromkeys(
        ("MilesRank", "install"), "trainer_hooks.frameworks.miles.actor"
    ),
    "trainer_hooks.trainer.checkpoint": dict.fromkeys(
        ("check_checkpoints", "first_day", "goes_on", "loaded_state"), "trainer_hooks.trainer.checkpoint_files"
    ),
    "trainer_hooks.trainer.tiny_checkpoint": dict.fromkeys(
        ("PPO_RECIPE", "RECIPE", "make_task"), "trainer_hooks.trainer.task"
    ),
    "trainer_hooks.cells.ranks.state": {
        "CheckpointDamaged": "trainer_hooks.cells.ranks.snapshot",
        "Snapshot": "trainer_hooks.cells.ranks.snapshot",
        "read_state": "trainer_hooks.cells.ranks.snapshot",
        "receive_state": "trainer_hooks.cells.ranks.state_transfer",
        "send_state": "trainer_hooks.cells.ranks.state_transfer",
    },
    "trainer_hooks.cells.refit": {
        "RolloutFleet": "trainer_hooks.cells.supervision.rollout_fleet",
    },
    "trainer_hooks.chaos": {
        "BuiltIn": "trainer_hooks.chaos.cli",
        "KILLS": "trainer_hooks.chaos.cli",
        "REWARD_BAND": "trainer_hooks.chaos.cli",
        "chosen": "trainer_hooks.chaos.cli",
        "curve_distance": "trainer_hooks.chaos.cli",
        "heals": "trainer_hooks.chaos.cli",
        "long_run": "trainer_hooks.chaos.cli",
        "main": "trainer_hooks.chaos.cli",
        "random_kills": "trainer_hooks.chaos.cli",
        "show": "trainer_hooks.chaos.cli",
    },
    "trainer_hooks.frameworks.schedule": {
        "cut": "trainer_hooks.frameworks.schedule:schedule_unstored",
    },
    "trainer_hooks.frameworks.slime.cells": {
        "EngineLost": "trainer_hooks.frameworks.slime.weights",
        "SlimeRank": "trainer_hooks.frameworks.slime.actor",
        "install": "trainer_hooks.frameworks.slime.actor",
    },
    "trainer_hooks.trainer.report": {
        "Profile": "trainer_hooks.trainer.profiling",
        "chrome_trace": "trainer_hooks.trainer.profiling",
    },
    "trainer_hooks.trainer.step.forward": {
        "COLUMNS": "trainer_hooks.trainer.step.microbatches",
        "MicroBatch": "trainer_hooks.trainer.step.microbatches",
        "OBJECTIVES": "trainer_hooks.trainer.step.objectives",
        "Replay": "trainer_hooks.trainer.step.routing_replay",
        "Result": "trainer_hooks.trainer.step.objectives",
        "Shard": "trainer_hooks.trainer.step.routing_replay",
        "micro_batches": "trainer_hooks.trainer.step.microbatches",
        "policy_objective": "trainer_hooks.trainer.step.objectives",
        "response_logprobs": "trainer_hooks.trainer.step.objectives",
        "rotate_packs_at_once": "megatron_rollout.model.layers.rope",
        "supervised_objective": "trainer_hooks.trainer.step.objectives",
        "value_objective": "trainer_hooks.trainer.step.objectives",
    },
    "trainer_hooks.trainer.step.losses": {"token_logprobs_and_entropy": "trainer_hooks.trainer.step.logprobs"},
    "trainer_hooks.view": {
        "ControlServer": "trainer_hooks.control",
        "prometheus": "trainer_hooks.control",
        "shown": "trainer_hooks.control",
    },
}

#: Removed packages, whose modules are listed above.
SPLIT_MODULES: dict[str, list[str]] = {"trainer_hooks.hosts": [], "trainer_hooks.training": []}

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
