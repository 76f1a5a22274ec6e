"""Pass the plugin's options through Miles' parser, and reject the Miles options that it does not support."""

from __future__ import annotations

import argparse
import contextlib
import copy
import importlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.serve.args import option_problems
from trainer_hooks.frameworks.options.args import (
    common_problems,
    group_problems,
    model_of,
    setting_problems,
    wants_megatron,
)
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.servers.command import replace_sglang

type _ServedModels = Callable[[argparse.Namespace], Sequence[Any]]


def read_with[T](
    parse: Callable[[], T],
    prepare: Callable[[argparse.Namespace], None],
    keep: Callable[[argparse.Namespace, argparse.Namespace], argparse.Namespace],
) -> tuple[argparse.Namespace, T]:
    """Call Miles' `parse` with hooks around its validation, and return (flat options, what `parse` returned).

    `prepare` is called before the validation. After it, `keep` gets the options and a copy from before it, and returns
    the flat namespace that the launcher reads.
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
        prepare(args)
        first_check(args)

    def after_checks(last_check: Original, args: argparse.Namespace) -> None:
        """Read the SGLang options that Miles has derived."""
        nonlocal flat
        last_check(args)
        flat = keep(args, given)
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


def problems_with(args: argparse.Namespace, served_models: _ServedModels) -> list[str]:
    messages = common_problems(args)
    options = view(args)
    shares_outer = options["experts_shared_outer_loras"] and not options["lora_train_only"]
    if shares_outer and (model := model_of(args)) and model.family == FAMILIES["qwen3_5_moe"]:
        hint = "Miles' bridge sends this model's experts one after the other under the same name; leave it out"
        messages.append(f"--experts-shared-outer-loras: {hint}")
    derived = setting_problems(Settings(args).derived_sglang_options or {}, warn=False)
    messages += [f"another option lets Miles set --sglang-{line}" for line in derived]
    if options.sglang_config or options.eval_num_gpus:
        messages += _group_problems(args, served_models)
    return list(dict.fromkeys(messages))


def _group_problems(args: argparse.Namespace, served_models: _ServedModels) -> Iterator[str]:
    """Check the engine groups of --sglang-config and --eval-num-gpus."""
    for model in served_models(args):
        for group in model.server_groups:
            yield from (f"engines of {model.name}: {line}" for line in group_problems(args, group))


def engine_command(launch_command: Callable[..., str], command: Sequence[str], *given: object, **named: object) -> str:
    """Call `replace_sglang`, and raise ValueError for unsupported flags that Miles has added.

    The server would exit on such a flag, and Miles would keep waiting for it.
    """
    words = shlex.split(replace_sglang(launch_command, command, *given, **named))
    names = [word[2:].partition("=")[0] for word in words if word.startswith("--")]
    if unsupported := option_problems(dict.fromkeys(names), warn=False):
        raise ValueError(f"--rollout-backend megatron: Miles starts its engines with --{'; --'.join(unsupported)}")
    return shlex.join(words)
