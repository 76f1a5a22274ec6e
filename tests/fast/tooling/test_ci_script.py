"""`.ci/run` fails if a part fails in either of its two processes, and says which releases had no checkout."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.selections import SELECTIONS

ROOT = Path(__file__).parents[3]
SCRIPT = (ROOT / ".ci/run").read_text()
#: Both processes run this in place of their parts. Its process substitution changes `$!`.
TAKE_PARTS = "take_parts() { mapfile lines < <(true); [[ $BASH_SUBSHELL != $failing ]]; }"


@pytest.mark.parametrize(("failing_subshell", "status"), [(0, 1), (1, 1), (2, 0)])
def test_a_failure_in_either_process_fails_the_run(failing_subshell, status):
    (side_by_side,) = re.findall(r"(?ms)^side_by_side\(\) \{.*?^\}", SCRIPT)
    code = f"failing={failing_subshell}\n{TAKE_PARTS}\n{side_by_side}\nside_by_side"
    assert subprocess.run(["bash", "-c", code], timeout=60).returncode == status


class Project:
    """A copy of the scripts, whose commands only record their calls. slime-v1 has a repository, and slime-v2 has none."""

    def __init__(self, folder):
        self.folder, self.cache, self.origin = folder, folder / "cache/megatron-rollout/checkouts", folder / "origin"
        shutil.copytree(ROOT / ".ci", folder / ".ci")
        commands = "tests/make_oldest_env.sh tests/hosts/make_env.sh tests/simulated_gpu/run .venv/slime-v1/bin/python"
        for name in (*commands.split(), "bin/python3", "bin/pytest", "bin/g++", "bin/micromamba", "origin/train.py"):
            self.record_calls_of(name)
        self.git("init")
        self.git("add", ".")
        self.git("commit", "-m", "tested")
        commit = self.git("rev-parse", "HEAD")
        self.git("commit", "-m", "later", "--allow-empty")
        (folder / "pins").mkdir()
        rows = f"slime-v1 file://{self.origin} {commit} megatron\nslime-v2 file://{folder}/none {commit} megatron\n"
        (folder / "pins/releases.txt").write_text(rows)
        selections = "ci simulator simulated tests -\nci first slime-v1 tests -\nci second slime-v2 tests -\n"
        (folder / ".ci/selections.txt").write_text(selections)

    def record_calls_of(self, name):
        (command := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        command.write_text(f'#!/bin/sh\necho "{name} $*" >>calls\n[ "{name}" != "$FAILING" ]\n')
        command.chmod(0o755)

    def git(self, *words):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *words]
        return subprocess.run(command, cwd=self.origin, capture_output=True, text=True, check=True).stdout.strip()

    def run(self, command, **variables):
        variables |= {"PATH": f"{self.folder}/bin:{os.environ['PATH']}", "XDG_CACHE_HOME": f"{self.folder}/cache"}
        return subprocess.run(
            command.split(), cwd=self.folder, env=variables, capture_output=True, text=True, timeout=60
        )

    def calls(self):
        return (self.folder / "calls").read_text()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_the_pinned_commit_is_cloned_once(project):
    assert project.run(".ci/checkout slime-v1").stdout == f"{project.cache}/slime-v1\n"
    shutil.rmtree(project.origin)
    assert project.run(".ci/run slime-v1", GITHUB_ACTIONS="true").returncode == 0
    assert f"make_env.sh slime-v1 .venv/slime-v1 {project.cache}/slime-v1\n" in project.calls()
    assert "--selection=first" in project.calls() and (project.cache / "slime-v1/train.py").exists()


def test_a_variable_comes_before_the_cache(project):
    assert project.run(".ci/checkout slime-v2", SLIME_V2_ROOT="origin").stdout == f"{project.origin}\n"
    assert not project.cache.exists()


def test_each_of_cis_selections_runs_once(project):
    shutil.copy(ROOT / ".ci/selections.txt", project.folder / ".ci")
    for name in (".ci/checkout", ".ci/test", "bin/python"):
        project.record_calls_of(name)
    assert project.run(".ci/run").returncode == 0
    expected = [row.name for row in SELECTIONS if row.check == "ci"]
    assert sorted(re.findall(r"(?m)^\.ci/test (\S+)", project.calls())) == sorted(expected)


@pytest.mark.parametrize(("variables", "status"), [({}, 0), ({"GITHUB_ACTIONS": "true"}, 1)])
def test_a_release_without_a_checkout_is_named_and_fails_only_on_github(project, variables, status):
    done = project.run(".ci/run side-by-side", **variables)
    assert done.returncode == status and done.stderr.endswith("did not run, because they have no checkout: slime-v2\n")
    assert "--selection=first" in project.calls() and os.listdir(project.cache) == ["slime-v1"]


@pytest.mark.parametrize(
    ("part", "variables", "message"),
    [
        ("slime-v1", {"SLIME_V1_ROOT": "bin"}, "SLIME_V1_ROOT is bin, which has no train.py"),
        ("slime-v2", {}, "is not a clone at the commit"),
        ("slime-v3", {}, "one of: slime-v1 slime-v2"),
        ("slime-v1", {"FAILING": "tests/hosts/make_env.sh"}, ""),
        ("slime-v1", {"FAILING": ".venv/slime-v1/bin/python"}, ""),
    ],
)
def test_a_wrong_checkout_or_a_failed_command_fails_everywhere(project, part, variables, message):
    shutil.copytree(project.origin, project.cache / "slime-v2")
    done = project.run(f".ci/run {part}", **variables)
    assert done.returncode and message in done.stderr
