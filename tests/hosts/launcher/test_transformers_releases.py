"""A config means the same under the frameworks' release of transformers, the lowest that we accept, and the servers'."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import transformers
from framework_runs import PLAIN_PYTHON

from tests.chaos.testbed.train_host import outside

pytestmark = pytest.mark.only("slime")

ROOT = Path(__file__).parents[3]
SUPPORT = ROOT / "tests/fast/support"


def test_this_environment_has_the_lowest_release_that_we_accept():
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert f"transformers>={transformers.__version__}" in dependencies


def test_configs_mean_the_same_under_the_lowest_and_the_newest_release(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(SUPPORT)])
    import config_meanings

    paths = {"PYTHONPATH": f"{ROOT}:{ROOT / 'plugins'}"}
    command = [PLAIN_PYTHON, SUPPORT / "config_meanings.py"]
    given = json.dumps(config_meanings.configs())
    done = subprocess.run(command, input=given, env=outside() | paths, stdout=subprocess.PIPE, text=True, check=True)
    release, configs, newest = json.loads(done.stdout)
    assert release != transformers.__version__
    lowest = config_meanings.meanings(configs)
    assert {name: (lowest[name], newest[name]) for name in configs if lowest[name] != newest[name]} == {}
    assert [name for name in config_meanings.PUBLISHED if lowest[name] == config_meanings.REJECTED] == []
