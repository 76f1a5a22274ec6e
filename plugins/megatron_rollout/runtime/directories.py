"""Lock output directories and publish files into them without overwriting the user's own files."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, BinaryIO

_LOCK = ".lock"
# This file lists the files that `publish` wrote into a directory.
_RECORD = ".saved.json"
#: The subdirectory in which files are collected before they are published.
STAGING = ".saving"
#: A directory with only these entries counts as empty.
_IGNORED = (_LOCK, "lost+found")


def lock(directory: Path) -> IO[bytes]:
    """Lock `directory` against other runs until the returned file is closed or this process exits.

    Raises:
        BlockingIOError: Another run holds the lock.
    """
    file = open(directory / _LOCK, "ab")  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    except OSError:  # This file system does not support locks.
        pass
    return file


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Open a file that replaces the one at `path`, so that a crash leaves either its old or its new contents."""
    partial = path.with_name(f"{path.stem}.partial")
    try:
        with open(partial, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, path)
    except BaseException:
        partial.unlink(missing_ok=True)  # On a full disk, the partial file would hold the last free blocks.
        raise


def write_atomically(path: Path, text: str) -> None:
    """Replace the file at `path` with `text`. See `replacing`."""
    with replacing(path) as file:
        file.write(text.encode())


def write_private(path: Path, text: str) -> None:
    """Replace the file at `path` with a new one that only its owner can read."""
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text)


def set_aside(path: Path) -> None:
    """Rename `path`, if it exists, to the first free name among PATH.1, PATH.2 and so on."""
    if path.exists():
        names = (path.with_name(f"{path.name}.{number}") for number in itertools.count(1))
        path.rename(next(name for name in names if not name.exists()))


def claim(directory: Path) -> None:
    """Mark `directory` as a target for `publish`. Raise ValueError if it has files and no run has written it."""
    directory.mkdir(parents=True, exist_ok=True)
    if (directory / _RECORD).exists():
        return
    if existing := sorted(path.name for path in directory.iterdir() if path.name not in _IGNORED):
        raise ValueError(
            f"{directory} is neither empty nor written by a run: it contains {', '.join(existing[:3])}; "
            "choose an empty directory"
        )
    _write_record(directory, [])


def stage(directory: Path) -> None:
    """Claim `directory` and create an empty `STAGING` subdirectory in it."""
    claim(directory)
    path = directory / STAGING
    if path.exists():  # Left by an interrupted save.
        shutil.rmtree(path)
    path.mkdir()


def publish(directory: Path, *, last: str) -> None:
    """Move the staged files into `directory`, and remove the previously published ones.

    The file named `last` moves last, so a reader that opens it first finds the files it refers to, provided that their
    names are new. User files with conflicting names are set aside.
    """
    path = directory / STAGING
    names = sorted((staged.name for staged in path.iterdir()), key=lambda name: name == last)
    before = json.loads((directory / _RECORD).read_text())
    for name in set(names).difference(before):
        set_aside(directory / name)
    _write_record(directory, {*before, *names})
    for name in names:
        os.replace(path / name, directory / name)
    for name in set(before).difference(names):
        (directory / name).unlink(missing_ok=True)
    _write_record(directory, names)
    path.rmdir()


def _write_record(directory: Path, files: Iterable[str]) -> None:
    write_atomically(directory / _RECORD, json.dumps(sorted(files)))


#: Weight versions kept on disk. Readers may still be opening the one before the newest.
_KEPT = 2
_NUMBER = re.compile(r"v0*(\d+)$")


def directory_of(root: str | Path, version: int) -> Path:
    return Path(root) / f"v{version:09d}"


def versions(root: str | Path) -> list[int]:
    """List the complete weight versions under `root` in ascending order."""
    if not Path(root).is_dir():
        return []
    matches = [_NUMBER.match(path.name) for path in Path(root).iterdir() if path.is_dir()]
    return sorted(int(match[1]) for match in matches if match)


def remove_old(root: str | Path, kept: int = _KEPT) -> None:
    """Remove all but the newest `kept` weight versions. Each is renamed first, so readers never see a partial one."""
    on_disk = versions(root)
    for version in on_disk[: len(on_disk) - kept]:
        path = directory_of(root, version)
        hidden = path.with_name(f"{path.name}.removed")
        shutil.rmtree(hidden, ignore_errors=True)
        try:
            os.rename(path, hidden)
        except FileNotFoundError:  # Another process has already removed it.
            continue
        shutil.rmtree(hidden, ignore_errors=True)
