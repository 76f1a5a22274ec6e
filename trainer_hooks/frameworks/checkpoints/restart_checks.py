"""Record what a launch begins with, and refuse a restart by the launcher that finds less than the failed launch had.

Only a user's launch may begin a run with other weights.
"""

from __future__ import annotations

import contextlib
import hashlib
from argparse import Namespace
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import output_option

_WEIGHT_FILES = ("*.safetensors", "*.bin", "*.distcp", "mp_rank_*/*.pt")


def note_missing_log(args: Namespace, path: Path) -> None:
    """Raise ConfigError if this launch is a restart. It would begin a new run, and overwrite the checkpoints later."""
    if RestartState.current().is_restart:
        raise ConfigError(
            [
                f"The run in {output_option(args)} does not restart, because its event log {path} is gone. "
                "Check that storage, and then run the same command."
            ]
        )


def note_initial_weights(args: Namespace, roles: Mapping[str, Namespace]) -> None:
    """Record which weights a launch begins with. Raise ConfigError if it is a restart, and they have changed."""
    state = RestartState.current()
    digest = hashlib.sha256(repr([_describe_weights(role_args) for role_args in roles.values()]).encode()).hexdigest()
    if state.is_restart and state.initial_weights != digest:
        loads = " and ".join(dict.fromkeys(str(view(role_args).load) for role_args in roles.values()))
        raise ConfigError(
            [
                f"The run in {output_option(args)} has failed before its first checkpoint. It does not start "
                f"over by itself, because {loads} holds other weights than those that it began with. To start over "
                "from them, run the same command again."
            ]
        )
    replace(state, output_dir=args.output_dir, initial_weights=digest).make_current()


def note_resume(args: Namespace) -> None:
    """Record that a launch begins with a checkpoint."""
    replace(RestartState.current(), output_dir=args.output_dir, initial_weights="").make_current()


def _describe_weights(args: Namespace) -> list[tuple[str, int, int]]:
    """Return the path, the size and the modification time of each file from which a role loads its weights."""
    options = view(args)
    folder = Path(options.load or options.hf_checkpoint or "")
    with contextlib.suppress(OSError):  # A Hugging Face folder has no tracker file.
        latest = (folder / TRACKER).read_text().strip()
        step = loaded_rollout(args) or options.ckpt_step or latest
        folder = path_of(str(folder), int(step)) if latest.isdigit() else folder / latest
    files = [(str(folder.resolve()), 0, 0)]
    for file in sorted(file for pattern in _WEIGHT_FILES for file in folder.glob(pattern)):
        with contextlib.suppress(OSError):
            status = file.stat()
            files.append((file.name, status.st_size, status.st_mtime_ns))
    return files
