"""Check whether samples with zero advantage have no effect on a run, so that it can skip them.

Estimators, losses and hooks are accepted only if they are known to be safe, so those that a later release of the
framework adds are rejected.
"""

from __future__ import annotations

import re
from argparse import Namespace
from typing import Any, NamedTuple

from trainer_hooks.frameworks.options.rules import CELLS, SKIP, broken_rules
from trainer_hooks.frameworks.releases import training_step
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import Settings

_HOOK = re.compile(r"custom_\w+_path|rollout_data_postprocess_path")
#: Hooks that do not run in the trainer's step. Any rewards that they compute are already in the advantages that we
#: test.
_SAFE_HOOKS = frozenset(
    f"custom_{name}_path"
    for name in (
        *("agent_function", "async_data_buffer", "config", "convert_samples_to_train_data", "generate_function"),
        *("eval_rollout_log_function", "inference_engine_provider", "megatron_post_save_hook", "reward_post_process"),
        *("rm", "rollout_log_function", "update_weight_post_write", "checkpointer", "weight_transfer_protocol"),
    )
)
_LOSS_COEFFICIENT = re.compile(r"\w+_loss_coeff?")


class Obstacle(NamedTuple):
    """An option under which samples with zero advantage would still affect training.

    `reason` ends with the remedy. `value` is the option's value, if the error message should show it.
    """

    option: str
    reason: str
    value: object = ""

    def __str__(self) -> str:
        return f"{self.option} {self.value}".rstrip() + f": {self.reason}"


def skip_problems(args: Namespace) -> list[str]:
    """Return the error messages with which --skip-zero-advantages rejects these options."""
    if view(args).num_trainer_cells is None:
        return [f"it needs {CELLS}; 1 is enough"]
    return list(map(str, skip_obstacles(args)))


def skip_obstacles(args: Namespace) -> list[Obstacle]:
    """Return the options that need the samples with zero advantage."""
    obstacles = []
    for rule in broken_rules(args, SKIP):
        value = view(args)[rule.name] if rule.allowed else ""
        obstacles.append(Obstacle(rule.flag, rule.remedy, getattr(value, "value", value)))  # It may be an enum.
    for flag, path in trainer_functions(args).items():
        obstacles.append(Obstacle(flag, "it may use those samples; leave out one of the two options", path))
    is_off = {
        "kl_loss_coef": not view(args).use_kl_loss,
        "moe_aux_loss_coeff": view(args).moe_router_load_balancing_type == "none",
    }
    for name, value in vars(args).items():
        if _LOSS_COEFFICIENT.fullmatch(name) and value and not is_off.get(name):
            obstacles.append(Obstacle(as_flag(name), "that loss gives those samples a gradient; set it to 0", value))
    return obstacles


def model_skip_obstacles(args: Namespace, config: Any) -> list[Obstacle]:
    """Return `skip_obstacles` for the options combined with the model's Megatron `config`, which can override them."""
    of_options = skip_obstacles(args)
    reason = (
        f"the model's bridge or provider sets this whatever the options say, and needs those samples; leave out {SKIP}"
    )
    obstacles = [
        obstacle if obstacle in of_options else obstacle._replace(reason=reason)
        for obstacle in skip_obstacles(Namespace(**vars(args) | vars(config)))
    ]
    if view(args).calculate_per_token_loss and not config.calculate_per_token_loss:
        obstacles.append(
            Obstacle("--calculate-per-token-loss", "this model averages each micro-batch by itself; leave it out")
        )
    return obstacles


def trainer_functions(args: Namespace) -> dict[str, str]:
    """Return the script's functions in the trainer's step by their option, without those that are known to be harmless."""
    settings = Settings(args)
    functions = {}
    # Where the launcher has replaced the script's function with one of ours, check the script's function.
    replaced = {
        "custom_megatron_init_path": settings.given_megatron_init_path,
        "custom_tis_function_path": settings.given_tis_function_path,
    }
    for name, path in vars(args).items():
        if not _HOOK.fullmatch(name) or name in _SAFE_HOOKS:
            continue
        if name in replaced and str(path).startswith("trainer_hooks.frameworks."):
            path = replaced[name]
        is_known_model = name == "custom_model_provider_path" and path and training_step.is_known_function(str(path))
        if path and not (is_known_model or is_built_in_tis(path)):
            functions[as_flag(name)] = path
    return functions


def is_built_in_tis(path: object) -> bool:
    """Return whether `path` names one of the framework's own importance weights, which only multiply a token's loss."""
    return str(path) in (f"{adapter().tis_module}.{name}_function" for name in ("vanilla_tis", "icepop"))
