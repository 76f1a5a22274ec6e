"""`.ci/release` runs each step once, several at a time, and passes only if all have passed."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.selections import SELECTIONS

ROOT = Path(__file__).parents[3]


@pytest.fixture
def release(tmp_path):
    """Run a copy of the script, in which the shell code `code` takes the place of Python and of `.ci/test`."""

    def run(code, *steps):
        for folder in (".ci", "pins"):
            shutil.copytree(ROOT / folder, tmp_path / folder)
        for command in (tmp_path / "python3", tmp_path / ".ci/test"):
            command.write_text(f'#!/bin/bash\necho "$*" >>calls\n{code}')
            command.chmod(0o755)
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "GIT_ALLOW_PROTOCOL": "file"}
        return subprocess.run(
            [".ci/release", *steps], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60
        )

    return run


@pytest.mark.parametrize(
    ("code", "failed"),
    [
        ("", []),
        ("false", ["recovery", "slow", "fast-oldest"]),
        ("[[ $* != *simulate.py* ]]", ["recovery"]),  # That is the first of the step's two commands.
    ],
)
def test_a_failed_command_fails_its_step_and_the_others_still_run_once(release, code, failed):
    steps = ["recovery", "slow", "fast-oldest"]
    done = release(code, *steps)
    results = re.findall(r"(\S+): (\w+) after", done.stdout)
    assert sorted(results) == sorted((step, "FAILED" if step in failed else "passed") for step in steps)
    assert done.returncode == bool(failed) and done.stderr.split()[3:] == failed


def test_two_steps_run_at_the_same_time(release):
    wait_for_both = 'touch "$1"; timeout 30 sh -c "until [ -e slow -a -e fast-oldest ]; do sleep 0.01; done"'
    assert release(wait_for_both, "slow", "fast-oldest").returncode == 0


def test_an_unknown_step_is_an_error_that_lists_a_step_for_each_selection(release, tmp_path):
    done = release("", "slow", "other")
    assert done.returncode and not (tmp_path / "calls").exists()
    steps = done.stderr.partition("The steps are: ")[2].split()
    assert {row.name for row in SELECTIONS if row.check != "ci"} < set(steps)


def test_a_missing_checkout_is_an_error_before_any_step(release, tmp_path):
    done = release("")
    assert done.returncode and "SLIME_V0_4_0_ROOT" in done.stderr and not (tmp_path / "calls").exists()
