"""Where the interfaces of b584427 are now. `megatron_rollout.compat.aliases.install` explains the tables."""

_CELL_STATES = """Alive BeatMissed BeatOk CellEvent CellState Dead DeathCause Died GivenUp Healed Healing IllegalTransition
    Launch Pending Reaped RestartLedger RestartPolicy Resume Started Starting Stepped Stopped Suspect Suspend TrainerCell
    transition"""
_GROUP_ERRORS = ("Aborted", "DeadlinePassed", "Disagreement", "GroupUnusable", "PeerLost", "StaleConfiguration")

#: A released name. Adapters are now decorators at the definitions that they adapt.
ADAPTERS: dict[str, str] = {}

NAMES = {
    "trainer_hooks.arguments": {"add_rollout_backend_arguments": "trainer_hooks.compat.frozen.arguments"},
    "trainer_hooks.cells.ranks.collectives": dict.fromkeys(
        _GROUP_ERRORS, "trainer_hooks.cells.ranks.collectives:GroupError"
    ),
    "trainer_hooks.cells.ranks.state": {
        **dict.fromkeys(_CELL_STATES.split(), "trainer_hooks.compat.frozen.cell_states"),
        "DeathKind": "trainer_hooks.cells.supervision.health",
    },
    "trainer_hooks.slime": {"MegatronEngine": "trainer_hooks.compat.frozen.host_engine.frameworks:SlimeEngine"},
    "trainer_hooks.miles": {
        "MegatronEngine": "trainer_hooks.compat.frozen.host_engine.frameworks:MilesEngine",
        "MegatronRollout": "trainer_hooks.compat.frozen.miles",
        "STANDARD_ROLLOUT": "trainer_hooks.compat.frozen.miles",
    },
}

SPLIT_MODULES = {
    "trainer_hooks.cells.audit": ["trainer_hooks.audit"],
    "trainer_hooks.cells.event_log": ["trainer_hooks.log"],
    "trainer_hooks.cells.events": ["trainer_hooks.log"],
    "trainer_hooks.host_args": [
        "trainer_hooks.compat.frozen.host_engine.options",
        "trainer_hooks.frameworks.args",
        "trainer_hooks.frameworks.auth",
    ],
    "trainer_hooks.host_client": ["trainer_hooks.compat.frozen.host_engine.clients"],
    "trainer_hooks.host_engine": ["trainer_hooks.compat.frozen.host_engine.engine"],
    "trainer_hooks.host_launch": ["trainer_hooks.frameworks.launch"],
    "trainer_hooks.host_router": ["trainer_hooks.compat.frozen.host_engine.clients"],
    "trainer_hooks.host_versions": ["trainer_hooks.compat.frozen.host_engine.versions"],
    "trainer_hooks.trainer.convert": ["trainer_hooks.trainer.rollout"],
    "trainer_hooks.trainer.layouts": ["trainer_hooks.trainer.options"],
    "trainer_hooks.trainer.option_rules": ["trainer_hooks.trainer.options"],
    "trainer_hooks.trainer.sample": ["trainer_hooks.trainer.data"],
    "trainer_hooks.trainer.specs": ["trainer_hooks.trainer.setup"],
    "trainer_hooks.trainer.timeline": ["trainer_hooks.trainer.profiling"],
    "trainer_hooks.training.optimizer_state": ["trainer_hooks.cells.ranks.state"],
    "trainer_hooks.training.random_state": ["trainer_hooks.cells.ranks.state"],
    "trainer_hooks.training.spec": ["trainer_hooks.trainer.step.driver"],
}
