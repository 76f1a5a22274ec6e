"""Make a stand-in for Miles v0.1.1 from the head of pull request 2542, which the launcher refuses as it is."""

import importlib
from pathlib import Path

from slime_forks import copy_of


def write_stand_in(directory):
    """Copy this environment's Miles and its `train.py` into `directory`, without the name that no release has."""
    package = Path(next(iter(importlib.import_module("miles").__path__)))
    for file in copy_of(package, directory).rglob("*.py"):
        file.write_text(file.read_text().replace("_RetryableWeightUpdateError", "_UpdateError"))
    (directory / "train.py").write_text(package.with_name("train.py").read_text())


def accept_as_stand_in(monkeypatch):
    """Let the launcher of this process and its forks take this environment's Miles for v0.1.1."""
    monkeypatch.setattr("trainer_hooks.frameworks.releases.miles_version._is_pull_request", lambda: False)
