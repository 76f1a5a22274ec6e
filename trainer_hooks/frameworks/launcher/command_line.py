"""Tell the options that the user has typed before the script's name from the script's own.

The user's options go to the end of the command line, where argparse lets them win.
"""

from __future__ import annotations

from collections.abc import Sequence

#: The words before the script's name in this process's command.
typed_words: list[str] = []


def split_at_script(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words before the script's name, and the rest, which is empty if the command names no script."""
    scripts = (place for place, word in enumerate(argv) if word.endswith(".py") and not word.startswith("-"))
    place = next(scripts, len(argv))
    return list(argv[:place]), list(argv[place:])
