"""--run-dir: keep all that a run writes in one directory, wherever the script would put it.

The launcher adds the options for that to the command line, so the framework validates them like any others. The script's
own --load stays in front, and `origin.py` begins the run with it.
"""

from __future__ import annotations

import argparse
import atexit
import hashlib
import os
import shlex
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from megatron_rollout.config.flags import ConfigError, raise_if
from trainer_hooks.failures import needed_directory
from trainer_hooks.frameworks.checkpoints.load_options import NAMES, given, is_converted
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.save_schedule import ONLY_AT_THE_END
from trainer_hooks.frameworks.launcher.command_line import typed_words
from trainer_hooks.frameworks.launcher.evaluation import evaluation_directory
from trainer_hooks.frameworks.launcher.override_files import OverrideFile, read_yaml
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.options.path_options import DUMPS, STAGING, listed_name, moved
from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.rollouts.run_settings import by_name
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.runs.directory import LOG, checkpoints_in
from trainer_hooks.runs.folders import critic_directory, holds_checkpoints, is_same_directory, tracked

#: The result of `expand_command_line`, because a script may parse its options twice.
_expanded: list[str] = []


def last(flag: str) -> str:
    """Return the value that the command line leaves for `flag`, or ""."""
    return "".join(given(flag)[-1:])


def expand_command_line() -> None:
    """Add what --run-dir implies to `sys.argv`, and let cells save without a --save-interval. This is idempotent.

    Raises:
        ConfigError: Another option contradicts --run-dir, or a file would replace one of the user's.
    """
    if sys.argv == _expanded:
        return
    typed = by_name(typed_words)
    _check_files(typed)
    if given(RUN_DIR):
        added = [*_checkpoint_options(last(RUN_DIR), typed), *_output_options(last(RUN_DIR), typed)]
        sys.argv += added if given(CELLS) else [*added, CELLS, "1"]
    if given(CELLS) and last("--save") and not given("--save-interval"):  # Megatron demands one.
        sys.argv += ["--save-interval", str(ONLY_AT_THE_END)]
    _expanded[:] = sys.argv


def _check_files(typed: dict[str, list[str]]) -> None:
    """Raise ConfigError if one of the script's files would replace one of the user's options."""
    files = {path: read_yaml(path) or {} for path in filter(os.path.isfile, given("--custom-config-path")[-1:])}
    for path in filter(os.path.isfile, given("--megatron-config-path")[-1:]):
        files[path] = {*dict(OverrideFile(path).overrides).get("actor", ())} - {"load", "save"}
    raise_if(
        f"{shlex.join([flag, *values])} would be replaced by `{name}` in {path}. Change it in that file, or remove it there"
        for flag, values in typed.items()
        for path, names in files.items()
        if (name := flag.removeprefix("--").replace("-", "_")) in names
    )


def _checkpoint_options(directory: str, typed: dict[str, list[str]]) -> list[str]:
    """Return the options with which each role saves in `directory`, and resumes from there."""
    if not directory:
        raise ConfigError(
            [f"{RUN_DIR} is empty; name a directory for this experiment, on storage that all nodes share"]
        )
    save, load = checkpoints_in(directory), last("--load")
    for flag, path in (("--save", save), ("--critic-save", critic_directory(save))):
        if flag in typed and not is_same_directory(path, last(flag)):
            raise ConfigError([f"{RUN_DIR} {directory} saves in {path}; leave out {flag} {last(flag)}"])
    is_new = not (given("--from") or given("--scratch-dir") or Path(directory, LOG).exists())
    # Without an initial model, a script begins with the checkpoints in its own --save.
    has_model = bool(last("--ref-load")) or last("--megatron-to-hf-mode") == "bridge"
    is_scripts = any(is_same_directory(load, path) for path in given("--save")) and not is_same_directory(load, save)
    is_chosen = not (has_model and is_same_directory(load, last("--save")) and given("--load").count(load) == 1)
    if is_scripts and not is_chosen and is_new and holds_checkpoints(load):
        problem = f"The script's own run is under way in {load}, and {RUN_DIR} {directory} is new"
        remedy = f"To continue that run there, add --from {load}"
        raise ConfigError([f"{problem}. {remedy}. To begin with the initial model, add --load= without a value."])
    # An actor that begins with the script's own checkpoints needs the critic that was trained with them.
    keeps_critic = is_scripts and is_chosen and tracked(load) is not None
    words = ["--load", load] if keeps_critic else []
    if given("--megatron-config-path"):
        words += ["--megatron-config-path", _without_paths(directory, typed, has_model, keeps_critic)]
    drops_load = not keeps_critic and _is_resume(last("--critic-load"), given("--critic-save"))
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in ("--critic-save", "--critic-load") if drops_load else ("--critic-save",):
        parser.add_argument(flag)
    sys.argv[1:] = parser.parse_known_args(sys.argv[1:])[1]
    return [*words, "--load", save, "--save", save]


