""".ci/release repeats a step only if its files have changed, and counts only clean passes."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests/release"))

import release_steps  # noqa: E402

# The check kills all descendants of its process after a step, so it gets a process of its own, in a small repository.
STEPS = """
from collections import namedtuple
Step = namedtuple("Step", "name minutes depends_on command")
CHECKOUTS = {"SLIME_ROOT": ("--slime", "a checkout of slime")}
ENVIRONMENTS = {"project": "true", "slime": 'mkdir -p "$ENVS/slime" && ls "$SLIME_ROOT"'}
STEPS = (
    Step("unit", 0.03, ("source/",), "echo $SEED >>../seeds; source ../behavior"),
    Step("host", 1, ("other/",), 'ls "$ENVS/slime/"'),
)
"""


@pytest.fixture
def release(tmp_path):
    repository = tmp_path / "repository"
    files = {
        name: (ROOT / name).read_text() for name in ("tests/release/release_check.py", "benchmarks/step_runner.py")
    }
    files |= {"tests/release/release_steps.py": STEPS, "source/a": "", "other/a": "", "benchmarks/results/a": ""}
    for name, text in files.items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text)
    subprocess.run(["git", "init", "-q", repository], check=True)

    def release(*options, behavior="echo '== 3 passed in 1s =='"):
        (tmp_path / "behavior").write_text(behavior)
        command = [sys.executable, "-BS", "tests/release/release_check.py", "--work", tmp_path / "work", *options]
        done = subprocess.run(command, cwd=repository, capture_output=True, text=True, timeout=60)
        assert done.returncode in (0, 1), done.stderr
        return done.returncode, dict(re.findall(r"(?m)^(unit|host) +([a-z ]*[a-z])", done.stdout))

    return release


def test_a_step_runs_again_only_when_its_files_change(release, tmp_path):
    assert release("--status") == (1, {"unit": "not run", "host": "not run"})
    assert release() == (1, {"unit": "passed", "host": "not run"}), "the checkout is missing"
    assert release("--slime", tmp_path) == (0, {"unit": "passed", "host": "passed"})
    (tmp_path / "repository/source/new").write_text("untracked")
    assert release("--status") == (1, {"unit": "outdated", "host": "passed"})
    assert release() == (0, {"unit": "passed", "host": "passed"})
    first, second = (tmp_path / "seeds").read_text().split()
    assert first != second
    assert (
        json.loads((tmp_path / "repository/benchmarks/results/release.json").read_text())["unit"]["counts"]
        == "3 passed"
    )


def test_a_pass_after_a_failure_is_no_pass(release):
    assert release("--only", "unit", behavior="false") == (1, {"unit": "failed"})
    assert release("--only", "unit") == (1, {"unit": "failed"})
    for _ in range(2):
        assert release("--only", "unit", "--again") == (1, {"unit": "passed on retry"})


@pytest.mark.parametrize(
    ("behavior", "verdict"),
    [
        ("echo '2 passed, 1 skipped in 1s'", "partly skipped"),
        ("echo '2 passed, 1 skipped in 1s'; seq 100", "partly skipped"),
        pytest.param("exec sleep 60", "out of time", marks=pytest.mark.e2e),
    ],
)
def test_a_skip_or_a_timeout_is_no_pass(release, behavior, verdict):
    assert release("--only", "unit", behavior=behavior) == (1, {"unit": verdict})


def test_the_steps_cover_every_part_of_ci():
    (parts,) = re.findall(r"set -- (.*)", (ROOT / ".ci/run").read_text())
    assert [step.command for step in release_steps.STEPS if step.name.startswith("ci-")] == [
        f".ci/run {part}" for part in parts.split()
    ]


def test_every_benchmark_and_recipe_is_a_step_here_or_on_a_gpu():
    commands = "".join(step.command for step in release_steps.STEPS) + (ROOT / "benchmarks/run_gpu.py").read_text()
    scripts = [*ROOT.glob("benchmarks/bench_*.py"), *ROOT.glob("docs/recipes/sums*.py")]
    assert {path.name for path in scripts if path.name not in commands} == {"bench_packing.py"}  # It is an alias.


def test_the_steps_depend_on_paths_that_exist():
    paths = {path for step in release_steps.STEPS for path in step.depends_on}
    assert [path for path in paths if not (ROOT / path).exists()] == []
