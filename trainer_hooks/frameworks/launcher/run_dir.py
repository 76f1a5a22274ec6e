"""--run-dir: keep a run's event log and checkpoints in one directory, wherever the script would put them.

The option is expanded on the command line before the framework reads it, into

    --num-trainer-cells 1 --output-dir DIR --load DIR/checkpoints --save DIR/checkpoints

So the framework's validation and a resume see the same options as if the user had typed them. The script's own
--load stays in front, and `checkpoints/initial_weights.py` begins the run with it.
"""

from __future__ import annotations

import argparse
import atexit
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from megatron_rollout.config.flags import ConfigError, raise_if
from trainer_hooks.arguments import RunPoint, run_point
from trainer_hooks.events.heartbeat import keeps_beating
from trainer_hooks.failures import needed_directory
from trainer_hooks.frameworks.checkpoints import load_options
from trainer_hooks.frameworks.checkpoints.branches import checkpoints_in
from trainer_hooks.frameworks.checkpoints.directories import holds_checkpoints, is_same_directory, tracked, tracker_of
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.checkpoints.roles import critic_directory
from trainer_hooks.frameworks.checkpoints.save_schedule import ONLY_AT_THE_END
from trainer_hooks.frameworks.launcher.command_line import Option, options_in, typed_words, users_options
from trainer_hooks.frameworks.launcher.override_files import OverrideFile, read_yaml
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.stop.ending import is_end, last_turn

_REPLACED = "--load --save --critic-load --critic-save --megatron-config-path"
_READ = f"""{RUN_DIR} {CELLS} --output-dir --scratch-dir --save-interval --ref-load --megatron-to-hf-mode --ckpt-step
    --from --save-hf --custom-config-path --num-rollout"""


@dataclass(frozen=True)
class Command:
    """What the command line has asked for, before --run-dir was expanded and the framework has replaced any of it.

    Attributes:
        users: The result of `users_options`.
        source: The value of --from.
        load: The --load that must hold a model, unless the run has its own checkpoint.
        step: The value of --ckpt-step.
    """

    run_dir: str = ""
    users: dict[str, list[str]] = field(default_factory=dict)
    source: RunPoint | None = None
    load: str = ""
    step: int | None = None


#: By the expanded command line, because a script may parse its options twice.
_expanded: dict[tuple[str, ...], Command] = {}


def expand_command_line() -> Command:
    """Expand --run-dir in `sys.argv`, and let a run with cells save without a --save-interval. This is idempotent.

    Raises:
        ConfigError: Another option contradicts --run-dir, or would replace one of the user's.
    """
    if tuple(sys.argv) in _expanded:
        return _expanded[tuple(sys.argv)]
    given, _ = _read(sys.argv[1:], f"{_REPLACED} {_READ}")
    users = users_options()
    if _is_scripts_load(given):
        users.pop("--load", None)
    _check_files(given, users)
    try:
        source = run_point(vars(given)["from"][-1]) if vars(given)["from"] else None
    except argparse.ArgumentTypeError as error:
        raise ConfigError([f"--from: {error}"]) from None
    step = int(_last(given.ckpt_step)) if _last(given.ckpt_step).isdecimal() else None
    command = Command(_last(given.run_dir), users, source, _needed_load(given, users), step)
    if given.run_dir:
        _expand_run_dir(given, command)
    if given.run_dir or (given.num_trainer_cells and _last(given.save)):
        sys.argv += [] if given.save_interval else ["--save-interval", str(ONLY_AT_THE_END)]  # Megatron demands one.
    _expanded.clear()
    _expanded[tuple(sys.argv)] = command
    return command


def _last(values: Sequence[str]) -> str:
    return "".join(values[-1:])


def _is_scripts_load(given: argparse.Namespace) -> bool:
    """Return whether the last --load is half of the script's `--load X --save X`. A further `--load X` is the user's."""
    loads, saves = (sum(_is_among(path, given.load[-1:]) for path in paths) for paths in (given.load, given.save))
    return 0 < loads <= saves and "--load" not in dict(options_in(typed_words))


def _needed_load(given: argparse.Namespace, users: dict[str, list[str]]) -> str:
    """Return the last --load, unless it is a --save, or the script's only one and is empty so far."""
    load = _last(given.load)
    saves = [*given.save, *map(checkpoints_in, given.run_dir)]
    has_other_files = os.path.isdir(load) and os.listdir(load) and not Path(load, "config.json").exists()
    return load if ("--load" in users or given.load[1:] or has_other_files) and not _is_among(load, saves) else ""


def _check_files(given: argparse.Namespace, users: dict[str, list[str]]) -> None:
    """Raise ConfigError if one of the script's files would replace one of the `users` options."""
    files = {path: read_yaml(path) or {} for path in filter(os.path.isfile, given.custom_config_path[-1:])}
    for path in filter(os.path.isfile, given.megatron_config_path[-1:]):
        files[path] = {*dict(OverrideFile(path).overrides).get("actor", ())} - {"load", "save"}
    raise_if(
        f"{Option(flag, values)} would be replaced by `{name}` in {path}. Change it in that file, or remove it there"
        for flag, values in users.items()
        for path, names in files.items()
        if (name := flag.removeprefix("--").replace("-", "_")) in names
    )