def _is_resume(load: str | None, saves: Sequence[str]) -> bool:
    """Return whether a script loads a directory only to resume itself: it saves there, and it holds no converted model."""
    return any(is_same_directory(load, save) for save in saves) and not is_converted(load)


def _without_paths(directory: str, typed: dict[str, list[str]], has_model: bool, keeps_critic: bool) -> str:
    """Return slime's file of the roles' options, or a copy in which they save and resume as the command line says."""
    if not os.path.isfile(path := last("--megatron-config-path")):
        raise ConfigError([f"--megatron-config-path {path}: no such file"])
    file = OverrideFile(path)
    saves = [last("--save"), *(options.pop("save", None) or "" for _, options in file.overrides)]
    saves += [critic_directory(save) for save in saves if save]
    for role, options in file.overrides:
        begins_anew = not keeps_critic if role == "critic" else has_model
        if (begins_anew and _is_resume(options.get("load"), saves)) or (role == "actor" and "--load" in typed):
            options.pop("load", None)
        for name in NAMES if given("--from") or last("--num-rollout") == "0" else ():
            options.pop(name, None)
    try:
        with needed_directory(RUN_DIR, directory := writable(directory)):
            return file.write_changes(Path(directory, "megatron_config.yaml").absolute())
    except OSError as error:
        raise ConfigError([str(error)]) from None


def _output_options(directory: str, typed: dict[str, list[str]]) -> Iterator[str]:
    """Yield the options that move the event log and the script's other outputs into `directory`."""
    if not (output_dir := last("--output-dir")):
        yield from ("--output-dir", directory)
    elif not (is_same_directory(output_dir, directory) or RestartState.current().is_restart):
        raise ConfigError(
            [f"{RUN_DIR} {directory} is also the run's --output-dir; leave out --output-dir {output_dir}"]
        )
    only_evaluates = last("--num-rollout") == "0"
    home = os.path.realpath(evaluation_directory(directory) if only_evaluates else directory)
    for flag, values in by_name(sys.argv[1:]).items():
        name, path = listed_name(flag[2:].replace("-", "_")), "".join(values[:1])
        if flag in typed or not path:
            continue
        if name == "save_hf":
            single = "hf-{rollout_id}" if only_evaluates else "hf"  # Only training writes that one model.
            yield from (flag, os.path.abspath(f"{directory}/{'hf/{rollout_id}' if '{' in path else single}"))
        elif name in DUMPS:
            yield from (flag, moved(name, path, Path(home, "dumps")))
        elif name in STAGING:
            yield from (flag, f"{path}/run-{hashlib.sha256(home.encode()).hexdigest()[:12]}")


def writable(directory: str) -> str:
    """Return a run's directory, or a temporary one for a launch that must leave the run as it is."""
    is_guest = any(map(given, ("--scratch-dir", "--dry-run", "--debug-rollout-only"))) or last("--num-rollout") == "0"
    return temporary_directory() if is_guest else directory


def temporary_directory() -> str:
    """Return a new directory that is removed when the process ends, for a launch that must not write to the run's."""
    directory = tempfile.TemporaryDirectory()
    atexit.register(directory.cleanup)
    return directory.name


def save_nothing_without_trainer(args: argparse.Namespace) -> None:
    """Keep --debug-rollout-only from overwriting the dataset positions of a run's checkpoints with its own."""
    if view(args).debug_rollout_only and (args.run_dir or holds_checkpoints(view(args).save)) and not args.scratch_dir:
        args.save_interval = None


def check_save(args: argparse.Namespace) -> None:
    """Raise ConfigError if the framework's validation has moved --save out of --run-dir again."""
    save = view(args).save
    if args.run_dir and save and not args.scratch_dir and not is_same_directory(save, checkpoints_in(args.run_dir)):
        problem = f"{RUN_DIR} {args.run_dir} cannot replace the `save` in --custom-config-path, which is {save}"
        raise ConfigError([f"{problem}; remove it from that file"])
