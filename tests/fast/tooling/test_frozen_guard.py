"""A test outside the folders named `compat` fails if it reaches frozen code."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[1] / "support"
FROZEN = "class Old:\n    pass\n\ndef old():\n    return 1\n"
CALLS = """
from dist_utils import run_ranks

def call(*_):
    from package.compat.frozen.code import old
    return old()

def test_a_call():
    assert call() == 1

def test_a_second_call():
    assert call() == 1

def test_only_an_import():
    import package.compat.frozen.code

def test_a_call_in_a_rank():
    assert run_ranks(call, 1) == [1]
"""
CLASSES = "from package.compat.frozen.code import Old\n\ndef test_a_class():\n    assert Old()\n"


@pytest.mark.e2e
def test_calls_and_classes_are_noticed_outside_compat_only(tmp_path):
    files = {"package/compat/frozen/code.py": FROZEN, "compat/test_old.py": CALLS + CLASSES}
    files |= {"engine/test_calls.py": CALLS, "engine/test_classes.py": CLASSES}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    paths = os.pathsep.join([str(SUPPORT), str(tmp_path), os.environ.get("PYTHONPATH", "")])
    command = [sys.executable, "-m", "pytest", "-p", "frozen_guard", "compat", "engine"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": paths}, capture_output=True, text=True, timeout=280
    )
    failed = re.findall(r"(?m)^FAILED engine/\S+::(\w+)", done.stdout)
    assert failed == ["test_a_call", "test_a_second_call", "test_a_call_in_a_rank", "test_a_class"], done.stdout
    assert done.stdout.count("The test reaches compat/frozen: code.py:old.") >= 3
    assert "4 failed, 6 passed" in done.stdout


def test_the_guard_is_on(pytestconfig):
    assert pytestconfig.pluginmanager.has_plugin("frozen_guard")