def _read(argv: Sequence[str], flags: str) -> tuple[argparse.Namespace, list[str]]:
    """Return all values of each of these flags, and the other words of the command line."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in flags.split():
        parser.add_argument(flag, action="append", nargs="?", const="", default=[])
    return parser.parse_known_args(argv)


def _expand_run_dir(given: argparse.Namespace, command: Command) -> None:
    directory = command.run_dir
    if not directory:
        raise ConfigError(
            [f"{RUN_DIR} is empty; name a directory for this experiment, on storage that all nodes share"]
        )
    output_dir = _last(given.output_dir)
    if output_dir and not (is_same_directory(output_dir, directory) or RestartState.current().is_restart):
        raise ConfigError(
            [f"{RUN_DIR} {directory} is also the run's --output-dir; leave out --output-dir {output_dir}"]
        )
    checkpoints = checkpoints_in(directory)
    typed = dict(options_in(typed_words))
    for flag, own in (("--save", checkpoints), ("--critic-save", critic_directory(checkpoints))):
        if flag in typed and not _is_among(own, typed[flag]):
            raise ConfigError([f"{RUN_DIR} {directory} saves in {own}; leave out {flag} {_last(typed[flag])}"])
    _, words = _read(sys.argv[1:], _REPLACED)
    *earlier_loads, load = given.load or [""]
    loads = [path for path in earlier_loads if load and not _is_among(path, given.save)]
    has_model = any(given.ref_load[-1:]) or given.megatron_to_hf_mode[-1:] == ["bridge"]
    if not (has_model and _is_scripts_load(given) and _resumes(load, given.save[-1:])):
        loads += [load] * (load != "" and not is_same_directory(load, checkpoints))
    elif holds_checkpoints(load) and not (is_same_directory(load, checkpoints) or _has_chosen(given, command)):
        raise ConfigError(
            [
                f"The script's own run is under way in {load}, and {RUN_DIR} {directory} is new. To continue that run "
                f"there, add --from {load}. To begin with the initial model, add --load= without a value."
            ]
        )
    words += [word for path in (*loads, checkpoints) for word in ("--load", path)] + ["--save", checkpoints]
    # An actor that begins with the script's own checkpoints needs the critic that was trained with them.
    keeps_critic = any(_is_among(path, given.save) and tracked(path) is not None for path in loads[-1:])
    if given.critic_load and (keeps_critic or not _resumes(given.critic_load[-1], given.critic_save[-1:])):
        words += ["--critic-load", given.critic_load[-1]]
    if any(given.megatron_config_path[-1:]):
        words += ["--megatron-config-path", _without_paths(given, directory, has_model, keeps_critic)]
    if RUN_DIR in typed and _last(given.save_hf) and "--save-hf" not in typed:  # Each run of a script gets its own.
        single = "hf-{rollout_id}" if _last(given.num_rollout) == "0" else "hf"  # Only training writes that one model.
        name = "hf/{rollout_id}" if "{" in _last(given.save_hf) else single
        words += ["--save-hf", os.path.abspath(f"{directory}/{name}")]
    words += [] if output_dir else ["--output-dir", directory]
    words += [] if given.num_trainer_cells else [CELLS, "1"]
    sys.argv[1:] = words


def _is_among(path: str, directories: Sequence[str]) -> bool:
    return any(is_same_directory(path, directory) for directory in directories if directory)


def _resumes(load: str, saves: Sequence[str]) -> bool:
    """Return whether a script loads a directory only to resume itself: it saves there, and it holds no converted model."""
    is_converted = tracked(load) is None and (tracker_of(load).exists() or Path(load, "config.json").exists())
    return _is_among(load, saves) and not is_converted


def _has_chosen(given: argparse.Namespace, command: Command) -> bool:
    """Return whether the run has begun, or the command says what it begins with."""
    return bool(command.source or given.scratch_dir) or Path(command.run_dir, "events.jsonl").exists()


def _without_paths(given: argparse.Namespace, directory: str, has_model: bool, keeps_critic: bool) -> str:
    """Return slime's file of the roles' options, or a copy in which they save and resume as the command line says."""
    path = given.megatron_config_path[-1]
    if not os.path.isfile(path):
        raise ConfigError([f"--megatron-config-path {path}: no such file"])
    file = OverrideFile(path)
    saves = [*given.save[-1:], *(options.pop("save", None) or "" for _, options in file.overrides)]
    saves += [critic_directory(save) for save in saves if save]
    checkpoints = checkpoints_in(directory)
    for role, options in file.overrides:
        has_saved = tracked(checkpoints if role == "actor" else critic_directory(checkpoints)) is not None
        load = options.get("load") or ""
        begins_anew = not keeps_critic if role == "critic" else has_model
        is_typed = role == "actor" and "--load" in dict(options_in(typed_words))
        if (has_saved and not given.scratch_dir) or (begins_anew and _resumes(load, saves)) or is_typed:
            options.pop("load", None)
        for name in load_options.NAMES if vars(given)["from"] else ():
            options.pop(name, None)
    if given.scratch_dir or {"--dry-run", "--debug-rollout-only"} & set(sys.argv):
        directory = temporary_directory()
    try:
        with needed_directory(RUN_DIR, directory):
            return file.write_changes(Path(directory, "megatron_config.yaml").absolute())
    except OSError as error:
        raise ConfigError([str(error)]) from None


def temporary_directory() -> str:
    """Return a new directory that is removed when the process ends, for a launch that must not write to the run's."""
    directory = tempfile.TemporaryDirectory()
    atexit.register(directory.cleanup)
    return directory.name


def refuse_preview_of_live_run(job_options: Sequence[str]) -> None:
    """Raise ConfigError for any use of a launch script while its run is active, as such scripts kill Ray first."""
    given, _ = _read(job_options, f"{RUN_DIR} --output-dir")
    for directory in given.run_dir[-1:] + given.output_dir[-1:]:
        if not ((turn := last_turn(directory)) and is_end(turn)) and keeps_beating(Path(directory)):
            problem = (
                f"this would end the active run in {directory} without a save, because a launch script restarts Ray"
            )
            raise ConfigError([f"{problem} before it submits its job. First run `megatron-rollout stop {directory}`"])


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
