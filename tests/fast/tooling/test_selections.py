"""Every test runs in a check, and a check fails for a test that would not."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.image.cases import CASES
from tests.selections import ROOT, SELECTIONS

#: Stand-ins for the tests of tests/fast and tests/hosts, by their marks.
MARKS = {
    "fast": {"job": "e2e", "long": "slow", "browser": "machine"},
    "hosts": {
        "quick": "contract",
        "long": "slow",
        "of_miles": "only('miles')",
        "of_slimes_main": "only('slime-main')",
        "also_of_slimes_main": "only('slime')",
        "layers": "transformer_engine",
    },
}


def test_every_test_file_is_in_a_folder_that_a_check_collects():
    folders = tuple(f"{ROOT}/{row.folder}/" for row in SELECTIONS)
    assert [path for path in (ROOT / "tests").rglob("test_*.py") if not str(path).startswith(folders)] == []


def test_every_case_for_the_images_is_rehearsed():
    """tests/image collects only the cases of its own release, so the plugin would not see that of another."""
    rehearsed = [row for row in SELECTIONS if row.folder == "tests/image" and row.marks == "not real_gpu"]
    releases = [row.release.replace("-", " ") for row in rehearsed]
    for case in CASES:
        assert any(release.startswith(name.lower()) for release in releases for name in case.releases), case.name


@pytest.fixture
def select(tmp_path):
    """Run a selection in a project that has the real table, the tests of `MARKS`, and the file `more`."""
    for name in (".ci/selections.txt", "tests/selections.py", "tests/__init__.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    for folder, marks in MARKS.items():
        tests = "".join(f"@pytest.mark.{mark}\ndef test_{name}(): ...\n" for name, mark in marks.items())
        (tmp_path / "tests" / folder).mkdir()
        (tmp_path / f"tests/{folder}/test_{folder}.py").write_text(f"import pytest\n{tests}")

    def select(name, more=""):
        (folder,) = (row.folder for row in SELECTIONS if row.name == name)
        (tmp_path / folder / "test_more.py").write_text(f"import pytest\n{more}")
        command = [sys.executable, "-m", "pytest", "-p", "tests.selections", f"--selection={name}", "-v", folder]
        variables = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60)

    return select


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("slow", ["long", "browser"]),
        ("slime-slow", ["long"]),
        ("miles", ["long", "of_miles"]),
        ("miles-te", ["layers"]),
        ("slime-main", ["of_slimes_main"]),
    ],
)
def test_a_selection_takes_what_those_above_it_leave(select, name, expected):
    assert re.findall(r"::test_(\w+) PASSED", select(name).stdout) == expected


def test_a_test_that_no_check_selects_is_an_error(select):
    done = select("slime-contract", "@pytest.mark.only('slime')\n@pytest.mark.only('miles')\ndef test_lost(): ...")
    assert done.returncode and re.search(r"No check runs these tests.*\n\S+::test_lost\s*$", done.stderr)


@pytest.mark.parametrize(
    ("name", "more", "passes"),
    [
        ("fast", "@pytest.mark.machine\ndef test_it(): pytest.skip()", True),
        ("slow", "@pytest.mark.machine\ndef test_it(): pytest.skip()", False),
        ("fast", "def test_it(): pytest.skip()", False),
        ("fast", "pytest.importorskip('not_installed')", False),
    ],
)
def test_only_ci_may_skip_a_test_and_only_for_its_machine(select, name, more, passes):
    done = select(name, more)
    assert (done.returncode == 0) == passes, done.stdout
