"""Remember which weights a run has begun with, so that it starts over only from those."""

from __future__ import annotations

import contextlib
import hashlib
import os
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

from megatron_rollout.config import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of
from trainer_hooks.frameworks.settings import option

#: Holds a digest of the weights that the run began with.
_WEIGHTS = "TRAINER_HOOKS_INITIAL_WEIGHTS"
_WEIGHT_FILES = ("*.safetensors", "*.bin", "*.distcp", "mp_rank_*/*.pt")

#: The digest of the weights that this process loads, by output directory. A resumed run has none.
_initial_weights: dict[str, str] = {}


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


def initial_weights_variable(args: Namespace) -> dict[str, str]:
    """Return the environment variable that passes the digest on to a start-over, or nothing for a resumed run."""
    # A start-over can fail before it has looked at its weights, as on a full disk.
    weights = _initial_weights.get(args.output_dir) or os.environ.get(_WEIGHTS)
    return {_WEIGHTS: weights} if weights else {}
