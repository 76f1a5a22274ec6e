"""`--max-rollouts-ahead` in the launcher: what it rejects, and which of the framework's functions it replaces."""

from __future__ import annotations

import warnings
from argparse import Namespace
from collections.abc import Iterator

from trainer_hooks.arguments import ahead_problems
from trainer_hooks.frameworks.options.args import raise_if, script_is_asynchronous
from trainer_hooks.frameworks.options.rules import AHEAD, rule_problems
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.slime.rollouts import ahead


def _problems(args: Namespace) -> Iterator[str]:
    yield from ahead_problems(args)
    yield from rule_problems(args, AHEAD)
    if args.max_rollouts_ahead < 0:
        yield "it must be 0 or more"
    options = view(args)
    if options.rollout_function_path not in adapter().rollout_functions:
        yield f"it replaces {options.rollout_function_path}; choose one"
    if script_is_asynchronous():
        yield "it needs a weight update after each rollout; use train.py"


def use_rollouts_ahead(args: Namespace) -> None:
    """Make the framework use the rollout function of `--max-rollouts-ahead`. Raise ConfigError for unsupported options."""
    raise_if(list(_problems(args)), f"--max-rollouts-ahead {args.max_rollouts_ahead}")
    options = view(args)
    if options.custom_generate_function_path or options.multimodal_keys:
        warnings.warn(ahead.CANNOT_CONTINUE, stacklevel=1)
        args.max_rollouts_ahead = 0
        return
    settings = Settings(args)
    args.rollout_function_path = f"{ahead.__name__}.generate_rollout"
    if options.use_tis and not args.use_score_centering:  # That loss needs one of slime's own functions.
        settings.given_tis_function_path = (
            options.custom_tis_function_path or f"{adapter().tis_module}.vanilla_tis_function"
        )
        args.custom_tis_function_path = f"{ahead.__name__}.tis_with_sample_size"
