"""Every test and every benchmark belongs to a step, and the check of that notices what is left out."""

import re
import sys

import pytest

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/release"))

import run_gpu  # noqa: E402
import step_coverage  # noqa: E402
from release_steps import CHECKOUTS, STEPS, Tier  # noqa: E402
from step_coverage import calls_in, gaps  # noqa: E402

IN_RELEASE = "\n".join(step.command for step in STEPS if step.tier is Tier.RELEASE)
SLIME = '"$ENVS/slime/bin/python" -m pytest'


@pytest.fixture(scope="module")
def calls():
    return step_coverage.all_calls()


def test_every_test_belongs_to_a_step_in_each_of_its_environments(calls):
    sources = step_coverage.sources_of_tests()
    assert len(sources) > 300 and gaps(sources, calls) == []


def test_a_new_file_in_a_covered_folder_needs_no_new_step(calls):
    folders = "fast/engine", "fast/new", "hosts", "hosts/slime_only", "hosts/lora", "hosts/new", "image", "clients"
    assert gaps({f"tests/{folder}/test_{initial}.py": "" for folder in folders for initial in "alz"}, calls) == []


@pytest.mark.parametrize(
    ("file", "source", "problem"),
    [
        ("tests/new/test_a.py", "", "no step runs this folder"),
        ("tests/gpu/test_new.py", "", "in GPU, no step would run a test"),
        ("tests/hosts/test_a.py", '@pytest.mark.only("slime", "mile")', "no step has the environment mile"),
        ("tests/hosts/test_a.py", '@pytest.mark.only("resiliency")', "in slime-0.20, no step would run a test"),
    ],
)
def test_a_new_file_that_no_step_would_run_is_reported(calls, file, source, problem):
    (gap,) = gaps({file: source}, calls)
    assert gap.startswith(f"{file}: {problem}")


@pytest.mark.parametrize(
    ("name", "file", "problem"),
    [
        ("slime-te", "hosts/test_exact_gated_delta.py", "in slime, no step would run a test with the mark transf"),
        ("miles-te", "hosts/differential/test_fp8_heals.py", "in miles, no step would run a test with the mark transf"),
        ("slime-slow-l-z", "hosts/test_lean_steps.py", "in slime, no step would run a test with the mark slow"),
        ("miles-rl", "hosts/test_hangs.py", "in miles-rl, no step would run a test"),
        ("slime-v0.3.1", "hosts/test_rollouts.py", "in slime-v0.3.1, no step would run a test with the mark every"),
        ("slow-compat", "fast/compat/test_stored_runs.py", "in project, no step would run a test with the mark slow"),
    ],
)
def test_the_loss_of_a_step_is_reported(calls, name, file, problem):
    (step,) = (step for step in STEPS if step.name == name)
    lost = list(calls_in(step.command))
    (gap,) = gaps({f"tests/{file}": ""}, [call for call in calls if call not in lost])
    assert problem in gap


@pytest.mark.parametrize(
    ("script", "left_out"),
    [
        ("pytest tests/fast -m ''", None),
        ("pytest tests/fast/a -m slow\npytest tests/fast/a/test_b.py", None),
        ("pytest tests/fast -m '' -k one\npytest tests/fast -m '' -k 'not one'", None),
        ("pytest tests/fast -m slow\npytest tests/fast", "a test with the mark interpreter"),
        ("pytest tests/fast/a/test_b.py", "a test with the mark slow"),
        ("pytest tests/fast -m '' -k 'not slow'", "a test with 'slow' in its name"),
        ("pytest tests/fast -m '' --ignore tests/fast/a", "a test"),
        ("pytest tests/fast -m '' --ignore-glob '*/test_[!a]*.py'", "a test"),
        ("pytest tests/fast/a/test_b.py::test_c -m ''", "a test"),
        (f"{SLIME} tests/fast -m ''", "a test"),
    ],
)
def test_the_options_of_pytest_decide(script, left_out):
    expected = [f"tests/fast/a/test_b.py: in project, no step would run {left_out}"] if left_out else []
    assert gaps({"tests/fast/a/test_b.py": ""}, list(calls_in(script))) == expected


def test_an_option_whose_effect_is_unknown_is_an_error():
    with pytest.raises(ValueError, match="cannot tell which tests --deselect"):
        list(calls_in("pytest tests/fast --deselect=tests/fast/a"))


def test_ci_runs_the_readmes_command_for_the_tests(calls):
    (line,) = re.findall(r"(?m)^python3 .* pytest .*", (ROOT / "README.md").read_text())
    (call,) = calls_in(line)
    assert call in calls


def test_the_release_tier_has_the_frameworks_tests_and_the_resumes_of_stored_runs():
    """CI has miles-rl's other tests, and those of the project that are not slow."""
    in_release = list(calls_in(IN_RELEASE))
    sources = {file: "" for file in step_coverage.sources_of_tests() if file.startswith("tests/hosts/")}
    assert [gap for gap in gaps(sources, in_release) if re.search(": in (slime|miles),", gap)] == []
    stored_runs = [call.condition("tests/fast/compat/test_stored_runs.py") for call in in_release]
    assert "(slow)" in stored_runs


def test_every_test_that_ci_may_skip_is_in_the_release_tier():
    skips = re.compile(r"pytest\.(mark\.skipif|skip)\(")
    files = [path for path in ROOT.glob("tests/fast/**/test_*.py") if skips.search(path.read_text())]
    assert files and [path.name for path in files if str(path.relative_to(ROOT)) not in IN_RELEASE] == []


def test_ci_runs_the_tested_slime_and_leaves_out_only_files_that_exist():
    assert f"slime_commit={CHECKOUTS['SLIME_ROOT'].tested}" in (ROOT / ".ci/run").read_text()
    names = (ROOT / "tests/hosts/miles_rl_release.txt").read_text().split()
    assert names and [name for name in names if not (ROOT / name).exists()] == []


def files_in(commands):
    """Return the files that the commands name as paths or as modules."""
    words = " ".join(commands).split()
    modules = {ROOT / f"{word.replace('.', '/')}.py" for word in words if word.startswith("benchmarks.")}
    paths = {ROOT / word.split("::")[0] for word in words if re.fullmatch(r"(benchmarks|docs|tests)/[\w./:]+", word)}
    return modules | paths


def test_every_benchmark_starts_in_the_release_tier():
    """That tier also runs the quick forms of run_gpu.py."""
    paths = [*ROOT.glob("benchmarks/**/*.py"), *ROOT.glob("tests/release/bench_*.py")]
    scripts = {path for path in paths if path.name.startswith(("bench_", "profile_", "run_", "tune_"))}
    started = files_in([IN_RELEASE, *(step.quick for step in run_gpu.STEPS if step.quick)])
    assert len(scripts) > 30 and scripts - started == set()


def test_every_recipe_is_a_step():
    assert set(ROOT.glob("docs/recipes/sums*.py")) <= files_in(step.command for step in STEPS)


def test_every_file_that_a_step_names_exists():
    files = files_in([*(step.command for step in STEPS), *(f"{step.command} {step.quick}" for step in run_gpu.STEPS)])
    assert len(files) > 50 and [path for path in files if not path.exists()] == []
