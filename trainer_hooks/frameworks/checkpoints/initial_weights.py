"""Find the initial weights that a script names in its own --load, when a later --load names the run's checkpoints.

argparse keeps the last value. While that directory is empty, the frameworks would begin with --ref-load instead.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Callable
from pathlib import Path

from trainer_hooks.frameworks.checkpoints.directories import holds_checkpoints, is_same_directory, tracker_of
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view

logger = logging.getLogger(__name__)


def given_directories(flag: str) -> list[str]:
    """Return every value that this process's command line gives to `flag`, in order."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(flag, dest="values", action="append", nargs="?", const="", default=[])
    return list(parser.parse_known_args(sys.argv[1:])[0].values)


def initial_load() -> str | None:
    """Return the latest --load before the last one that holds a model, or None.

    The checkpoints in one of the command's --save directories do not count, because they are another run's.
    """
    *earlier, last = given_directories("--load") or [""]
    saves = given_directories("--save")
    for load in reversed(earlier) if last else ():  # `--load=` clears the option.
        is_run = holds_checkpoints(load) and any(is_same_directory(load, save) for save in saves)
        if _holds_model(load) and not is_run:
            return load
    return None


def _holds_model(directory: str | None) -> bool:
    """Return whether the framework would load a model or an adapter from this --load."""
    if not directory:
        return False
    return tracker_of(directory).exists() or any(Path(directory, name).exists() for name in adapter().model_files)


def parse_with_initial_weights[T](parse: Callable[[], T]) -> T:
    """Call `parse`, which is the framework's parser, with `initial_load` in place of an empty --load."""
    if len(given_directories("--load")) < 2:
        return parse()

    def choose_load(args: argparse.Namespace) -> None:
        """Begin with the script's own --load while the last one is empty."""
        if not _holds_model(view(args).load) and (load := initial_load()):
            logger.warning("The last --load has no checkpoint to resume from, so the initial weights are in %s.", load)
            args.load = load

    with adapter().around_validation(choose_load):
        return parse()
