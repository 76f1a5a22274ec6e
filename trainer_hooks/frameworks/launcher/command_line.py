"""Tell the options that the user has typed from the script's own, so that the script replaces none of them.

Options before the script's name are the user's. They go to the end of the command line, where argparse lets them win.
Releases up to 0.7.0 had --run-dir after that name, and the user's other options beside it. Those keep their place.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from megatron_rollout.config.flags import raise_if
from trainer_hooks.frameworks.options.args import RUN_DIR

#: A script has each of these once, and so the options beside --run-dir end where the first of them stands.
_OF_SCRIPTS = """--actor-num-nodes --actor-num-gpus-per-node --swiglu --num-layers --hf-checkpoint --ref-load --prompt-data
    --rollout-batch-size"""
#: Each value of these counts, and not only the last.
_REPEATABLE = ("--inject-fault", "--rollout-sample-hook-path")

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


def for_job(words: Sequence[str]) -> list[str]:
    """Return the options that end the command of a Python launch script's job. They follow --run-dir, as the user's."""
    run_dir = dict(options_in(words)).get(RUN_DIR)
    return [RUN_DIR, *run_dir, *words] if run_dir and words[0] != RUN_DIR else list(words)


def users_options() -> dict[str, list[str]]:
    """Return the values of the options before the script's name, and of those that follow a --run-dir after it.

    Raises:
        ConfigError: A later option would replace one that stands beside --run-dir.
    """
    typed = dict(options_in(typed_words))
    options = options_in(sys.argv[1 : len(sys.argv) - len(typed_words)])
    groups = [group for group in _groups(options) if RUN_DIR in dict(group)]
    last, beside = dict(options), dict(option for group in groups for option in group)
    script = os.path.basename(sys.argv[0])
    raise_if(
        f"{Option(flag, values)} stands beside {RUN_DIR}, but a later {Option(flag, last[flag])} would replace it. Put "
        f"{RUN_DIR} and your own options before {script}, where they win"
        for flag, values in beside.items()
        if values != last[flag] and flag not in (*typed, *_REPEATABLE)
    )
    following = (group[[flag for flag, _ in group].index(RUN_DIR) :] for group in groups)
    return dict(option for group in following for option in group) | typed


def _groups(options: Sequence[Option]) -> Iterator[list[Option]]:
    """Split a command line at the options that only the script can have given."""
    counts = Counter(flag for flag, _ in options)
    group: list[Option] = []
    for option in options:
        if option.flag in _OF_SCRIPTS.split() and counts[option.flag] == 1:
            yield group
            group = []
        else:
            group.append(option)
    yield group
