"""Find the dumps of a recording, and read the settings that the launcher has saved in them."""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from trainer_hooks.events.formats import RUN_SETTINGS_FORMAT, check_format
from trainer_hooks.frameworks.rollouts.run_settings import COMMENT_KEY, Options, is_setting

#: The patterns for dumps in a directory, of slime, Miles or the built-in trainer. The first one with a match is used.
_DUMP_PATTERNS = ("*[0-9].pt", "rollout_data/*[0-9].pt", "*[0-9].jsonl", "*/*[0-9].pt")
_NUMBER = re.compile(r"(\d+)")


@dataclass(frozen=True)
class RunSettings:
    """The run's options and the measurements of one rollout, which the launcher has saved in that rollout's dump.

    Attributes:
        backend: The kind of engine that generated it.
        seconds: Its time, with tools and rewards.
        dropped_groups: How many finished groups a dynamic filter has dropped.
        may_wait: Whether the run had custom functions or remote rewards, which may take any part of `seconds`.
    """

    options: Options
    backend: str
    seconds: float
    dropped_groups: int
    may_wait: bool = True


def find_dumps(paths: Sequence[Path]) -> list[Path]:
    """Return `paths`, with each directory replaced by the rollout dumps in or below it.

    Raises ValueError if a directory has no dumps, or dumps of several recordings.
    """
    return [dump for path in paths for dump in (_dumps_in(path) if path.is_dir() else [path])]


def _dumps_in(directory: Path) -> list[Path]:
    for pattern in _DUMP_PATTERNS:
        dumps = [path for path in directory.glob(pattern) if not re.search(r"eval_\d+", path.name)]
        dumps.sort(key=lambda path: [int(number) for number in _NUMBER.findall(str(path))])
        # The paths of one recording differ only in the rollout's number.
        first_of_each = {_NUMBER.sub("", str(path)): path for path in reversed(dumps)}
        if len(first_of_each) > 1:
            examples = " and ".join(sorted(map(str, first_of_each.values()))[:3])
            raise ValueError(f"{directory}: it has several recordings, such as {examples}; give the dumps of one")
        if dumps:
            return dumps
    raise ValueError(f"{directory}: it has no dumps; record some rollouts with --save-debug-rollout-data")


def read_settings(dump: Path) -> RunSettings | None:
    """Read the settings that the launcher saved in a dump, or None if it has none. Raises ValueError for unusable ones."""
    try:
        with zipfile.ZipFile(dump) as archive:
            comment = archive.comment
    except (OSError, zipfile.BadZipFile):  # Reading the dump's samples will report this error.
        return None
    if COMMENT_KEY.encode() not in comment:
        return None
    try:
        saved = json.loads(comment)[COMMENT_KEY]
        check_format(saved["format"], RUN_SETTINGS_FORMAT, "their record")
        options = {name: list(map(str, values)) for name, values in saved["options"].items()}
        for name, values in options.items():
            # A recording may come from anyone, so it must not choose a program to run or a file to write.
            has_option = len(values) > 1 and any(value.startswith("--") for value in values)
            if name == "--sglang-python" or not is_setting(name) or has_option:
                raise ValueError(
                    f"{name} is not a setting that a dump may contain, or has another option among its values"
                )
        may_wait = bool(saved.get("may_wait", True))  # Earlier releases did not save it.
        seconds = float(saved["seconds"])
        return RunSettings(options, str(saved["backend"]), seconds, int(saved["dropped_groups"]), may_wait)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        problem = f"they lack {error}" if isinstance(error, KeyError) else error
        remedy = "or give --no-recorded-settings and your script's options"
        raise ValueError(f"{dump}: its settings cannot be used: {problem}; {remedy}") from error
