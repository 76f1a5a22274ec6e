"""Test the parser of `RUN[:N]`, which `--from` and `export` share."""

import argparse

import pytest

from trainer_hooks.arguments import RunPoint, run_point


@pytest.fixture(autouse=True)
def runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a", "at-02:31"):
        (tmp_path / name).mkdir()


@pytest.mark.parametrize(
    ("text", "name", "rollout"),
    [
        ("a", "a", None),
        ("a/:0", "a", 0),
        ("a:0000003", "a", 3),
        ("at-02:31", "at-02:31", None),
        ("at-02:31:7", "at-02:31", 7),
        ("deleted:7", "deleted", 7),
        ("deleted:b", "deleted:b", None),
    ],
)
def test_a_run_and_its_rollout(tmp_path, text, name, rollout):
    assert run_point(text) == RunPoint(str(tmp_path / name), rollout) == run_point(str(run_point(text)))


@pytest.mark.parametrize("text", ["", ":3", "a:", "a:-1", "a:last", "a:1.5"])
def test_other_forms_are_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="RUN"):
        run_point(text)
