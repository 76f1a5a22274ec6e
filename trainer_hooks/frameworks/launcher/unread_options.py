"""Refuse the words of a command line that the framework ignores. slime's parsers each skip what they do not know."""

from __future__ import annotations

import contextlib
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.failures import suggestion


@contextlib.contextmanager
def used_parsers() -> Iterator[list[ArgumentParser]]:
    """Provide a list that collects the parsers that run in this block, including those that a fork has added."""
    parsers: list[ArgumentParser] = []
    with contextlib.ExitStack() as until:

        @wrapper_of(ArgumentParser, "parse_known_args", until=until)
        def collect(original: Original, parser: ArgumentParser, *given: object, **named: object) -> Any:
            """Learn which parsers read the command line."""
            parsers.append(parser)
            return original(parser, *given, **named)

        yield parsers


def refuse_unknown(
    argv: Sequence[str], main_parsers: Sequence[ArgumentParser], used: Sequence[ArgumentParser], framework: str
) -> None:
    """Raise ConfigError for the words that no parser reads, such as a misspelled option or a value after a switch.

    Args:
        main_parsers: The parsers whose results the run gets.
        used: The result of `used_parsers`. Some only peek at a few options, so a shortened name does not count there.
    """
    helpers = [parser for parser in used if parser not in main_parsers]
    for parser in helpers:
        parser.allow_abbrev = False
    unread = list(argv)
    for parser in (*main_parsers, *helpers):
        _, unread = parser.parse_known_args(unread)
    if words := [word for word in unread if word.strip()]:  # A script's empty variable can leave an empty word.
        # Only names are shown, as the value of a misspelled option may be a secret.
        names = [word.partition("=")[0] for word in words if word.startswith("--")] or words
        known = [name for parser in (*main_parsers, *helpers) for name in parser._option_string_actions]
        problem = f"{framework} does not know {', '.join(names)} and would ignore it"
        raise ConfigError([problem + suggestion(names, known)])
