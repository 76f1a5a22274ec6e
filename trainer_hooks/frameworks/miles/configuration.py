"""Read Miles' final configuration as one flat namespace, and let Miles parse again with the launcher's decisions.

Miles freezes its options after it has derived others from them. A decision therefore never changes the frozen
configuration, but goes into a second parse, ahead of Miles' validation.
"""

from __future__ import annotations

import contextlib
import copy
import io
import logging
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from miles.backends.megatron_utils.megatron_config import resolve_args_checkpoint_load

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.checkpoints import load_options
from trainer_hooks.frameworks.checkpoints.directories import tracks_adapters
from trainer_hooks.frameworks.checkpoints.resume import load_own_checkpoint
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.launcher.evaluation import schedule_one_step
from trainer_hooks.frameworks.miles import hooks
from trainer_hooks.frameworks.miles.debug_log import debug_log_of
from trainer_hooks.frameworks.miles.executor import load_former_positions
from trainer_hooks.frameworks.miles.features import select_features, wants_our_cells
from trainer_hooks.frameworks.miles.lora.options import adapter_checkpoint, base_options, prepare_adapter
from trainer_hooks.frameworks.options.args import add_launcher_arguments, wants_megatron
from trainer_hooks.frameworks.options.lean_steps import OMITS_ZEROS
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.migrations.position_folders import FLAT_POSITIONS

#: The launcher's resize and lean steps change these, but Miles' parser derives them itself.
_DERIVED = ("world_size", "data_parallel_size", "sample_without_loss_has_no_gradient", OMITS_ZEROS)


class Parsed(NamedTuple):
    """Miles' frozen configuration and its parser.

    Attributes:
        options: The flat options before the launcher's decisions.
        given: The command line's options, before we or Miles have derived any others from them.
    """

    config: Any
    options: Mapping[str, Any]
    given: Namespace
    parse: Callable[[], Any]


def read(parse: Callable[[], Any], changes: Mapping[str, object]) -> tuple[Namespace, Parsed]:
    """Call Miles' parser with `changes` to the command line's options. Return all options as the trainer will see them."""
    ours = vars(add_launcher_arguments(ArgumentParser()).parse_args([]))
    adapters: dict[str, object] = {}
    given = Namespace()
    flat = Namespace()

    def before_checks(first_check: Original, args: Namespace) -> None:
        """Translate options before Miles validates them."""
        vars(given).update(vars(args))
        if wants_megatron(args) and args.deterministic:  # Miles sends seeds only with SGLang's flag.
            args.sglang_enable_deterministic_inference = True
        vars(args).update(changes)
        schedule_one_step(args)  # The launcher does that only around the first parse.
        select_features(args, wants_our_cells(given))
        _keep_prompt_order(args)
        if args.num_trainer_cells is not None and args.lora_rank and tracks_adapters(args.load):
            adapters.update(load=args.load, ckpt_step=args.ckpt_step)
            args.load = args.ckpt_step = None  # Miles refuses such a --load. `_changes` names the adapter instead.
        first_check(args)

    def after_checks(last_check: Original, args: Namespace) -> None:
        """Read the SGLang options that Miles has derived."""
        nonlocal flat
        last_check(args)
        flat = copy.copy(args)
        for name in ours:  # Miles refuses an option that none of its classes has.
            delattr(args, name)
        Settings(flat).derived_sglang_options = {
            name.removeprefix("sglang_"): value
            for name, value in vars(args).items()
            if name.startswith("sglang_") and "router" not in name and value != getattr(given, name, None)
        }

    with contextlib.ExitStack() as patches:
        wrapper_of("miles.utils.arguments", "miles_validate_args", until=patches)(before_checks)
        wrapper_of("miles.utils.arguments", "sglang_validate_args", until=patches)(after_checks)
        config = parse()
    args = flat
    vars(args).update(hooks.flattened_config(config))
    vars(args).update(adapters)
    if args.train_backend == "megatron" and not adapters:  # Miles does this only when it starts a trainer.
        resolve_args_checkpoint_load(args, role="actor")
    args.critic_load = args.critic_load or args.load
    Settings(args).has_native_trainer = not wants_our_cells(given)
    if given.update_weight_transfer_mode == "p2p" and args.update_weight_transfer_mode != "p2p":
        Settings(args).replaced_transfer = "--update-weight-transfer-mode p2p and its --sglang-remote-instance-* flags"
    Settings(args).has_threaded_ranks = bool(given.use_fault_tolerance or args.indep_dp)
    return args, Parsed(config, dict(vars(args)), given, parse)


def _keep_prompt_order(args: Namespace) -> None:
    """Let a run that began in Miles v0.1.0 keep that release's default, which was not to shuffle the prompts."""
    directories = [None if view(args).finetune else args.load, args.num_trainer_cells and args.save]
    is_former = any(any(Path(directory).glob(FLAT_POSITIONS)) for directory in filter(None, directories))
    if is_former and "--rollout-shuffle" not in sys.argv:
        args.rollout_shuffle = False


def final_config(args: Namespace, parsed: Parsed) -> Any:
    """Return the configuration for Miles' script, with what the launcher has changed in `args`, and with our hooks."""
    roles = options_by_role(args)
    if args.num_trainer_cells is not None and args.output_dir:
        for role, role_args in roles.items():
            load_own_checkpoint(role_args, role)
    if args.num_trainer_cells is None or args.debug_rollout_only:
        load_former_positions(args)
    if args.num_trainer_cells is not None and args.lora_rank:
        prepare_adapter(roles["actor"], parsed.options["load"])
    config = parsed.config
    if changes := _changes(roles["actor"], parsed):
        with contextlib.redirect_stdout(io.StringIO()), contextlib.ExitStack() as quiet:  # The first parse has said it.
            quiet.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.WARNING)
            config = read(parsed.parse, changes | {"num_trainer_cells": args.num_trainer_cells})[1].config
        final = hooks.flattened_config(config)
        if overridden := [name for name, value in changes.items() if value and final.get(name, value) != value]:
            flags = ", ".join(f"--{name.replace('_', '-')}" for name in overridden)
            raise ConfigError(
                [f"the launcher cannot choose {flags}, because Miles overrides it; see --custom-config-path"]
            )
    updates = hooks.our_hooks(args, roles, config)
    updates["save_debug_event_data"] = args.save_debug_event_data = debug_log_of(args, parsed.given)
    return config.model_copy(update=updates | dict.fromkeys(Settings(args).lean_switches, True))


def _changes(actor: Namespace, parsed: Parsed) -> dict[str, object]:
    """Return the options of Miles that the launcher has changed, as Miles must get them."""
    known = hooks.flattened_config(parsed.config).keys() - {*hooks.HOOKS, *_DERIVED}
    known |= {f"router_{name}" for name in parsed.config.router_args}
    changes = {name: value for name, value in vars(actor).items() if name in known and value != parsed.options[name]}
    if checkpoint := adapter_checkpoint(actor):
        adapter = {"lora_adapter_path": str(checkpoint / "adapter"), "start_rollout_id": None}
        changes = {name: changes[name] for name in changes.keys() - set(load_options.NAMES)}
        return changes | adapter | base_options(parsed.options["load"])
    if not changes.keys().isdisjoint(load_options.NAMES):  # Miles has derived some of these from the earlier --load.
        changes |= {name: vars(actor)[name] for name in load_options.NAMES}
    if "critic_load" in changes and actor.critic_load == actor.load:  # Miles would also take it for --ref-load.
        changes["critic_load"] = None
    return changes
