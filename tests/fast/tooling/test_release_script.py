"""`.ci/release` runs each step once, and passes only if all have passed without a skip."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.fixture
def release(tmp_path):
    """Run a copy of the script, in which the shell code `python` takes the place of every command of the project."""

    def run(python, *steps):
        for folder in (".ci", "pins"):
            shutil.copytree(ROOT / folder, tmp_path / folder)
        (tmp_path / "python3").write_text(f'#!/bin/bash\necho "$*" >>calls\n{python}')
        (tmp_path / "python3").chmod(0o755)
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "GIT_ALLOW_PROTOCOL": "file"}
        return subprocess.run(
            [".ci/release", *steps], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60
        )

    return run


@pytest.mark.parametrize(
    ("python", "results"),
    [
        ("echo '=== 2 passed, 1 deselected in 1s ==='", ["passed", "passed"]),
        ("echo '=== 2 passed, 1 skipped in 1s ==='; seq 100", ["FAILED", "FAILED"]),
        ("[[ $* != *simulate.py* ]]", ["FAILED", "passed"]),  # That is the first of the step's two commands.
    ],
)
def test_a_failed_command_or_a_skip_fails_its_step_and_the_next_still_runs(release, python, results):
    done = release(python, "recovery", "manual")
    assert re.findall(r": (\w+) after", done.stdout) == results
    assert done.returncode == ("FAILED" in results)


@pytest.mark.parametrize(("steps", "message"), [(["manual", "other"], "The steps are: "), ([], "SLIME_V0_4_0_ROOT")])
def test_an_unknown_step_or_a_missing_checkout_is_an_error_before_any_step(release, tmp_path, steps, message):
    done = release("", *steps)
    assert done.returncode and message in done.stderr and not (tmp_path / "calls").exists()
