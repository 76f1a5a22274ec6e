"""--run-dir: keep a run's event log and checkpoints in one directory, wherever the script would put them.

The option is expanded on the command line before the framework reads it, into

    --num-trainer-cells 1 --output-dir DIR --load DIR/checkpoints --save DIR/checkpoints

So the framework's validation, a resume and a rollback see the same options as if the user had typed them. The script's own
--load stays in front, and `checkpoints/initial_weights.py` begins the run with it.
"""

from __future__ import annotations

import argparse
import atexit
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.heartbeat import MISSED_S, last_beat
from trainer_hooks.failures import needed_directory
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.checkpoints.directories import is_same_directory, path_of, tracked, tracker_of
from trainer_hooks.frameworks.checkpoints.roles import critic_directory
from trainer_hooks.frameworks.checkpoints.save_schedule import ONLY_AT_THE_END
from trainer_hooks.frameworks.launcher.override_files import OverrideFile
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.options.rules import CELLS
from trainer_hooks.frameworks.restart_state import RestartState
from trainer_hooks.stop.ending import is_end, last_turn

_REPLACED = "--load --save --critic-load --critic-save --megatron-config-path"
_READ = f"""{RUN_DIR} {CELLS} --output-dir --scratch-dir --save-interval --ref-load --megatron-to-hf-mode --ckpt-step
    --start-rollout-id"""


def checkpoints_in(run_dir: str) -> str:
    """Return the actor's --save. It is absolute, because Ray's actors may start elsewhere."""
    return os.path.abspath(f"{run_dir}/checkpoints")


def expand_command_line() -> Path | None:
    """Expand --run-dir in `sys.argv`, and let a run with cells save without a --save-interval. This is idempotent.

    Returns:
        The checkpoint from which the script alone would resume, if the run passes it over.

    Raises:
        ConfigError: Another option contradicts --run-dir.
    """
    given, _ = _read(sys.argv[1:], f"{_REPLACED} {_READ}")
    passed_over = None
    if given.run_dir:
        passed_over = _expand_run_dir(given)
    if given.run_dir or (given.num_trainer_cells and any(given.save[-1:])):
        sys.argv += [] if given.save_interval else ["--save-interval", str(ONLY_AT_THE_END)]  # Megatron demands one.
    return passed_over


def _read(argv: Sequence[str], flags: str) -> tuple[argparse.Namespace, list[str]]:
    """Return all values of each of these flags, and the other words of the command line."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in flags.split():
        parser.add_argument(flag, action="append", nargs="?", const="", default=[])
    return parser.parse_known_args(argv)


def _expand_run_dir(given: argparse.Namespace) -> Path | None:
    directory = given.run_dir[-1]
    if not directory:
        raise ConfigError(
            [f"{RUN_DIR} is empty; name a directory for this experiment, on storage that all nodes share"]
        )
    output_dir = "".join(given.output_dir[-1:])
    if output_dir and not (is_same_directory(output_dir, directory) or RestartState.current().is_restart):
        raise ConfigError(
            [f"{RUN_DIR} {directory} is also the run's --output-dir; leave out --output-dir {output_dir}"]
        )
    checkpoints = checkpoints_in(directory)
    _, words = _read(sys.argv[1:], _REPLACED)
    *earlier_loads, load = given.load or [""]
    loads = [path for path in earlier_loads if load and not _is_among(path, given.save)]
    passed_over = None
    has_model = any(given.ref_load[-1:]) or given.megatron_to_hf_mode[-1:] == ["bridge"]
    if not (has_model and _resumes(load, given.save[-1:])):
        loads += [load] * (load != "" and not is_same_directory(load, checkpoints))
    elif (rollout := tracked(load)) is not None and not (is_same_directory(load, checkpoints) or _has_begun(directory)):
        passed_over = path_of(load, rollout)
        _refuse_selection(given, load, checkpoints)
    words += [word for path in (*loads, checkpoints) for word in ("--load", path)] + ["--save", checkpoints]
    # An actor that begins with the script's own checkpoints needs the critic that was trained with them.
    keeps_critic = any(_is_among(path, given.save) and tracked(path) is not None for path in loads[-1:])
    if given.critic_load and (keeps_critic or not _resumes(given.critic_load[-1], given.critic_save[-1:])):
        words += ["--critic-load", given.critic_load[-1]]
    if any(given.megatron_config_path[-1:]):
        words += ["--megatron-config-path", _without_paths(given, directory, has_model, keeps_critic)]
    words += [] if output_dir else ["--output-dir", directory]
    words += [] if given.num_trainer_cells or adapter().asks_for_cells(words) else [CELLS, "1"]
    sys.argv[1:] = words
    return passed_over


def _is_among(path: str, directories: Sequence[str]) -> bool:
    return any(is_same_directory(path, directory) for directory in directories if directory)


def _resumes(load: str, saves: Sequence[str]) -> bool:
    """Return whether a script loads a directory only to resume itself: it saves there, and it holds no converted model."""
    is_converted = tracked(load) is None and (tracker_of(load).exists() or Path(load, "config.json").exists())
    return _is_among(load, saves) and not is_converted


def _has_begun(directory: str) -> bool:
    return Path(directory, "events.jsonl").exists()


def _refuse_selection(given: argparse.Namespace, load: str, checkpoints: str) -> None:
    """Raise ConfigError if the command selects one of the checkpoints that a new run would pass over."""
    for flag, values in (("--ckpt-step", given.ckpt_step), ("--start-rollout-id", given.start_rollout_id)):
        if values and values[-1] != "0" and not given.scratch_dir:
            problem = (
                f"{flag} {values[-1]} refers to the script's own checkpoints in {load}, which {RUN_DIR} does not load"
            )
            raise ConfigError([f"{problem}. Leave it out, or add --save {checkpoints} to begin the run from them"])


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
        if (has_saved and not given.scratch_dir) or (begins_anew and _resumes(load, saves)):
            options.pop("load", None)
    if given.scratch_dir or "--dry-run" in sys.argv:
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
        if time.time() - last_beat(Path(directory)) < MISSED_S and not (
            (turn := last_turn(directory)) and is_end(turn)
        ):
            problem = (
                f"this would end the active run in {directory} without a save, because a launch script restarts Ray"
            )
            raise ConfigError([f"{problem} before it submits its job. First run `megatron-rollout stop {directory}`"])


def check_save(args: argparse.Namespace) -> None:
    """Raise ConfigError if the framework's validation has moved --save out of --run-dir again."""
    save = view(args).save
    if args.run_dir and save and not args.scratch_dir and not is_same_directory(save, checkpoints_in(args.run_dir)):
        problem = f"{RUN_DIR} {args.run_dir} cannot replace the `save` in --custom-config-path, which is {save}"
        raise ConfigError([f"{problem}; remove it from that file"])
