"""An export that replaces an earlier one, in a folder that also has files of the user."""

from pathlib import Path

import pytest

from trainer_hooks.frameworks.checkpoints.destinations import has_finished_export
from trainer_hooks.frameworks.rank import exports

INDEX = "model.safetensors.index.json"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(exports.dist, "get_rank", lambda: 0)
    monkeypatch.setattr(exports.dist, "broadcast_object_list", lambda objects, src: None)
    write(tmp_path / "hf", "old", shards=3)
    (tmp_path / "hf/notes.txt").write_text("mine")
    return tmp_path / "hf"


def write(folder, text, shards, error=None):
    with exports.staged_export(str(folder), "base") as staging:
        (staging / "adapter").mkdir(parents=True)
        for name in (INDEX, "adapter/weights", *(f"model-{number}.safetensors" for number in range(shards))):
            (staging / name).write_text(text)
        if error:
            raise error


def contents(folder):
    return sorted(path.read_text() for path in folder.parent.rglob("*") if path.is_file())


def test_a_failed_export_leaves_the_earlier_one_and_a_complete_one_replaces_only_that(folder):
    with pytest.raises(OSError, match="full"):
        write(folder, "new", shards=2, error=OSError("full"))
    assert contents(folder) == ["mine", *["old"] * 5]
    write(folder, "new", shards=2)
    assert contents(folder) == ["mine", *["new"] * 4]


def test_a_mixture_of_two_exports_never_counts_as_finished(folder, monkeypatch):
    states = set()

    def observed(change):
        def change_and_look(path, *given, **named):
            change(path, *given, **named)
            states.add((has_finished_export(folder), *(file.read_text() for file in folder.glob("*.safetensors"))))

        return change_and_look

    for name in ("rename", "unlink"):
        monkeypatch.setattr(Path, name, observed(getattr(Path, name)))
    write(folder, "new", shards=2)
    assert {state for state in states if state[0]} == {(True, "new", "new")} and len(states) > 4


def test_the_base_model_is_never_replaced(folder):
    with pytest.raises(ValueError, match="is --hf-checkpoint"), exports.staged_export(f"{folder}/.", str(folder)):
        pass
