"""Where the interfaces of b584427 are now. `megatron_rollout.compat.aliases.install` explains the tables."""

ADAPTERS = {
    "trainer_hooks.arguments": "trainer_hooks.compat.arguments",
    "trainer_hooks.trainer.data": "trainer_hooks.compat.sample",
}

NAMES = {
    "trainer_hooks.arguments": {"add_rollout_backend_arguments": "trainer_hooks.compat.arguments"},
    "trainer_hooks.cells.state": {"RestartPolicy": "trainer_hooks.cells.fleet"},
    "trainer_hooks.miles": {
        "MegatronRollout": "trainer_hooks.compat.miles",
        "STANDARD_ROLLOUT": "trainer_hooks.compat.miles",
    },
}

SPLIT_MODULES = {
    "trainer_hooks.cells.audit": ["trainer_hooks.audit"],
    "trainer_hooks.cells.event_log": ["trainer_hooks.log"],
    "trainer_hooks.cells.events": ["trainer_hooks.log"],
    "trainer_hooks.host_args": ["trainer_hooks.hosts.args"],
    "trainer_hooks.host_launch": ["trainer_hooks.hosts.launch"],
    "trainer_hooks.trainer.convert": ["trainer_hooks.trainer.rollout"],
    "trainer_hooks.trainer.option_rules": ["trainer_hooks.trainer.options"],
    "trainer_hooks.trainer.sample": ["trainer_hooks.trainer.data"],
    "trainer_hooks.trainer.specs": ["trainer_hooks.trainer.setup"],
    "trainer_hooks.training.spec": ["trainer_hooks.training.group"],
}
