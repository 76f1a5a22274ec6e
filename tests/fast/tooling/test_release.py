""".ci/release repeats a step only if its files have changed, and counts only clean passes."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
sys.path[:0] = str(ROOT / "tests/release"), str(ROOT / "benchmarks")

import check_inputs  # noqa: E402
import release_check  # noqa: E402
import release_steps  # noqa: E402

# The check kills all descendants of its process after a step, so it gets a process of its own, in a small repository.
STEPS = """
from collections import namedtuple
Step = namedtuple("Step", "name minutes depends_on command")
CHECKOUTS = {"SLIME_ROOT": namedtuple("Framework", "option package tested")("--slime", "slime", "TESTED")}
ENVIRONMENTS = {"project": "true", "slime": 'mkdir -p "$ENVS/slime" && ls "$SLIME_ROOT"'}
STEPS = (
    Step("unit", 0.03, ("source/",), "echo $SEED >>../seeds; source ../behavior"),
    Step("host", 1, ("other/",), 'ls "$ENVS/slime/"'),
)
"""


def commit(checkout, text):
    (checkout / "slime").mkdir(parents=True, exist_ok=True)
    (checkout / "slime/train.py").write_text(text)
    for words in ("init -q", "add .", "-c user.name=test -c user.email=test@localhost commit -qm change"):
        subprocess.run(["git", *words.split()], cwd=checkout, check=True)
    return check_inputs.commit_of(checkout, "slime")


def record(tmp_path):
    return json.loads((tmp_path / "repository/benchmarks/results/release.json").read_text())


@pytest.fixture
def release(tmp_path):
    repository = tmp_path / "repository"
    copied = "tests/release/release_check.py", "benchmarks/check_inputs.py", "benchmarks/step_runner.py"
    files = {name: (ROOT / name).read_text() for name in (*copied, ".gitignore")}
    files["tests/release/release_steps.py"] = STEPS.replace("TESTED", commit(tmp_path / "slime", "tested"))
    files |= {"source/a": "", "other/a": "", "benchmarks/results/a": ""}
    for name, text in files.items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text)
    subprocess.run(["git", "init", "-q", repository], check=True)

    def release(*options, behavior="echo '== 3 passed in 1s =='"):
        (tmp_path / "behavior").write_text(behavior)
        command = [sys.executable, "-BS", "tests/release/release_check.py", "--work", tmp_path / "work", *options]
        done = subprocess.run(command, cwd=repository, capture_output=True, text=True, timeout=60)
        if done.returncode == 2:
            return 2, done.stderr.splitlines()[-1]
        assert "Traceback" not in done.stderr, done.stderr
        return done.returncode, dict(re.findall(r"(?m)^(unit|host) +([a-z ]*[a-z])", done.stdout))

    return release


@pytest.mark.e2e
def test_a_step_runs_again_only_when_its_files_change(release, tmp_path):
    assert release("--status") == (1, {"unit": "not run", "host": "not run"})
    assert release() == (1, {"unit": "passed", "host": "not run"}), "the checkout is missing"
    assert release("--slime", tmp_path / "slime") == (0, {"unit": "passed", "host": "passed"})
    (tmp_path / "repository/source/new").write_text("untracked")
    assert release("--status") == (1, {"unit": "outdated", "host": "passed"})
    assert release() == (0, {"unit": "passed", "host": "passed"})
    first, second = (tmp_path / "seeds").read_text().split()
    assert first != second
    assert (record(tmp_path)["unit"]["counts"], record(tmp_path)["unit"]["seed"]) == ("3 passed", int(second))


def test_another_commit_of_a_framework_outdates_its_steps(release, tmp_path):
    slime = "--slime", tmp_path / "slime"
    assert release(*slime)[0] == 0
    (tmp_path / "slime/slime/train.py").write_text("edited")
    assert release("--status", *slime) == (1, {"unit": "passed", "host": "outdated"})
    newer = commit(tmp_path / "slime", "newer")
    assert release("--status", *slime) == (1, {"unit": "passed", "host": "outdated"})
    assert release(*slime)[0] == 0
    assert record(tmp_path)["host"]["commits"] == {"SLIME_ROOT": newer}
    assert release("--status") == (1, {"unit": "passed", "host": "outdated"}), "that is not the tested commit"


@pytest.mark.parametrize("folder", ["empty", "missing", "repository", "slime/slime"])
def test_a_folder_that_is_no_checkout_is_an_error(release, tmp_path, folder):
    (tmp_path / "empty").mkdir()
    status, error = release("--slime", tmp_path / folder)
    assert status == 2 and f"--slime {tmp_path / folder} is no git checkout of slime" in error


def test_a_failed_seed_is_repeated_first_until_it_passes(release, tmp_path):
    release("--only", "unit", behavior="false")
    failed = record(tmp_path)["unit"]["seed"]
    (tmp_path / "repository/source/a").write_text("no fix")
    assert release("--only", "unit", behavior=f"[[ $SEED != {failed} ]]") == (1, {"unit": "failed"})
    (tmp_path / "repository/source/a").write_text("a fix")
    assert release("--only", "unit") == (0, {"unit": "passed"})
    *repeated, new = map(int, (tmp_path / "seeds").read_text().split())
    assert repeated == [failed] * 3 and record(tmp_path)["unit"]["seed"] == new != failed


def outdated_by(path, old, new):
    """Return the project's own steps that an edit would outdate."""
    commits = {variable: framework.tested for variable, framework in release_steps.CHECKOUTS.items()}
    text = (ROOT / path).read_text()
    edited, count = re.subn(old, new, text, count=1)
    assert count == 1
    before, after = ({path: check_inputs.code_of(path, one.encode()).hex()} for one in (text, edited))
    return {
        step.name
        for step in release_steps.STEPS
        if release_check.step_hash(step, before, commits) != release_check.step_hash(step, after, commits)
    }


