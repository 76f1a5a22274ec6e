"""Error reporting for the built-in trainer and the launchers, and guards for required and optional file writes."""

from __future__ import annotations

import argparse
import difflib
import logging
import os
import sys
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.credentials import cleaned

logger = logging.getLogger(__name__)
_reported: set[Path] = set()


def reject(error: Exception) -> int:
    """Print one line for each problem with a command's options or inputs, and return the exit status."""
    for line in error.problems if isinstance(error, ConfigError) else str(error).splitlines():
        print(f"error: {line}", file=sys.stderr)
    return 2


def reject_usage(parser: argparse.ArgumentParser, message: str) -> NoReturn:
    """Exit with one line instead of argparse's usage text. This replaces `parser.error`."""
    if message.startswith("unrecognized arguments"):
        words = message.split()[2:]
        if all(map(os.path.exists, words)):
            message += "; an option takes one path, so put a glob in quotes"
        else:
            message += suggestion(words, parser._option_string_actions)
    raise SystemExit(reject(ValueError(message)))


def suggestion(words: Iterable[str], known: Iterable[str]) -> str:
    """Return the suffix of an "unrecognized arguments" error: the most similar `known` options, or a pointer to --help."""
    options = (word.partition("=")[0].replace("_", "-") for word in words if word.startswith("--"))
    similar = [name for option in options for name in difflib.get_close_matches(option, known, 1, 0.8)]
    return f"; did you mean {', '.join(similar)}?" if similar else "; --help lists the options"


@contextmanager
def needed_directory(option: str, directory: str | Path) -> Iterator[None]:
    """Check that `directory` is writable, without creating it, and then run the block.

    An I/O error in the check or in the block is raised again with the option's name and a remedy.
    """
    try:
        path = Path(directory).absolute()
        tempfile.TemporaryFile(dir=next(ancestor for ancestor in (path, *path.parents) if ancestor.exists())).close()
        yield
    except Exception as error:
        # safetensors and tokenizers report I/O errors this way.
        if not isinstance(error, OSError) and "(os error" not in str(error):
            raise
        kind, cause = (type(error), error.strerror) if isinstance(error, OSError) else (OSError, str(error))
        raise kind(
            f"{option} {directory}: cannot be written: {cause}; choose a writable directory with room"
        ) from error


@contextmanager
def optional_file(path: Path) -> Iterator[None]:
    """Suppress errors in a block that writes a file which the run does not need. Warn once for each `path`."""
    try:
        yield
    except Exception as error:
        if path not in _reported:
            _reported.add(path)
            logger.warning("%s cannot be written, but the run does not need it: %r", path, error)


def save_traceback(error: BaseException, output_dir: str) -> str:
    """Append a traceback to the run's error.log. Return the message suffix " (details: PATH)", or "" if the write failed."""
    path = Path(output_dir, "error.log")
    with optional_file(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(cleaned("".join(traceback.format_exception(error))))
        return f" (details: {path})"
    return ""
