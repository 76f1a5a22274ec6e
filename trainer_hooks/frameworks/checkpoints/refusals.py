"""The remedies that the refusals of a launch offer."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.seam.option_view import view


def new_directories(args: Namespace, *, of_log: bool = True) -> str:
    """Return the options that give a new run its directories. --run-dir replaces --save, so it alone can do that."""
    if view(args).run_dir:
        return "a new --run-dir"
    return "a new --output-dir and a new --save" if of_log else "a new --save"


def choices(args: Namespace, directory: object) -> str:
    """Return how to continue from an earlier checkpoint in `directory`, or to start over. Neither choice writes there."""
    new = new_directories(args)
    how = (
        f"--from {directory}[:N] with {new}" if view(args).run_dir else f"--load {directory} [--ckpt-step N] with {new}"
    )
    return f"To continue from a checkpoint, pass {how}. To start over, pass {new}, and --load the initial model."