ENGINE = "plugins/megatron_rollout/engine/engine.py"


@pytest.mark.parametrize(
    "edit",
    [
        (ENGINE, "  # ", "  # Now "),
        (ENGINE, "\nimport ", "\n\n# A new comment.\nimport "),
        (ENGINE, '^"""', '"""Now '),
        (ENGINE, '        """', '        """Now '),
        ("plugins/megatron_rollout/version.py", 'RELEASE = "', 'RELEASE = "9'),
        (".ci/run", "\n# ", "\n# Now "),
        ("pyproject.toml", "\n# ", "\n# Now "),
    ],
)
def test_comments_docstrings_and_the_name_of_the_release_outdate_no_step(edit):
    assert outdated_by(*edit) == set()


def test_code_outdates_the_steps_that_run_it():
    assert outdated_by(ENGINE, " == ", " != ") >= {"ci-fast", "slow-engine", "simulated-gpu-e-f", "slime-only", "chaos"}
    assert outdated_by(ENGINE, 'Error\\((f?)"', 'Error(\\1"# '), "a string is code"
    by_a_test = outdated_by("tests/hosts/test_cells.py", "assert ", "assert not ")
    assert "slime-shared" in by_a_test and not by_a_test & {"slow-engine", "chaos", "install-wheel"}


def test_the_check_expects_the_commits_that_the_launchers_call_tested():
    for framework in release_steps.CHECKOUTS.values():
        places = f"trainer_hooks/{framework.package}.py", f"tests/clients/test_{framework.package}.py"
        assert framework.tested in next(ROOT / one for one in places if (ROOT / one).exists()).read_text()


@pytest.mark.e2e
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


def test_the_hashed_form_of_code_is_the_same_in_every_release_of_python():
    """Releases of Python 3.12 unparse f-strings differently, which must not outdate the release check."""
    assert check_inputs.code_of("a.py", b"""f"{a['b']:{c}}" """) == (
        b"Module(body=[Expr(value=f[FormattedValue(value=Subscript(value=Name(id='a',ctx=Load()),slice=Constant(value='b'),"
        b"ctx=Load()),conversion=-1,format_spec=f[FormattedValue(value=Name(id='c',ctx=Load()),conversion=-1)])])])"
    )
