"""Where the interfaces of b584427 are now. `megatron_rollout.compat.aliases.install` explains the tables."""

from megatron_rollout.compat.tables import moved_names, split_modules

_PACKAGE = "trainer_hooks"

#: Current path of the module that had the names -> the module that has them now.
NAMES = moved_names(
    _PACKAGE,
    """
    arguments -> compat.frozen.arguments: add_rollout_backend_arguments
    cells.ranks.collectives -> cells.ranks.collectives: Aborted=GroupError DeadlinePassed=GroupError
    cells.ranks.collectives -> cells.ranks.collectives: Disagreement=GroupError GroupUnusable=GroupError
    cells.ranks.collectives -> cells.ranks.collectives: PeerLost=GroupError StaleConfiguration=GroupError
    cells.ranks.state -> compat.frozen.cell_states: Alive BeatMissed BeatOk CellEvent CellState Dead DeathCause Died
    cells.ranks.state -> compat.frozen.cell_states: GivenUp Healed Healing IllegalTransition Launch Pending Reaped
    cells.ranks.state -> compat.frozen.cell_states: RestartLedger RestartPolicy Resume Started Starting Stepped Stopped
    cells.ranks.state -> compat.frozen.cell_states: Suspect Suspend TrainerCell transition
    cells.ranks.state -> cells.supervision.health: DeathKind
    miles -> compat.frozen.host_engine.frameworks: MegatronEngine=MilesEngine
    miles -> compat.frozen.miles: MegatronRollout STANDARD_ROLLOUT
    slime -> compat.frozen.host_engine.frameworks: MegatronEngine=SlimeEngine
    """,
)

#: Removed module -> the modules in which its names are looked up. A removed package has none.
SPLIT_MODULES = split_modules(
    _PACKAGE,
    """
    cells.audit -> audit
    cells.event_log -> log
    cells.events -> log
    host_args -> compat.frozen.host_engine.options frameworks.options.args frameworks.auth
    host_client -> compat.frozen.host_engine.clients
    host_engine -> compat.frozen.host_engine.engine
    host_launch -> frameworks.launcher.launch
    host_router -> compat.frozen.host_engine.clients
    host_versions -> compat.frozen.host_engine.versions
    trainer.convert -> trainer.rollout
    trainer.layouts -> trainer.options
    trainer.option_rules -> trainer.options
    trainer.sample -> trainer.data
    trainer.specs -> trainer.setup
    trainer.timeline -> trainer.profiling
    training.optimizer_state -> cells.ranks.state
    training.random_state -> cells.ranks.state
    training.spec -> trainer.step.driver
    """,
)

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}
