"""The record that each launch leaves in `launches/NNN.json` of its run, so that a colleague can see how the run was made.

A record holds no credentials. Nothing reads it to resume a run, so it may be missing or deleted.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from datetime import datetime
from pathlib import Path
from typing import Any

from megatron_rollout import __version__
from megatron_rollout.runtime.directories import write_atomically
from trainer_hooks.credentials import cleaned, cleaned_command, without_credentials
from trainer_hooks.failures import optional_file

#: The part of a framework's launch that `report` may publish.
FACTS_FILE = "run_facts.json"
#: Its layout has this key only if the run is meant to have no logprob mismatch at all.
TRUE_ON_POLICY = "true on-policy"
LAUNCHES = "launches"
_PACKAGES = ("torch", "megatron-core", "transformer-engine", "sglang", "ray")
#: The file of this process's launch, once it is written.
_current: list[Path] = []


@dataclass
class LaunchRecord:
    """One launch, which may be an automatic restart.

    Attributes:
        number: The NNN of its file, from 1.
        started: The local time in ISO 8601, with its offset.
        command: The command line, quoted for a shell. `directory` is its working directory.
        plan: The lines of its plan.
        data: The `path`, the number of `prompts` and the digest `content` of the training data, with its `shuffle` and
            `seed`. It is empty for a custom data source, and until the framework has read the data.
        versions: One "NAME VERSION" for each package.
        options: The text of every resolved option by its flag, except those that name the run's own directories.
    """

    number: int = 0
    started: str = ""
    is_restart: bool = False
    command: str = ""
    directory: str = ""
    plan: list[str] = field(default_factory=list)
    data: dict[str, Any] = field(default_factory=dict)
    versions: list[str] = field(default_factory=list)
    options: dict[str, str] = field(default_factory=dict)


def _files(run_dir: str | Path) -> list[Path]:
    files = (file for file in Path(run_dir, LAUNCHES).glob("*.json") if file.stem.isdecimal())
    return sorted(files, key=lambda file: int(file.stem))


def read_launches(run_dir: str | Path) -> list[LaunchRecord]:
    """Return the records of a run, oldest first, without any that cannot be read. Releases up to 0.8.0 wrote none."""
    records = []
    for file in _files(run_dir):
        with suppress(OSError, ValueError, TypeError):
            saved = dict(json.loads(file.read_bytes()))
            records.append(
                LaunchRecord(**{key.name: saved[key.name] for key in fields(LaunchRecord) if key.name in saved})
            )
    return records


def record_launch(
    run_dir: str | Path, plan: Sequence[str], options: Mapping[str, str], *framework: str, is_restart: bool = False
) -> None:
    """Write the next record of a run, for this process. The caller holds the run's lock. The run goes on if this fails.

    Args:
        framework: Its name and version, if there is one.
    """
    _current.clear()
    with optional_file(folder := Path(run_dir, LAUNCHES).absolute()):
        record = LaunchRecord(
            number=max((int(file.stem) for file in _files(run_dir)), default=0) + 1,
            started=datetime.now().astimezone().isoformat(timespec="seconds"),
            is_restart=is_restart,
            command=shlex.join(cleaned_command(sys.orig_argv)),
            directory=os.getcwd(),
            plan=cleaned(list(plan)),
            versions=installed_versions(*framework),
            options=without_credentials(dict(sorted(options.items()))),
        )
        folder.mkdir(parents=True, exist_ok=True)
        _write(file := folder / f"{record.number:03d}.json", asdict(record))
        _current.append(file)


def record_data(data: Mapping[str, Any]) -> None:
    """Add the training data to the record of this process's launch."""
    for file in _current:
        with optional_file(file):
            _write(file, json.loads(file.read_bytes()) | {"data": without_credentials(data)})


def print_record_path() -> None:
    """Say where the record of this process's launch is, if it has one."""
    for file in _current:
        with suppress(OSError):  # The output may be a file on a full disk.
            print(f"The plan, the command and the options of this launch are in {file}", file=sys.stderr)


def installed_versions(*framework: str) -> list[str]:
    """Return "NAME VERSION" for this package, the `framework`, Python and the main libraries."""
    versions = [f"megatron-rollout {__version__}", *framework, f"Python {platform.python_version()}"]
    for package in _PACKAGES:
        with suppress(importlib.metadata.PackageNotFoundError):
            versions.append(f"{package} {importlib.metadata.version(package)}")
    return versions


def _write(file: Path, record: Mapping[str, Any]) -> None:
    write_atomically(file, json.dumps(record, indent=2) + "\n")
