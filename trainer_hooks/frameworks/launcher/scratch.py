"""--scratch-dir: run a script from its beginning, with its real inputs and with all its outputs in one directory.

The output options are redirected twice. The framework's validation decides from --load whether the run resumes, so they
must be settled before it. The validation then derives further outputs and applies --custom-config-path, so they are
redirected again after it.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.failures import needed_directory
from trainer_hooks.frameworks.checkpoints.load_options import initial_load
from trainer_hooks.frameworks.launcher.override_files import Options, OverrideFile, read_yaml
from trainer_hooks.frameworks.launcher.run_dir import temporary_directory
from trainer_hooks.frameworks.options.path_options import OVERRIDE_FILES, READ, TURNED_OFF, WRITTEN, listed_name, moved
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.runs.folders import critic_directory, is_same_directory, tracked

logger = logging.getLogger(__name__)

FLAG = "--scratch-dir"
#: Marks a directory whose files a later run may overwrite.
_MARK = ".scratch"
#: Miles' dumper takes its settings as KEY=VALUE, and `dir` among them overrides --dumper-dir.
_DUMPER_SETTINGS = ("dumper_inference", "dumper_fwd_only", "dumper_fwd_bwd")


def parse_into_scratch[T](parse: Callable[[], T]) -> T:
    """Call `parse`, which is the framework's parser, and apply --scratch-dir if it is given."""
    flags = [text.partition("=")[0] for text in sys.argv[1:]]
    if not any(len(text) > len("--s") and FLAG.startswith(text) for text in flags):  # argparse accepts a prefix.
        return parse()

    with adapter().around_validation(_prepare, _finish):
        return parse()


def _prepare(args: Namespace) -> None:
    """Move the outputs that the command line names."""
    if args.scratch_dir is None:
        return
    _check_custom_config(args)
    scratch = _claim(args.scratch_dir, args.dry_run)
    _start_over(args, scratch, Path(temporary_directory()) if args.dry_run else scratch)
    _move_outputs(args, scratch)
    args.scratch_dir = str(scratch)


def _finish(args: Namespace) -> None:
    """Move the outputs that the validation has added. It may have made a copy of the options for that."""
    if args.scratch_dir is None:
        return
    _move_outputs(args, Path(args.scratch_dir))
    _check_the_rest(args)
    logger.warning(
        "This run writes its outputs to %s (%s), and not where its other options say.", args.scratch_dir, FLAG
    )


def _check_custom_config(args: Namespace) -> None:
    """Raise ConfigError if --custom-config-path sets a load option or an override file.

    The framework applies that file during its validation, which is too late for --scratch-dir to redirect them.
    """
    path = view(args).custom_config_path
    config = read_yaml(path) if path else None
    if late := [name for name in ("load", "critic_load", *OVERRIDE_FILES) if name in (config or {})]:
        flags = " and ".join(map(as_flag, late))
        raise ConfigError([f"{FLAG} cannot follow {flags} in --custom-config-path; move that to the command line"])


def _claim(directory: str, is_dry_run: bool) -> Path:
    """Create the scratch directory and return its path. Reject a directory with other files, which may be a real run's."""
    scratch = Path(os.path.abspath(directory))  # Ray's actors may start elsewhere.
    if not directory or re.search("[{}]", str(scratch)):
        raise ConfigError(
            [f"{FLAG} {directory!r}: name a directory without braces, which the framework treats as placeholders"]
        )
    try:
        with needed_directory(FLAG, scratch):
            if scratch.exists() and not (scratch / _MARK).exists() and (names := sorted(os.listdir(scratch))):
                raise ConfigError([f"{FLAG} {directory} has other files, such as {names[0]}; choose a new directory"])
            if not is_dry_run:
                scratch.mkdir(parents=True, exist_ok=True)
                (scratch / _MARK).touch()
    except OSError as error:
        raise ConfigError([str(error)]) from None
    return scratch


def _start_over(args: Namespace, scratch: Path, copies: Path) -> None:
    """Keep the run from resuming its real checkpoints, and redirect the outputs of its YAML files in their `copies`."""
    files = {name: OverrideFile(path) for name in OVERRIDE_FILES if (path := view(args)[name])}
    all_options = [vars(args), *(overrides for file in files.values() for _, overrides in file.overrides)]
    saves = [options[name] for options in all_options for name in ("save", "critic_save") if options.get(name)]
    saves += [critic_directory(path) for path in saves]
    can_start_over = bool(view(args).ref_load or initial_load()) or view(args).megatron_to_hf_mode == "bridge"
    if can_start_over:
        vars(args).update(dict.fromkeys(_resuming_options(vars(args), saves)))
    for name, file in files.items():
        for owner, overrides in file.overrides:
            for key in _resuming_options(overrides, saves) if can_start_over else ():
                del overrides[key]  # The role then has the command line's.
            _move(overrides, scratch / owner)
        setattr(args, name, file.write_changes(copies / f"{name}.yaml"))


def _resuming_options(options: Options, saves: Sequence[str]) -> list[str]:
    """Return the names of the options with which the script would resume from a checkpoint that it has saved itself.

    That checkpoint changes while the real run goes on, and its rollout may be beyond --num-rollout.
    """
    names = []
    for name in ("load", "critic_load"):
        path = options.get(name)
        if tracked(path) is not None and any(is_same_directory(path, save) for save in saves):
            logger.warning("%s: the run does not resume from its own checkpoints in %s, but starts over.", FLAG, path)
            names.append(name)
    return names + [name for name in ("ckpt_step", "start_rollout_id") if "load" in names and name in options]


def _move_outputs(args: Namespace, scratch: Path) -> None:
    _move(vars(args), scratch)
    args.output_dir = str(scratch)
    if view(args).use_wandb:
        args.wandb_dir = str(scratch)
        args.wandb_mode = "disabled" if view(args).wandb_mode == "disabled" else "offline"


def _move(options: Options, scratch: Path) -> None:
    """Redirect the output paths among `options` into `scratch`. This is idempotent."""
    for key, value in options.items():
        name = listed_name(key.replace("-", "_"))
        if not value:
            continue
        if name in WRITTEN and isinstance(value, list):  # SGLang's request log has several targets.
            options[key] = [target if target == "stdout" else moved(name, target, scratch) for target in value]
        elif name in WRITTEN:
            options[key] = moved(name, str(value), scratch)
        elif name in _DUMPER_SETTINGS:
            options[key] = [setting for setting in value if not setting.startswith("dir=")]
        elif name in TURNED_OFF:
            logger.warning("%s turns off --%s.", FLAG, key.replace("_", "-"))
            options[key] = False


def _check_the_rest(args: Namespace) -> None:
    """Raise ConfigError or warn for options with which the run may still change things outside the scratch directory."""
    options = view(args)
    if options.multi_lora:
        raise ConfigError([f"{FLAG} cannot move the `save` of each adapter with multi-LoRA; try a single adapter"])
    has_external_services = options.rollout_external or options.sglang_router_ip
    if has_external_services and not options.debug_train_only:
        problem = f"{FLAG} cannot isolate external servers or routers, which the real run may use"
        raise ConfigError([f"{problem}; let the framework start its own, or leave out {FLAG}"])
    for key, value in vars(args).items():
        is_path = isinstance(value, str) and value.startswith(("/", "./", "../", "~/")) and not key.endswith("endpoint")
        if is_path and listed_name(key) not in READ | WRITTEN.keys() | {"scratch_dir", "run_dir"}:
            logger.warning(
                "%s does not know the option %s, and leaves it at %s. The run may write there.", FLAG, key, value
            )
