"""Refuse a restart by the launcher that would start over from other weights. Only a user's launch may do that."""

from __future__ import annotations

import contextlib
import hashlib
from argparse import Namespace
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import output_option
from trainer_hooks.runs.folders import TRACKER

_WEIGHT_FILES = ("*.safetensors", "*.bin", "*.distcp", "mp_rank_*/*.pt")


def note_start(args: Namespace, roles: Mapping[str, Namespace] | None) -> None:
    """Record the weights with which `roles` begin, or a resume. Raise ConfigError if a restart finds other weights."""
    state, digest = RestartState.current(), ""
    if roles is not None:
        digest = hashlib.sha256(repr([_describe_weights(own) for own in roles.values()]).encode()).hexdigest()
        if state.is_restart and state.initial_weights != digest:
            loads = " and ".join(dict.fromkeys(str(view(own).load) for own in roles.values()))
            problem = f"The run in {output_option(args)} has failed before its first checkpoint"
            reason = (
                f"It does not start over by itself, because {loads} holds other weights than those that it began with"
            )
            raise ConfigError([f"{problem}. {reason}. To start over from them, run the same command again."])
    replace(state, output_dir=args.output_dir, initial_weights=digest).make_current()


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
