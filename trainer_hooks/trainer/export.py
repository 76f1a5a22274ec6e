"""Keep `--save-hf` from replacing anything but an earlier export of the same run."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from megatron_rollout.model.checkpoint import INDEX
from megatron_rollout.runtime.directories import claim, write_atomically
from trainer_hooks.trainer.checkpoint_files import goes_on, loaded_state, saves_where_it_loads

#: This file lists the runs that may replace the export. A `--load` into a new `--output-dir` gives a run a new ID.
_OWNERS = ".runs"


def check_target(args: argparse.Namespace) -> None:
    """Raise ValueError if `--save-hf` would overwrite an input model or another run's export, or mix with other files."""
    for option, source in {"--hf-checkpoint": args.hf_checkpoint, "--critic-load": args.critic_load}.items():
        if source is not None and os.path.realpath(source) == os.path.realpath(args.save_hf):
            raise ValueError(f"--save-hf {args.save_hf} is {option}, which it would replace")
    try:
        claim(Path(args.save_hf))
    except ValueError as error:
        raise ValueError(f"--save-hf: {error}") from error
    if Path(args.save_hf, INDEX).exists() and not _is_own(args):
        raise ValueError(
            f"--save-hf: {args.save_hf} holds the export of another run; choose a new directory, or delete it"
        )


def _is_own(args: argparse.Namespace) -> bool:
    if not (goes_on(args) or saves_where_it_loads(args)):
        return False
    owners = _owners(args.save_hf)
    return not owners or loaded_state(args)["run"] in owners  # Releases up to 0.6.0 listed no runs.


def note_owner(directory: str, run: str) -> None:
    """Record that `run` will export to `directory`, which `check_target` has accepted."""
    if not Path(directory, INDEX).exists():
        write_atomically(Path(directory, _OWNERS), run)
    elif owners := _owners(directory):
        write_atomically(Path(directory, _OWNERS), "\n".join(dict.fromkeys([*owners, run])))


def _owners(directory: str) -> list[str]:
    file = Path(directory, _OWNERS)
    return file.read_text().split() if file.exists() else []
