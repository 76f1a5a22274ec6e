"""The launcher refuses the real package miles-rl, which brings the Megatron of slime v0.3.1's environment."""

import subprocess
import sys

import pytest


@pytest.mark.only("slime-v0.3.1")
@pytest.mark.parametrize("script", ["print('started')", "print('started')  # execute_train"], ids=["train", "launch"])
def test_the_script_does_not_start(tmp_path, script):
    (tmp_path / "script.py").write_text(script)
    command = [sys.executable, "-m", "trainer_hooks.miles", tmp_path / "script.py"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=280)
    assert run.returncode != 0 and "started" not in run.stdout and "Traceback" not in run.stderr, run.stderr
    assert "the package miles-rl" in run.stderr and "check out the tag v0.1.0" in run.stderr
