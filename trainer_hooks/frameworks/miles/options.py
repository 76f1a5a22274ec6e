"""Pass the plugin's options through Miles' parser, and reject the Miles options that it does not support."""

from __future__ import annotations

import argparse
import contextlib
import copy
import functools
import importlib
import inspect
import logging
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.patches import Original, patch, require, wrapper_of
from megatron_rollout.serve.args import option_problems
from trainer_hooks.frameworks.auth import uses_miles_router
from trainer_hooks.frameworks.miles import lora_options
from trainer_hooks.frameworks.options.args import (
    common_problems,
    group_problems,
    model_of,
    raise_if,
    setting_problems,
    smallest_cell,
    wants_megatron,
)
from trainer_hooks.frameworks.options.rules import CELLS, ROLLOUTS, rule_problems
from trainer_hooks.frameworks.releases.miles_version import has_rollout_manager
from trainer_hooks.frameworks.servers.process import replace_sglang, server_command
from trainer_hooks.frameworks.settings import Settings, option

logger = logging.getLogger(__name__)

type _ServedModels = Callable[[argparse.Namespace], Sequence[Any]]


def read(parse: Callable[[], object]) -> tuple[argparse.Namespace, object]:
    """Call Miles' `parse`. Return a flat namespace of all options, and the value for Miles' script."""
    return read_with(parse, _translate_ft_components, lambda args: args)


def read_with[T](
    parse: Callable[[], T],
    prepare: Callable[[argparse.Namespace], None],
    keep: Callable[[argparse.Namespace], argparse.Namespace],
) -> tuple[argparse.Namespace, T]:
    """Call Miles' `parse` with hooks around its validation, and return (flat options, what `parse` returned).

    `prepare` is called before the validation. After it, `keep` returns the flat namespace that the launcher reads.
    """
    module = importlib.import_module("miles.utils.arguments")
    given = argparse.Namespace()
    flat = argparse.Namespace()

    def before_checks(first_check: Original, args: argparse.Namespace) -> None:
        """Translate options before Miles validates them."""
        nonlocal given
        given = copy.copy(args)
        if wants_megatron(args) and args.deterministic:  # Miles sends seeds only with SGLang's flag.
            args.sglang_enable_deterministic_inference = True
        # Translate Miles' --true-on-policy-mode, which would round the logprobs to bfloat16, into our option. It is
        # kept where our rule gives a better error than Miles would.
        miles_mode = option(args, "true_on_policy_mode")
        if wants_megatron(args) and miles_mode and not option(args, "recompute_logprobs_via_prefill"):
            args.true_on_policy = True
            args.true_on_policy_mode = False
        prepare(args)
        first_check(args)

    def after_checks(last_check: Original, args: argparse.Namespace) -> None:
        """Read the SGLang options that Miles has derived."""
        nonlocal flat
        last_check(args)
        flat = keep(args)
        if flat.num_trainer_cells is not None and option(flat, "lora_rank"):
            lora_options.separate_base_model(flat, given.load)
        Settings(flat).derived_sglang_options = {
            name.removeprefix("sglang_"): value
            for name, value in vars(args).items()
            if name.startswith("sglang_") and "router" not in name and value != getattr(given, name, None)
        }

    with contextlib.ExitStack() as patches:
        wrapper_of(module, "miles_validate_args", until=patches)(before_checks)
        wrapper_of(module, "sglang_validate_args", until=patches)(after_checks)
        parsed = parse()
    return flat, parsed


def _translate_ft_components(args: argparse.Namespace) -> None:
    """Translate `--ft-components train` into trainer cells, by default one per model replica."""
    if args.use_fault_tolerance and "train" in (option(args, "ft_components") or ()):
        args.ft_components = [name for name in args.ft_components if name != "train"]
        if args.num_trainer_cells is None:
            args.num_trainer_cells = args.actor_num_nodes * args.actor_num_gpus_per_node // smallest_cell(args)


def problems(args: argparse.Namespace) -> list[str]:
    """Return one message for each option that Megatron rollouts do not support."""
    return problems_with(args, _served_models) + lora_options.rollout_problems(args)


