"""The launcher refuses the real package miles-rl, which slime's environment has, and the real pull request 2542."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("the package miles-rl", marks=pytest.mark.only("slime"), id="package"),
        pytest.param("pull request 2542", marks=pytest.mark.only("miles-stand-in"), id="pull-request"),
    ],
)
@pytest.mark.parametrize("script", ["print('started')", "print('started')  # execute_train"], ids=["train", "launch"])
def test_the_script_does_not_start(tmp_path, name, script):
    (tmp_path / "script.py").write_text(script)
    command = [sys.executable, "-m", "trainer_hooks.miles", tmp_path / "script.py"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=280)
    assert run.returncode != 0 and "started" not in run.stdout and "Traceback" not in run.stderr, run.stderr
    assert name in run.stderr and "check out the tag v0.1.0" in run.stderr
