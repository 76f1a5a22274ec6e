"""Finds the words of a hand-typed command line that argparse would drop: flags with underscores, and stray words."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Iterator, Mapping, Sequence

logger = logging.getLogger(__name__)


def with_dashes(word: str, known: Mapping[str, argparse.Action]) -> str:
    """Return `word`, but with dashes for underscores in its name if that makes it a `known` flag. vLLM accepts both."""
    name, equals, value = word.partition("=")
    dashed = name.replace("_", "-")
    return dashed + equals + value if name.startswith("--") and dashed in known else word


def spelling_problems(argv: Sequence[str], known: Mapping[str, argparse.Action]) -> Iterator[str]:
    """Yield a problem for each word that is neither a flag nor a value. Warn about `known` flags that have underscores."""
    values_left, follows_unknown_flag = 0, False
    for word in argv:
        if word.startswith("--"):
            name, equals, _ = with_dashes(word, known).partition("=")
            if not word.startswith(name):
                logger.warning("%s is read as %s", word.partition("=")[0], name)
            values_left = int(name in known and known[name].nargs != 0 and not equals)
            follows_unknown_flag = name not in known and not equals
        elif values_left:
            values_left = 0
        elif (meant := with_dashes(f"--{word.lstrip('-')}", known)).partition("=")[0] in known:
            yield f"the word {word.partition('=')[0]!r} belongs to no flag; did you mean {meant.partition('=')[0]}?"
        elif not follows_unknown_flag:  # An ignored flag of SGLang may have any number of values.
            yield f"the word {word!r} belongs to no flag; leave it out"