def problems_with(args: argparse.Namespace, served_models: _ServedModels) -> list[str]:
    messages = common_problems(args) + rule_problems(args, ROLLOUTS, "miles")
    masks = hasattr(args, "rollout_sampling_logprobs_mode") and (args.rollout_top_p < 1 or args.rollout_top_k > 0)
    if (masks or option(args, "rollout_top_logprobs_num")) and not uses_miles_router(args):
        logger.warning(
            "sglang-router 0.3.2 drops requests for sampling masks and flat top logprobs; add --use-miles-router"
        )
    shares_outer = option(args, "experts_shared_outer_loras") and not option(args, "lora_train_only")
    if shares_outer and (model := model_of(args)) and model.family == FAMILIES["qwen3_5_moe"]:
        hint = "Miles' bridge sends this model's experts one after the other under the same name; leave it out"
        messages.append(f"--experts-shared-outer-loras: {hint}")
    if (option(args, "sglang_pp_size") or 1) > 1 and not _counts_stages():
        messages.append("--sglang-pp-size: this Miles gives an engine GPUs for one stage; leave it out")
    derived = setting_problems(Settings(args).derived_sglang_options or {}, warn=False)
    messages += [f"another option lets Miles set --sglang-{line}" for line in derived]
    if option(args, "sglang_config") or option(args, "eval_num_gpus"):
        messages += _group_problems(args, served_models)
    return list(dict.fromkeys(messages))


def check_trainer_cells(args: argparse.Namespace) -> None:
    """Raise ConfigError listing the options that Miles' trainer does not support in cells."""
    raise_if(rule_problems(args, CELLS, "miles") + lora_options.cell_problems(args), CELLS)


def _group_problems(args: argparse.Namespace, served_models: _ServedModels) -> Iterator[str]:
    """Check the engine groups of --sglang-config and --eval-num-gpus."""
    for model in served_models(args):
        for group in model.server_groups:
            yield from (f"engines of {model.name}: {line}" for line in group_problems(args, group))
            if group.overrides.get("pp_size", 1) > 1 and not _counts_stages():
                yield f"engines of {model.name}: pp_size: this Miles gives an engine GPUs for one stage; leave it out"


def _served_models(args: argparse.Namespace) -> list[Any]:
    from miles.backends.sglang_utils import sglang_config

    if not has_rollout_manager():
        return sglang_config.resolve_sglang_config(args).models
    owner = "miles.ray.rollout.rollout_server"
    models = require(owner, "_resolve_sglang_config", reason="Check the engine groups before they start.")(args).models
    for model in models:
        model.resolve(args)
    return models


def _counts_stages() -> bool:
    """Return whether Miles gives an engine the GPUs of all its pipeline stages."""
    if has_rollout_manager():
        return True
    from miles.backends.sglang_utils.sglang_engine import compute_engine_launch_cmd

    return "pp_size" in inspect.signature(compute_engine_launch_cmd).parameters


def use_launch_command(args: argparse.Namespace) -> None:
    """Make Miles' worker manager start Megatron servers. Call this in the driver."""
    from miles.ray.specs import inference

    launch_command = functools.partial(engine_command, inference.compute_engine_launch_cmd, server_command(args))
    patch(inference, "compute_engine_launch_cmd", launch_command, reason="Start the Megatron server instead of SGLang.")


def engine_command(launch_command: Callable[..., str], command: Sequence[str], *given: object, **named: object) -> str:
    """Call `replace_sglang`, and raise ValueError for unsupported flags that Miles has added.

    The server would exit on such a flag, and Miles would keep waiting for it.
    """
    words = shlex.split(replace_sglang(launch_command, command, *given, **named))
    if "--lora-paths" in words:  # The trainer loads that adapter, and sends it before the first rollout.
        at = words.index("--lora-paths")
        del words[at : at + 2]
    names = [word[2:].partition("=")[0] for word in words if word.startswith("--")]
    if unsupported := option_problems(dict.fromkeys(names), warn=False):
        raise ValueError(f"--rollout-backend megatron: Miles starts its engines with --{'; --'.join(unsupported)}")
    return shlex.join(words)
