"""Check whether samples with zero advantage have no effect on a run, so that it can skip them.

Estimators, losses and hooks are accepted only if they are known to be safe, so those that a later release of the
framework adds are rejected.
"""

from __future__ import annotations

import re
from argparse import Namespace
from collections.abc import Iterator

from trainer_hooks.frameworks.options.rules import CELLS, SKIP, rule_problems
from trainer_hooks.frameworks.settings import Settings, option

_HOOK = re.compile(r"custom_\w+_path|rollout_data_postprocess_path")
#: Hooks that do not run in the trainer's step. Any rewards that they compute are already in the advantages that we
#: test.
_SAFE_HOOKS = frozenset(
    f"custom_{name}_path"
    for name in (
        *("agent_function", "async_data_buffer", "config", "convert_samples_to_train_data", "generate_function"),
        *("eval_rollout_log_function", "inference_engine_provider", "megatron_post_save_hook", "reward_post_process"),
        *("rm", "rollout_log_function", "update_weight_post_write"),
    )
)
#: The frameworks' own importance weights only multiply the policy loss of a token.
_SAFE_FUNCTION = re.compile(r"(slime|miles)\.backends\.[\w.]+\.(vanilla_tis|icepop)_function")
_LOSS_COEFFICIENT = re.compile(r"\w+_loss_coeff?")


def skip_problems(args: Namespace) -> list[str]:
    """Return one error message for each option under which samples with zero advantage would still affect training."""
    if option(args, "num_trainer_cells") is None:
        return [f"it needs {CELLS}; 1 is enough"]
    named = rule_problems(args, SKIP) + rule_problems(args, SKIP, "slime")
    return [*named, *_hook_problems(args), *_coefficient_problems(args)]


def model_skip_problems(args: Namespace, config: object) -> list[str]:
    """Return `skip_problems` for the options combined with the model's Megatron `config`, which can override them."""
    of_options = skip_problems(args)
    remedy = f"the model's bridge or provider sets this, whatever the options say, so leave out {SKIP}"
    problems = skip_problems(Namespace(**vars(args) | vars(config)))
    return [problem if problem in of_options else f"{problem.rpartition('; ')[0]}; {remedy}" for problem in problems]


def trainer_functions(args: Namespace) -> dict[str, str]:
    """Return the script's own functions that run in the trainer's step, by their option."""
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
        if path and not _SAFE_FUNCTION.fullmatch(str(path)):
            functions[_flag(name)] = path
    return functions


def _hook_problems(args: Namespace) -> Iterator[str]:
    for flag, path in trainer_functions(args).items():
        yield f"{flag} {path}: it may use those samples; leave out one of the two options"


def _coefficient_problems(args: Namespace) -> Iterator[str]:
    is_off = {
        "kl_loss_coef": not option(args, "use_kl_loss"),
        "moe_aux_loss_coeff": option(args, "moe_router_load_balancing_type") == "none",
    }
    for name, value in vars(args).items():
        if _LOSS_COEFFICIENT.fullmatch(name) and value and not is_off.get(name):
            yield f"{_flag(name)} {value}: that loss gives those samples a gradient; set it to 0"


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
