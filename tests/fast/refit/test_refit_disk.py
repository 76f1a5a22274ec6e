"""During concurrent writes, a reader gets one complete weight version or an error."""

from __future__ import annotations

import json
import os
import re
import shutil
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from megatron_rollout.model import checkpoint
from megatron_rollout.model.checkpoint import INDEX, HFReader
from megatron_rollout.refit.transports import DiskTransfer, VersionGone, open_version
from megatron_rollout.runtime.directories import directory_of, remove_old, versions

FILES, ROWS = 4, 4000


def _write(path: Path, value: int) -> None:
    """Write a version to a temporary directory, and rename it over `path`."""
    partial, replaced = path.with_name(path.name + ".partial"), path.with_name(path.name + ".replaced")
    partial.mkdir(parents=True)
    names = [f"part-{i}" for i in range(FILES)]
    for name in names:
        save_file({name: torch.full((ROWS, 8), float(value))}, partial / f"{name}.safetensors")
    (partial / INDEX).write_text(json.dumps({"weight_map": {n: f"{n}.safetensors" for n in names}}))
    if path.exists():
        os.rename(path, replaced)
    os.rename(partial, path)
    shutil.rmtree(replaced, ignore_errors=True)


def _values(read: HFReader) -> set[float]:
    return {float(v) for name in read.files for v in read(name, 0, 0, ROWS).unique()}


def test_a_slow_reader_finishes_with_its_version(tmp_path: Path) -> None:
    for version in (1, 2):
        _write(directory_of(tmp_path, version), version)
    slow = open_version(directory_of(tmp_path, 1))
    assert float(slow("part-0", 0, 0, 1)[0, 0]) == 1
    for version in (3, 4):
        _write(directory_of(tmp_path, version), version)
        remove_old(tmp_path)
    assert versions(tmp_path) == [3, 4] and sorted(p.name for p in tmp_path.iterdir()) == ["v000000003", "v000000004"]
    assert _values(slow) == {1}
    with pytest.raises(VersionGone, match=r"version 0*1 cannot be read .*the newest one there is version 4"):
        open_version(directory_of(tmp_path, 1))


def test_a_later_version_with_the_same_inode_number_is_noticed(tmp_path: Path, monkeypatch) -> None:
    """File systems such as ext4 give a new directory the inode number of a removed one."""
    path, open_file = tmp_path / "weights", checkpoint._safe_open
    _write(path, 1)
    inode = path.stat().st_ino

    def replace_and_open(file: Path) -> Any:
        if file.name == "part-0.safetensors":  # Once a file is open, its directory keeps its inode.
            _write(path, 2)
        if file.name == "part-1.safetensors":
            for version in range(3, 20):
                _write(path, version)
                if path.stat().st_ino == inode:
                    break
        return open_file(file)

    monkeypatch.setattr(checkpoint, "_safe_open", replace_and_open)
    with pytest.raises(VersionGone, match="replaced by another version while it was opened"):
        open_version(path)


@pytest.mark.parametrize("in_place", [False, True], ids=["a directory a version", "one directory, replaced"])
def test_versions_are_never_mixed(tmp_path: Path, in_place: bool) -> None:
    """Readers keep opening versions while those are written and removed."""
    done = threading.Event()
    read, late, wrong = [0], [0], []

    def path(version: int) -> Path:
        return tmp_path / "weights" if in_place else directory_of(tmp_path, version)

    def reader() -> None:
        while not done.is_set():
            newest = 0 if in_place else (versions(tmp_path) or [0])[-1]
            try:
                values = _values(open_version(path(newest)))
            except VersionGone as error:
                late[0] += 1
                if not in_place and not re.search(r"version \d+ cannot be read .*there is version \d+", str(error)):
                    wrong.append(str(error))
                continue
            read[0] += 1
            if len(values) != 1 or (not in_place and values != {newest}):
                wrong.append(f"version {newest}: {values}")

    _write(path(1), 1)
    threads = [threading.Thread(target=reader) for _ in range(2)]
    for thread in threads:
        thread.start()
    until, version = time.monotonic() + 100, 1
    while (version < 20 or read[0] < 10) and time.monotonic() < until:
        version += 1
        _write(path(version), version)
        if not in_place:
            remove_old(tmp_path)
    done.set()
    for thread in threads:
        thread.join(60)
    assert not wrong
    assert read[0] > 0


def test_versions_of_an_earlier_run_are_ignored(tmp_path: Path) -> None:
    for version in (1, 40):
        _write(directory_of(tmp_path, version), version)
    DiskTransfer(name="reader", directory=str(tmp_path))
    assert versions(tmp_path) == [1, 40]
    first = SimpleNamespace(rank=lambda: 0)
    trainer: Any = SimpleNamespace(groups=SimpleNamespace(dp_cp=first, tp=first, pp=first))
    DiskTransfer(name="writer", directory=str(tmp_path), source=trainer)
    assert versions(tmp_path) == []
