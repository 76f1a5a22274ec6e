"""Test that runs preserve the user's files in their output directories."""

from __future__ import annotations

from pathlib import Path

import pytest

from megatron_rollout.runtime.directories import STAGING, claim, publish, replacing, stage


def save(directory: Path, **files: str) -> None:
    stage(directory)
    for name, text in files.items():
        (directory / STAGING / name).write_text(text)
    publish(directory, last="index")


def visible(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir() if not path.name.startswith(".")}


def test_only_previously_published_files_are_removed(tmp_path: Path) -> None:
    save(tmp_path, index="1", part1="old", config="c")
    (tmp_path / "notes").write_text("mine")
    (tmp_path / "part2").write_text("mine, too")
    save(tmp_path, index="2", part2="new", config="c")
    assert visible(tmp_path) == {"index": "2", "part2": "new", "config": "c", "notes": "mine", "part2.1": "mine, too"}


def test_an_interrupted_save_keeps_the_previous_files(tmp_path: Path) -> None:
    save(tmp_path, index="1", part1="old")
    stage(tmp_path)
    (tmp_path / STAGING / "part2").write_text("half")
    assert visible(tmp_path) == {"index": "1", "part1": "old"}
    save(tmp_path, index="3", part3="new")
    assert visible(tmp_path) == {"index": "3", "part3": "new"}


def test_a_directory_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()  # A freshly formatted disk has this directory.
    claim(tmp_path)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "thesis.txt").write_text("mine")
    with pytest.raises(ValueError, match="neither empty nor written by a run: it contains thesis.txt"):
        claim(tmp_path / "other")


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt])
def test_a_failed_replacement_keeps_the_old_file_and_frees_its_space(tmp_path, error):
    (tmp_path / "state.pt").write_text("old")
    with pytest.raises(error), replacing(tmp_path / "state.pt") as file:
        file.write(b"half")
        raise error
    assert visible(tmp_path) == {"state.pt": "old"}
