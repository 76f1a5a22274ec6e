"""The commands in docs/trial.md write what the report reads, and remove only their own files."""

import re
import subprocess
from pathlib import Path

import pytest

from trainer_hooks.report import trial_report as report

DOCS = Path(__file__).parents[3] / "docs"


def test_the_trial_writes_the_files_that_the_report_reads():
    manual = (DOCS / "trial.md").read_text()
    for _, _, inputs in report.CHECKS:
        for name, step in inputs.items():
            section = manual.partition(f"\n## {step}. ")[2].partition("\n## ")[0]
            assert f"$TRIAL/{name}" in section or f"\ntrial {name.removesuffix('.log')} " in section


@pytest.mark.parametrize(
    ("call", "removed"),
    [
        ("trial cells --num-rollout 3", "my trial/cells"),
        ("trial real", None),
        ("trial ''", None),
        ("trial", None),
        ("trial .", None),
        ("trial ..", None),
        ("TRIAL= trial $PWD/other", None),
        ("unset TRIAL; trial $PWD/other", None),
    ],
)
def test_repeating_a_step_removes_its_own_scratch_directory_and_nothing_else(tmp_path, call, removed):
    """`rm` is only recorded here. The launcher has marked all folders but `real`, which is a user's."""
    for folder in ("my trial/cells", "my trial/plain", "my", "other"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / ".scratch").touch()
    (tmp_path / "my trial/real").mkdir()
    function = re.search(r"(?ms)^trial\(\) \(.*?^\)$", (DOCS / "trial.md").read_text())[0]
    stubs = """launch() { :; }; tee() { :; }; rm() { printf '%s\\n' "$@"; }"""
    script = f'{stubs}\n{function}\nTRIAL="$PWD/my trial"\n{call}'
    output = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True).stdout
    assert output.splitlines() == (["-rf", str(tmp_path / removed)] if removed else [])
