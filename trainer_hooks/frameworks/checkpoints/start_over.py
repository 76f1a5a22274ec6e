"""Decide whether the launcher starts a run over that has failed before its first checkpoint.

A start-over begins a new event log, so the environment carries what the next driver must know of the earlier ones.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

from megatron_rollout.config import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.roles import options_by_role, overwrite_each_other
from trainer_hooks.frameworks.settings import option

#: Holds a digest of the weights that the run began with.
_WEIGHTS = "TRAINER_HOOKS_INITIAL_WEIGHTS"
#: Holds the rollouts in which the earlier drivers have failed, separated by spaces.
_FAILED_ROLLOUTS = "TRAINER_HOOKS_FAILED_ROLLOUTS"
_WEIGHT_FILES = ("*.safetensors", "*.bin", "*.distcp", "mp_rank_*/*.pt")

#: The digest of the weights that this process loads, by output directory. A resumed run has none.
_initial_weights: dict[str, str] = {}


class CannotStartOver(Exception):
    """The message is a sentence with a trailing space, or empty if `explain_loss` gives the reason."""


def note_initial_weights(args: Namespace, roles: Mapping[str, Namespace]) -> None:
    """Record which weights a run begins with. Raise ConfigError if it is being started over, and they have changed."""
    digest = hashlib.sha256(repr([_describe_weights(role_args) for role_args in roles.values()]).encode()).hexdigest()
    if os.environ.get(_WEIGHTS, digest) != digest:
        loads = " and ".join(dict.fromkeys(str(option(role_args, "load")) for role_args in roles.values()))
        raise ConfigError(
            [
                f"The run in --output-dir {args.output_dir} has failed before its first checkpoint. It does not start "
                f"over by itself, because {loads} holds other weights than those that it began with. To start over "
                "from them, run the same command again."
            ]
        )
    _initial_weights[args.output_dir] = digest


def _describe_weights(args: Namespace) -> list[tuple[str, int, int]]:
    """Return the path, the size and the modification time of each file from which a role loads its weights."""
    folder = Path(option(args, "load") or option(args, "hf_checkpoint") or "")
    with contextlib.suppress(OSError):  # A Hugging Face folder has no tracker file.
        latest = (folder / TRACKER).read_text().strip()
        folder = path_of(str(folder), option(args, "ckpt_step") or int(latest)) if latest.isdigit() else folder / latest
    files = [(str(folder.resolve()), 0, 0)]
    for file in sorted(file for pattern in _WEIGHT_FILES for file in folder.glob(pattern)):
        with contextlib.suppress(OSError):
            status = file.stat()
            files.append((file.name, status.st_size, status.st_mtime_ns))
    return files


def plan_start_over(args: Namespace, history: History, *, has_begun: bool) -> dict[str, str]:
    """Return the environment variables with which the same command starts the run over. Raises CannotStartOver.

    A run that never saves would lose all its training at every failure. One that has not trained a step, or fails in one
    rollout twice, probably has a cause that a restart does not remove.

    Args:
        has_begun: False if this driver has failed in its start, and so in no rollout.
    """
    saves = option(args, "save") and (option(args, "save_interval") or option(args, "recovery_save_interval"))
    can_resume_later = saves and not overwrite_each_other(options_by_role(args))
    has_trained = history.trained or _WEIGHTS in os.environ
    # A start-over can fail before it has looked at its weights, as on a full disk.
    weights = _initial_weights.get(args.output_dir) or os.environ.get(_WEIGHTS)
    if not (can_resume_later and has_trained and weights and history.began_with_weights and history.is_unsaved(args)):
        raise CannotStartOver("")
    failed = os.environ.get(_FAILED_ROLLOUTS, "").split()
    if has_begun:
        rollout = str(max(history.covered, default=-1) + 1)
        if rollout in failed:
            raise CannotStartOver(f"It has failed in rollout {rollout} twice, so it does not start over again. ")
        failed.append(rollout)
    return {_WEIGHTS: weights, _FAILED_ROLLOUTS: " ".join(failed)}
