"""Keep `--save-hf` from replacing anything but an export of the same run after fewer rollouts."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from megatron_rollout.model.checkpoint import INDEX
from megatron_rollout.runtime.directories import claim, write_atomically
from trainer_hooks.runs.directory import RunDirectory
from trainer_hooks.trainer.checkpoint_files import goes_on, loaded_state

#: This file names the run that exports here. Release 0.7.0 listed several, of which the last has exported.
_OWNERS = ".runs"


def check_target(args: argparse.Namespace) -> None:
    """Raise ValueError if `--save-hf` would overwrite an input model, other files, or an export but its own."""
    for option, source in {"--hf-checkpoint": args.hf_checkpoint, "--critic-load": args.critic_load}.items():
        if source is not None and os.path.realpath(source) == os.path.realpath(args.save_hf):
            raise ValueError(f"--save-hf {args.save_hf} is {option}, which it would replace")
    try:
        claim(Path(args.save_hf))
    except ValueError as error:
        raise ValueError(f"--save-hf: {error}") from error
    if Path(args.save_hf, INDEX).exists() and (whose := _whose_export(args)):
        raise ValueError(f"--save-hf: {args.save_hf} holds {whose}; choose a new directory, or delete it")


def _whose_export(args: argparse.Namespace) -> str:
    """Describe the export in `--save-hf`, or return "" if this launch ends with the same weights or with later ones."""
    file = Path(args.save_hf, _OWNERS)
    if not file.exists():  # Releases up to 0.6.0 wrote none.
        return "an export that does not name its run"
    if not goes_on(args) or file.read_text().split()[-1:] != [(state := loaded_state(args))["run"]]:
        return "the export of another run"
    exported = RunDirectory(args.output_dir).finished
    if state["rollout_id"] + 1 < exported >= args.num_rollout:
        return f"this run's export after {exported} rollouts, which an earlier checkpoint must not replace"
    return ""


def note_owner(directory: str, run: str) -> None:
    """Record that `run` will export to `directory`, which `check_target` has accepted."""
    write_atomically(Path(directory, _OWNERS), run)
