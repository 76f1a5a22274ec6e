"""Where the released modules and names of `trainer_hooks` are now. See `megatron_rollout.compat.aliases`."""

#: Old module path -> current module path.
MODULES = {
    "trainer_hooks.hosts.chaos": "trainer_hooks.chaos.slime",
    "trainer_hooks.trials": "trainer_hooks.chaos.trials",
}

#: Current path of the module that had the name -> old name -> "module" or, if it was renamed, "module:new_name".
NAMES = {
    "trainer_hooks.audit": {
        "MembershipRules": "trainer_hooks.audit.membership",
        "Problems": "trainer_hooks.audit.rules",
        "Rules": "trainer_hooks.audit.rules",
        "StepRules": "trainer_hooks.audit.steps",
        "WeightRules": "trainer_hooks.audit.weights",
    },
    "trainer_hooks.hosts.miles_actor": dict.fromkeys(("MilesRank", "install"), "trainer_hooks.hosts.miles_rank"),
    "trainer_hooks.trainer.checkpoint": dict.fromkeys(
        ("check_checkpoints", "first_day", "goes_on", "loaded_state"), "trainer_hooks.trainer.checkpoint_files"
    ),
    "trainer_hooks.trainer.tiny_checkpoint": dict.fromkeys(
        ("PPO_RECIPE", "RECIPE", "make_task"), "trainer_hooks.trainer.task"
    ),
    "trainer_hooks.cells.state": {
        "CheckpointDamaged": "trainer_hooks.cells.snapshot",
        "Snapshot": "trainer_hooks.cells.snapshot",
        "read_state": "trainer_hooks.cells.snapshot",
        "receive_state": "trainer_hooks.cells.state_transfer",
        "send_state": "trainer_hooks.cells.state_transfer",
    },
    "trainer_hooks.cells.sync": {
        "RolloutFleet": "trainer_hooks.cells.rollout_fleet",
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
    "trainer_hooks.hosts.schedule": {
        "cut": "trainer_hooks.hosts.schedule:schedule_unstored",
    },
    "trainer_hooks.hosts.slime_cells": {
        "EngineLost": "trainer_hooks.hosts.slime_weights",
        "SlimeRank": "trainer_hooks.hosts.slime_actor",
        "install": "trainer_hooks.hosts.slime_actor",
    },
    "trainer_hooks.trainer.report": {
        "Profile": "trainer_hooks.trainer.profiling",
        "chrome_trace": "trainer_hooks.trainer.profiling",
    },
    "trainer_hooks.training.forward": {
        "COLUMNS": "trainer_hooks.training.microbatches",
        "MicroBatch": "trainer_hooks.training.microbatches",
        "OBJECTIVES": "trainer_hooks.training.objectives",
        "Replay": "trainer_hooks.training.routing_replay",
        "Result": "trainer_hooks.training.objectives",
        "Shard": "trainer_hooks.training.routing_replay",
        "micro_batches": "trainer_hooks.training.microbatches",
        "policy_objective": "trainer_hooks.training.objectives",
        "response_logprobs": "trainer_hooks.training.objectives",
        "rotate_packs_at_once": "megatron_rollout.model.layers.rope",
        "supervised_objective": "trainer_hooks.training.objectives",
        "value_objective": "trainer_hooks.training.objectives",
    },
    "trainer_hooks.training.losses": {"token_logprobs_and_entropy": "trainer_hooks.training.logprobs"},
    "trainer_hooks.view": {
        "ControlServer": "trainer_hooks.control",
        "prometheus": "trainer_hooks.control",
        "shown": "trainer_hooks.control",
    },
}

ADAPTERS = {"trainer_hooks.hosts.group": "trainer_hooks.compat.host_cells"}
