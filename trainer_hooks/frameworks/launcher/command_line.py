"""Tell the options that the user has typed before the script's name from the script's own.

The user's options go to the end of the command line, where argparse lets them win.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

#: The words before the script's name in this process's command.
typed_words: list[str] = []


class Option(NamedTuple):
    flag: str
    values: list[str]

    def __str__(self) -> str:
        return shlex.join([self.flag, *self.values])


def split_at_script(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words before the script's name, and the rest, which is empty if the command names no script."""
    scripts = (place for place, word in enumerate(argv) if word.endswith(".py") and not word.startswith("-"))
    place = next(scripts, len(argv))
    return list(argv[:place]), list(argv[place:])


def options_in(words: Sequence[str]) -> list[Option]:
    """Group the words of a command line into options, in their order."""
    options = [Option("", [])]
    for word in words:
        if word.startswith("--"):
            flag, has_value, value = word.partition("=")
            options.append(Option(flag, [value] * len(has_value)))
        else:
            options[-1].values.append(word)
    return options[1:]
